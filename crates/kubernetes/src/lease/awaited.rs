//! Waits until the Go program has abandoned Leases that this program doesn't take.
//!
//! The two programs can't share VIPs through those, so all Pods of the Go program must have ended first.
//! Afterwards, a node releases each such Lease in its own manner. So no later start waits for it, and the
//! Go program can still take it.

use super::go_program::{LeaseObserver, LeaseState};
use super::thread::{LEASE_API, LeaseObject, lease_path, send_lease_request};
use super::{LeaseRecord, LeaseRequest, LeaseVersion};
use crate::api::{ApiClient, ApiError, ApiRequest};
use kube_vip_config::{GoLease, LEASE_PER_SERVICE, LeaseName};
use kube_vip_sys::runtime::{self, now};
use log::info;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const READ_PAUSE: Duration = Duration::from_secs(1);

/// A Lease whose last writer was the Go program.
pub(super) struct Leftover {
    name: LeaseName,
    version: LeaseVersion,
    record: LeaseRecord,
}

#[derive(Deserialize)]
struct LeaseList {
    items: Vec<LeaseObject>,
}

/// Returns when the Go program is gone, with the Leases that it has left.
pub(super) async fn wait_until_abandoned(
    client: &mut ApiClient,
    awaited: &[GoLease],
) -> Vec<Leftover> {
    let mut observers = BTreeMap::new();
    let mut has_logged = false;
    loop {
        match list_leftovers(client, awaited).await {
            Ok(leftovers) => {
                let Some(name) = find_taken(&mut observers, &leftovers) else { return leftovers };
                if !has_logged {
                    has_logged = true;
                    info!(
                        "the Go program may still use the Lease {name}: waiting until its last Pod has ended"
                    );
                }
            }
            Err(error) => {
                // Its Pods may have been unable to write, too.
                observers.clear();
                error.log_error("see if the Go program is still running");
                runtime::sleep(error.retry_after).await;
            }
        }
        runtime::sleep(READ_PAUSE).await;
    }
}

/// Shows all Leases to their observers. Returns one that may still be in use.
fn find_taken(
    observers: &mut BTreeMap<LeaseName, LeaseObserver>,
    leases: &[Leftover],
) -> Option<LeaseName> {
    let mut taken = None;
    for Leftover { name, version, record } in leases {
        let observer = observers.entry(name.clone()).or_default();
        if observer.observe(now(), Some((version.clone(), record.clone()))) == LeaseState::Taken {
            taken = Some(name.clone());
        }
    }
    taken
}

/// If a write fails, the next start only waits once more.
pub(super) async fn release_all(client: &mut ApiClient, leftovers: Vec<Leftover>) {
    for Leftover { name, version, .. } in leftovers {
        let release =
            LeaseRequest::Write { expected: Some(version), record: LeaseRecord::released() };
        send_lease_request(client, &name, &release, ANSWER_TIMEOUT).await;
    }
}

async fn list_leftovers(
    client: &mut ApiClient,
    awaited: &[GoLease],
) -> Result<Vec<Leftover>, ApiError> {
    let mut leases = Vec::new();
    for lease in awaited {
        match lease {
            GoLease::Named(name) => leases.extend(read_named(client, name).await?),
            GoLease::PerService => leases.extend(list_per_service(client).await?),
        }
    }
    Ok(leases.into_iter().filter_map(to_leftover).collect())
}

fn to_leftover(lease: LeaseObject) -> Option<Leftover> {
    let name = LeaseName {
        namespace: lease.metadata.namespace.clone(),
        name: lease.metadata.name.clone(),
    };
    let (version, record) = lease.into_record()?;

    let is_closed = record.holder.as_deref() == Some(super::CLOSED_BY);
    (record.is_of_go_program() && !is_closed).then_some(Leftover { name, version, record })
}

async fn read_named(
    client: &mut ApiClient,
    name: &LeaseName,
) -> Result<Option<LeaseObject>, ApiError> {
    let response = client.send_request(&ApiRequest::get(lease_path(name)), ANSWER_TIMEOUT).await?;
    if response.status == 404 {
        return Ok(None);
    }
    response.parse()
}

async fn list_per_service(client: &mut ApiClient) -> Result<Vec<LeaseObject>, ApiError> {
    // Each Node has a Lease in that namespace.
    let path = format!("{LEASE_API}/leases?fieldSelector=metadata.namespace!%3Dkube-node-lease");
    let mut list: LeaseList =
        client.send_request(&ApiRequest::get(path), ANSWER_TIMEOUT).await?.parse()?;

    let prefix = LEASE_PER_SERVICE.trim_end_matches('*');
    list.items.retain(|lease| lease.metadata.name.starts_with(prefix));
    Ok(list.items)
}
