//! A thread that reads and writes one Lease.

use crate::api::thread_channel::{self, ThreadInbox, ThreadLink};
use crate::api::{ApiClient, ApiError, ApiRequest, ApiResponse, ObjectMeta};
use crate::lease::{
    FoundLease, LeaseRecord, LeaseRequest, LeaseResponse, LeaseVersion, MAX_DURATION, VipNote,
    awaited,
};
use kube_vip_common::text::join_all;
use kube_vip_config::{GoLease, LeaseName, LeaseNames, ServiceClasses};
use kube_vip_sys::ipc::Queue;
use kube_vip_sys::runtime;
use serde::Deserialize;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

pub(super) const LEASE_API: &str = "/apis/coordination.k8s.io/v1";
/// The annotation that contains [`LeaseRecord::vips`], separated by commas.
const LISTED_VIPS: &str = "kube-vip.io/vips";
/// The annotation that contains [`LeaseRecord::classes`].
const CLASSES: &str = "kube-vip.io/classes";
/// The annotation that contains the [`VipNote`].
const ADDRESS_NOTE: &str = "kube-vip.io/addresses";
/// A request may take as long as the longest hold.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(MAX_DURATION.as_secs() * 4 / 5);
/// The same for other servers while the own one is off. It may return at any moment.
const OTHER_SERVER_TIMEOUT: Duration = Duration::from_secs(1);

pub struct LeaseThreadSettings {
    pub client: ApiClient,
    pub names: LeaseNames,
    /// Only the Leases of these Services are awaited.
    pub classes: ServiceClasses,
    /// This machine's API server, if the Lease must only be taken and renewed through that.
    pub own_server: Option<SocketAddr>,
}

/// A message from the thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    Response(LeaseResponse),
    /// True if [`LeaseThreadSettings::own_server`] has answered, false if its port is closed.
    OwnServer(bool),
    /// The Go program has abandoned all of [`LeaseNames::awaited`]. Not sent if there are none.
    GoProgramEnded,
}

/// Starts the thread. It ends when what is returned is dropped, or with the process.
///
/// # Errors
/// No thread can be started.
pub fn start_lease_thread(
    spec: LeaseThreadSettings,
) -> io::Result<ThreadLink<LeaseRequest, LeaseEvent>> {
    thread_channel::start_thread("kubernetes", move |out, inbox| {
        if !spec.names.awaited.is_empty() {
            runtime::spawn(await_go_program(
                spec.client.clone(),
                spec.names.awaited.clone(),
                spec.classes.clone(),
                out.clone(),
            ));
        }
        runtime::spawn(send_lease_requests(spec, inbox, out));
    })
}

async fn await_go_program(
    mut client: ApiClient,
    leases: Vec<GoLease>,
    classes: ServiceClasses,
    out: Queue<LeaseEvent>,
) {
    let leftovers = awaited::wait_until_abandoned(&mut client, &leases, classes).await;
    out.push(LeaseEvent::GoProgramEnded);
    awaited::release_all(&mut client, leftovers).await;
}

pub(super) fn lease_path(LeaseName { namespace, name }: &LeaseName) -> String {
    format!("{LEASE_API}/namespaces/{namespace}/leases/{name}")
}

async fn send_lease_requests(
    LeaseThreadSettings { mut client, names, own_server, .. }: LeaseThreadSettings,
    inbox: ThreadInbox<LeaseRequest>,
    out: Queue<LeaseEvent>,
) {
    let name = names.own;
    let mut other = client.clone();
    client.own_server = own_server;
    loop {
        for request in inbox.receive().await {
            let result = try_request(&mut client, &name, &request, ANSWER_TIMEOUT).await;
            let is_off = own_server.is_some() && result.as_ref().is_err_and(|it| it.is_closed);
            if is_off || own_server.is_some() && result.is_ok() {
                out.push(LeaseEvent::OwnServer(!is_off));
            }
            let is_claim =
                matches!(&request, LeaseRequest::Write { record, .. } if record.holder.is_some());
            out.push(LeaseEvent::Response(match result {
                Err(_) if is_off && is_claim => LeaseResponse::Unknown(Duration::ZERO),
                // Any server will do for `status`, and for a release.
                Err(_) if is_off => {
                    send_lease_request(&mut other, &name, &request, OTHER_SERVER_TIMEOUT).await
                }
                result => result.unwrap_or_else(|error| log_failure(&name, &error)),
            }));
        }
    }
}

/// Sends a request about the Lease `name`, and waits up to `limit`. Logs why there is no clear answer.
pub(crate) async fn send_lease_request(
    client: &mut ApiClient,
    name: &LeaseName,
    request: &LeaseRequest,
    limit: Duration,
) -> LeaseResponse {
    try_request(client, name, request, limit)
        .await
        .unwrap_or_else(|error| log_failure(name, &error))
}

fn log_failure(name: &LeaseName, error: &ApiError) -> LeaseResponse {
    error.log_error(&format!("use the Lease {name}"));
    LeaseResponse::Unknown(error.retry_after)
}

async fn try_request(
    client: &mut ApiClient,
    name: &LeaseName,
    request: &LeaseRequest,
    limit: Duration,
) -> Result<LeaseResponse, ApiError> {
    let path = lease_path(name);
    let http = match request {
        LeaseRequest::Get => ApiRequest::get(path),
        // Unlike POST, this only needs the right to create a Lease of this name.
        LeaseRequest::Write { expected, record } => {
            ApiRequest::with_body("PUT", path, lease_json(name, expected.as_ref(), record))
        }
    };
    let response = client.send_request(&http, limit).await?;
    parse_response(request, &response).ok_or_else(|| ApiError::from_response(&response))
}

fn parse_response(request: &LeaseRequest, response: &ApiResponse) -> Option<LeaseResponse> {
    let lease = || serde_json::from_slice::<LeaseObject>(&response.body).ok()?.into_record();
    match (request, response.status) {
        (LeaseRequest::Get, 200) => lease().map(|found| LeaseResponse::Found(Some(found))),
        (LeaseRequest::Get, 404) => Some(LeaseResponse::Found(None)),
        (LeaseRequest::Write { .. }, 200 | 201) => {
            lease().map(|(version, _)| LeaseResponse::Written(version))
        }
        // The namespace is missing.
        (LeaseRequest::Write { expected: None, .. }, 404) => None,
        // 422: it exists, and the write names no version.
        (LeaseRequest::Write { .. }, 404 | 409)
        | (LeaseRequest::Write { expected: None, .. }, 422) => Some(LeaseResponse::Conflict),
        _ => None,
    }
}

/// A Lease as the API server has it.
#[derive(Debug, Deserialize)]
pub struct LeaseObject {
    pub metadata: ObjectMeta,
    #[serde(default)]
    spec: LeaseSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct LeaseSpec {
    holder_identity: Option<String>,
    lease_duration_seconds: Option<u32>,
    acquire_time: Option<String>,
    renew_time: Option<String>,
    lease_transitions: Option<u32>,
}

impl LeaseObject {
    /// Returns the version and the content.
    pub(crate) fn into_record(self) -> FoundLease {
        let Self { metadata, spec } = self;
        let vips =
            metadata.annotations.get(LISTED_VIPS).into_iter().flat_map(|list| list.split(','));
        let record = LeaseRecord {
            classes: metadata.annotations.get(CLASSES).cloned(),
            vips: vips.filter_map(|vip| vip.trim().parse().ok()).collect(),
            holder: spec.holder_identity.filter(|name| !name.is_empty()),
            duration: Duration::from_secs(spec.lease_duration_seconds.unwrap_or_default().into()),
            renewed_at: spec.renew_time.unwrap_or_default(),
            acquired_at: spec.acquire_time.unwrap_or_default(),
            transitions: spec.lease_transitions.unwrap_or_default(),
            addresses: match metadata.annotations.get(ADDRESS_NOTE) {
                None => VipNote::Present,
                Some(note) => serde_json::from_value(note.as_str().into())
                    .map_or(VipNote::Incomplete, VipNote::Left),
            },
        };
        let number = metadata.resource_version.parse().ok()?;
        Some((LeaseVersion { uid: metadata.uid, number }, record))
    }
}

/// Returns the JSON text of a Lease. `version`: the one that it replaces.
fn lease_json(name: &LeaseName, version: Option<&LeaseVersion>, record: &LeaseRecord) -> String {
    let time = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let mut annotations = match record.addresses {
        VipNote::Present => serde_json::json!({}),
        VipNote::Incomplete => serde_json::json!({ ADDRESS_NOTE: "Incomplete" }),
        VipNote::Left(reason) => serde_json::json!({ ADDRESS_NOTE: reason }),
    };
    if let Some(classes) = &record.classes {
        annotations[CLASSES] = classes.as_str().into();
    }
    if !record.vips.is_empty() {
        annotations[LISTED_VIPS] = join_all(&record.vips).into();
    }

    serde_json::json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name.name,
            "namespace": name.namespace,
            "uid": version.map(|version| &version.uid),
            "resourceVersion": version.map(|version| version.number.to_string()),
            "annotations": annotations,
        },
        "spec": {
            "holderIdentity": record.holder.as_deref().unwrap_or_default(),
            "leaseDurationSeconds": record.duration.as_secs(),
            "acquireTime": time(&record.acquired_at),
            "renewTime": time(&record.renewed_at),
            "leaseTransitions": record.transitions,
        },
    })
    .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(number: u64) -> LeaseVersion {
        LeaseVersion { uid: "u1".into(), number }
    }

    #[test]
    fn what_is_written_is_read_back_word_for_word() {
        let record = LeaseRecord {
            holder: Some("n1_7".into()),
            duration: Duration::from_secs(15),
            renewed_at: "2026-12-17T17:00:00.123456Z".into(),
            acquired_at: "2026-12-17T16:00:00.000001Z".into(),
            transitions: 3,
            classes: None,
            vips: vec![[10, 0, 0, 9].into(), [10, 0, 0, 10].into()],
            addresses: VipNote::Incomplete,
        };
        let addresses = VipNote::Left(kube_vip_holds::Reason::Stopped);
        let released = LeaseRecord { addresses, ..LeaseRecord::default() };
        for record in [record, released, LeaseRecord::default()] {
            let lease: LeaseObject = serde_json::from_str(&lease_json(
                &LeaseName::new("plndr-cp-lock"),
                Some(&version(12)),
                &record,
            ))
            .expect("a Lease");
            assert_eq!(lease.into_record(), Some((version(12), record)));
        }
        let bare: LeaseObject =
            serde_json::from_str(r#"{"metadata": {"uid": "u1", "resourceVersion": "5"}}"#)
                .expect("a Lease");
        assert_eq!(bare.into_record(), Some((version(5), LeaseRecord::default())));
    }

    #[test]
    fn only_clear_answers_count() {
        let put =
            LeaseRequest::Write { expected: Some(version(4)), record: LeaseRecord::default() };
        let response = |status, body: &str| ApiResponse {
            status,
            retry_after: Duration::from_secs(9),
            body: body.into(),
        };
        let lease = r#"{"metadata": {"uid": "u1", "resourceVersion": "5"}}"#;
        assert_eq!(
            parse_response(&put, &response(200, lease)),
            Some(LeaseResponse::Written(version(5)))
        );
        assert_eq!(parse_response(&put, &response(409, "{}")), Some(LeaseResponse::Conflict));
        assert_eq!(
            parse_response(&LeaseRequest::Get, &response(200, lease)),
            Some(LeaseResponse::Found(Some((version(5), LeaseRecord::default()))))
        );
        assert_eq!(
            parse_response(&LeaseRequest::Get, &response(404, "{}")),
            Some(LeaseResponse::Found(None))
        );
        for status in [200, 401, 403, 429, 500] {
            assert_eq!(parse_response(&put, &response(status, "{}")), None, "{status}");
            let problem = ApiError::from_response(&response(status, "{}"));
            assert_eq!(
                (problem.retry_after, problem.is_refusal()),
                (Duration::from_secs(9), (400..429).contains(&status)),
                "{status}"
            );
        }
    }

    #[test]
    fn leases_are_compatible() {
        let notes = [VipNote::Present, VipNote::Incomplete].into_iter();
        let notes = notes.chain(compatibility::variants().into_iter().map(VipNote::Left));
        let records = notes.map(|addresses| {
            // A new variant doesn't compile here. Add it above.
            let (VipNote::Present | VipNote::Incomplete | VipNote::Left(_)) = addresses;
            LeaseRecord {
                holder: Some("n1_7".into()),
                duration: Duration::from_secs(15),
                renewed_at: "2026-12-17T17:00:00.123456Z".into(),
                acquired_at: "2026-12-17T16:00:00.000001Z".into(),
                transitions: 3,
                classes: None,
                vips: vec![[10, 0, 0, 9].into(), [10, 0, 0, 10].into()],
                addresses,
            }
        });
        let write = |record: &LeaseRecord| {
            lease_json(&LeaseName::new("plndr-cp-lock"), Some(&version(12)), record)
        };
        let read =
            |text: &str| Some(serde_json::from_str::<LeaseObject>(text).ok()?.into_record()?.1);
        compatibility::check_text("lease", records.chain([LeaseRecord::default()]), write, read);
    }
}
