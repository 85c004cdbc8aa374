//! Waits until the Go program has abandoned Leases that this program doesn't take.
//!
//! The two programs can't share VIPs through those, so all Pods of the Go program must have ended first.
//! Afterwards, a node releases each such Lease in its own manner. So no later start waits for it, and the
//! Go program can still take it.

use super::go_program::{LeaseObserver, LeaseState};
use super::thread::{LEASE_API, LeaseObject, lease_path, send_lease_request};
use super::{LeaseRecord, LeaseRequest, LeaseVersion};
use crate::api::{ApiClient, ApiError, ApiRequest, status};
use kube_vip_config::{GoLease, LEASE_PER_SERVICE, LeaseName, LeaseNames, ServiceClasses};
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

/// Waits until the Go program is gone, and returns the Leases that it has left behind.
pub(super) async fn wait_until_abandoned(
    client: &mut ApiClient,
    names: &LeaseNames,
    classes: ServiceClasses,
) -> Vec<Leftover> {
    let mut services = OwnServices { classes, is_own: BTreeMap::new() };
    let mut observers = BTreeMap::new();
    let mut has_logged = false;

    loop {
        match list_leftovers(client, names, &mut services).await {
            Ok(leftovers) => {
                let Some(name) = observe_all_and_find_taken(&mut observers, &leftovers) else {
                    return leftovers;
                };
                if !has_logged {
                    has_logged = true;
                    info!(
                        "the Go program may still use the Lease {name}: waiting until its last Pod has ended"
                    );
                }
            }
            Err(error) => {
                // Forget how long each Lease has been unchanged. The error may mean an outage of
                // the API server, during which even a running Go program can't renew its Leases.
                observers.clear();
                error.log_error("check whether the Go program is still running");
                runtime::sleep(error.retry_after).await;
            }
        }
        runtime::sleep(READ_PAUSE).await;
    }
}

/// Shows each of `leases` to its observer, which tracks how long the Lease stays unchanged. Returns
/// the last Lease that the Go program may still use, if there is any.
fn observe_all_and_find_taken(
    observers: &mut BTreeMap<LeaseName, LeaseObserver>,
    leases: &[Leftover],
) -> Option<LeaseName> {
    let mut taken = None;
    for Leftover { name, version, record } in leases {
        let observer = observers.entry(name.clone()).or_default();
        let state = observer.observe(now(), Some((version.clone(), record.clone())));
        if state == LeaseState::Taken {
            taken = Some(name.clone());
        }
    }
    taken
}

/// Marks the Leases that the Go program has left behind as released. Failed writes are only logged:
/// at worst, kube-vip waits for these Leases again when it next starts.
pub(super) async fn release_all(client: &mut ApiClient, leftovers: Vec<Leftover>) {
    for Leftover { name, version, .. } in leftovers {
        let release =
            LeaseRequest::Write { expected: Some(version), record: LeaseRecord::released() };
        send_lease_request(client, &name, &release, ANSWER_TIMEOUT).await;
    }
}

async fn list_leftovers(
    client: &mut ApiClient,
    names: &LeaseNames,
    services: &mut OwnServices,
) -> Result<Vec<Leftover>, ApiError> {
    let mut leftovers = Vec::new();
    for lease in &names.awaited {
        match lease {
            GoLease::Named(name) => {
                let object = read_named(client, name).await?;
                if let Some(leftover) = object.and_then(to_leftover) {
                    leftovers.push(leftover);
                }
            }
            GoLease::PerService => {
                // The owner of any namespace can create such a Lease, so it only counts in the switch.
                if !has_switched(client, &names.own).await? {
                    leftovers.extend(services.list_leftovers(client).await?);
                }
            }
        }
    }
    Ok(leftovers)
}

/// Returns true if a Pod of this program has finished waiting before, and has written its `own` Lease.
async fn has_switched(client: &mut ApiClient, own: &LeaseName) -> Result<bool, ApiError> {
    let found = read_named(client, own).await?.and_then(LeaseObject::into_record);
    Ok(found.is_some_and(|(_, record)| !record.is_of_go_program()))
}

/// Tells this installation's Services from those of another one, whose Go program may run on for ever.
struct OwnServices {
    classes: ServiceClasses,
    /// By the name of the Service's Lease. The class of a Service can't change.
    is_own: BTreeMap<LeaseName, bool>,
}

impl OwnServices {
    async fn list_leftovers(&mut self, client: &mut ApiClient) -> Result<Vec<Leftover>, ApiError> {
        let mut leftovers = Vec::new();
        for leftover in list_per_service(client).await?.into_iter().filter_map(to_leftover) {
            if self.may_be_for_own_service(client, &leftover.name).await? {
                leftovers.push(leftover);
            }
        }
        Ok(leftovers)
    }

    /// Returns true if the Go program's `lease` may belong to a Service that this installation
    /// serves, judging by the Service's `loadBalancerClass`. In doubt the result is true, which is
    /// safe, because the caller then waits until the Lease is abandoned.
    async fn may_be_for_own_service(
        &mut self,
        client: &mut ApiClient,
        lease: &LeaseName,
    ) -> Result<bool, ApiError> {
        if let Some(is_own) = self.is_own.get(lease) {
            return Ok(*is_own);
        }
        let Some(name) = service_name(&lease.name) else { return Ok(true) };

        let request =
            ApiRequest::get(format!("/api/v1/namespaces/{}/services/{name}", lease.namespace));
        let response = client.send_request(&request, ANSWER_TIMEOUT).await?;
        let is_own = match response.status {
            // The Service can't be read, so its class is unknown.
            status::FORBIDDEN | status::NOT_FOUND => true,
            _ => {
                let service: serde_json::Value = response.parse()?;
                self.classes.contains(service["spec"]["loadBalancerClass"].as_str())
            }
        };
        self.is_own.insert(lease.clone(), is_own);
        Ok(is_own)
    }
}

/// Returns the Service for which the Go program has a Lease of this name.
fn service_name(lease: &str) -> Option<&str> {
    lease.strip_prefix(LEASE_PER_SERVICE.trim_end_matches('*'))
}

/// Returns `None` unless the last writer of the Lease was the Go program.
fn to_leftover(lease: LeaseObject) -> Option<Leftover> {
    let name = LeaseName {
        namespace: lease.metadata.namespace.clone(),
        name: lease.metadata.name.clone(),
    };
    let (version, record) = lease.into_record()?;

    // This program writes the holder `CLOSED_BY` to lock the Go program out. That name has the
    // format of the Go program's holders, so it has to be excluded separately.
    let is_closed = record.holder.as_deref() == Some(super::CLOSED_BY);
    (record.is_of_go_program() && !is_closed).then_some(Leftover { name, version, record })
}

async fn read_named(
    client: &mut ApiClient,
    name: &LeaseName,
) -> Result<Option<LeaseObject>, ApiError> {
    let response = client.send_request(&ApiRequest::get(lease_path(name)), ANSWER_TIMEOUT).await?;
    if response.status == status::NOT_FOUND {
        return Ok(None);
    }
    response.parse()
}

async fn list_per_service(client: &mut ApiClient) -> Result<Vec<LeaseObject>, ApiError> {
    // Skip kube-node-lease, which has a Lease for each Node. `!%3D` is `!=`.
    let path = format!("{LEASE_API}/leases?fieldSelector=metadata.namespace!%3Dkube-node-lease");
    let response = client.send_request(&ApiRequest::get(path), ANSWER_TIMEOUT).await?;
    // The Go program's own roles allow this list. With a narrower one, waiting would never end.
    if response.status == status::FORBIDDEN {
        info!(
            "this Pod may not list Leases, so it can't wait for a Go program with `svc_election`"
        );
        return Ok(Vec::new());
    }

    let mut list: LeaseList = response.parse()?;
    list.items.retain(|lease| service_name(&lease.metadata.name).is_some());
    Ok(list.items)
}
