//! A thread that asks for one Lease, and watches it.

use crate::api::access::ApiAccessSource;
use crate::api::client::ApiClient;
use crate::api::error::ApiError;
use crate::api::http::{ApiRequest, ApiResponse as Response};
use crate::api::objects::ObjectMeta;
use crate::api::thread_channel::{self, ThreadInbox, ThreadLink, ThreadOutbox};
use crate::api::watch::{CollectionWatch, ObjectEvent};
use crate::lease::claim::MAX_RETRY_DELAY;
use crate::lease::{
    AddressNote, FoundLease, LeaseRecord, LeaseRequest, LeaseResponse, ResourceVersion, WatchEvent,
};
use kube_vip_sys::runtime;
use serde::Deserialize;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
/// The annotation that contains the [`AddressNote`].
const ADDRESS_NOTE: &str = "kube-vip.io/addresses";

#[derive(Clone, Debug)]
pub struct LeaseThreadSettings {
    /// Who tells how to reach the cluster.
    pub source: ApiAccessSource,

    pub name: String,
    /// Addresses at which nobody is asked, because they depend on the answer.
    pub floating: Vec<IpAddr>,
    /// So long an answer is awaited.
    pub answer_timeout: Duration,
}

/// Starts the thread. It ends when what is returned is dropped, or with the process.
///
/// # Errors
/// No thread can be started.
pub fn start_lease_thread(
    spec: LeaseThreadSettings,
) -> io::Result<ThreadLink<LeaseRequest, WatchEvent>> {
    thread_channel::start_thread("kubernetes", move |out, inbox| {
        runtime::spawn(watch_lease(spec.clone(), out.clone()));
        runtime::spawn(send_lease_requests(spec, inbox, out));
    })
}

/// Tells each change of the Lease, and when changes are no longer seen.
async fn watch_lease(spec: LeaseThreadSettings, out: Rc<ThreadOutbox<WatchEvent>>) {
    let mut watch = CollectionWatch::new(
        ApiClient::new(spec.source.clone(), &spec.floating),
        &format!("{LEASES_PATH}?fieldSelector=metadata.name%3D{}", spec.name),
    );
    loop {
        watch.restart_with_list(); // a look at all there is must begin it
        let ended = watch.read_events(|seen: ObjectEvent<LeaseObject>| {
            out.push(match seen {
                ObjectEvent::Listed(all) => {
                    WatchEvent::Started(all.into_iter().next().and_then(LeaseObject::into_record))
                }
                ObjectEvent::Changed(lease) => WatchEvent::Changed(lease.into_record()),
                ObjectEvent::Deleted(_) => WatchEvent::Changed(None),
            });
        });
        let ended = ended.await;
        out.push(WatchEvent::Lost);
        if let Err(problem) = ended {
            problem.log_error(&format!("see who has the Lease {}", spec.name));
            let shortest = (spec.answer_timeout / 4).min(MAX_RETRY_DELAY);
            let rest = problem.retry_after.clamp(shortest, spec.answer_timeout);
            runtime::sleep(rest + runtime::random_jitter(shortest)).await;
        }
    }
}

/// Asks what the rules want asked, one question at a time.
async fn send_lease_requests(
    spec: LeaseThreadSettings,
    mut questions: ThreadInbox<LeaseRequest>,
    out: Rc<ThreadOutbox<WatchEvent>>,
) {
    let mut client = ApiClient::new(spec.source.clone(), &spec.floating);
    while let Some(asks) = questions.receive().await {
        for ask in asks {
            let answer =
                send_lease_request(&mut client, &spec.name, &ask, spec.answer_timeout).await;
            out.push(WatchEvent::Response(answer));
        }
    }
}

/// Sends a request about the Lease `name`, and waits up to `limit`. Logs why there is no clear answer.
pub(crate) async fn send_lease_request(
    client: &mut ApiClient,
    name: &str,
    ask: &LeaseRequest,
    limit: Duration,
) -> LeaseResponse {
    let path = format!("{LEASES_PATH}/{name}");
    let (verb, request) = match ask {
        LeaseRequest::Get => ("get", ApiRequest::get(path)),
        LeaseRequest::Write { expected, record } => {
            let json = lease_json(name, *expected, record);
            match expected {
                Some(_) => ("update", ApiRequest::with_body("PUT", path, json)),
                None => ("create", ApiRequest::with_body("POST", LEASES_PATH, json)),
            }
        }
    };
    let answer = client.send_request(&request, limit).await.and_then(|response| {
        parse_response(ask, &response).ok_or_else(|| ApiError::from_response(&response))
    });
    answer.unwrap_or_else(|problem| {
        problem.log_error(&format!("{verb} the Lease {name}"));
        LeaseResponse::Unknown(problem.retry_after)
    })
}

/// The answer as the rules know it.
fn parse_response(ask: &LeaseRequest, response: &Response) -> Option<LeaseResponse> {
    let lease = || {
        serde_json::from_slice::<LeaseObject>(&response.body)
            .ok()
            .and_then(LeaseObject::into_record)
    };
    match (ask, response.status) {
        (LeaseRequest::Get, 200) => lease().map(|found| LeaseResponse::Found(Some(found))),
        (LeaseRequest::Get, 404) => Some(LeaseResponse::Found(None)),
        (LeaseRequest::Write { .. }, 200 | 201) => {
            lease().map(|(version, _)| LeaseResponse::Written(version))
        }
        (LeaseRequest::Write { .. }, 404 | 409) => Some(LeaseResponse::Conflict),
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
    pub fn into_record(self) -> FoundLease {
        let Self { metadata, spec } = self;
        let record = LeaseRecord {
            holder: spec.holder_identity.filter(|name| !name.is_empty()),
            duration: Duration::from_secs(spec.lease_duration_seconds.unwrap_or_default().into()),
            renewed_at: spec.renew_time.unwrap_or_default(),
            acquired_at: spec.acquire_time.unwrap_or_default(),
            transitions: spec.lease_transitions.unwrap_or_default(),
            addresses: match metadata.annotations.get(ADDRESS_NOTE) {
                None => AddressNote::Present,
                Some(note) => serde_json::from_value(note.as_str().into())
                    .map_or(AddressNote::Incomplete, AddressNote::Left),
            },
        };
        Some((metadata.resource_version.parse().ok()?, record))
    }
}

/// Returns the JSON text of a Lease. `version`: the one that it replaces.
fn lease_json(name: &str, version: Option<ResourceVersion>, record: &LeaseRecord) -> String {
    let time = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let annotations = match record.addresses {
        AddressNote::Present => serde_json::json!({}),
        AddressNote::Incomplete => serde_json::json!({ ADDRESS_NOTE: "Incomplete" }),
        AddressNote::Left(reason) => serde_json::json!({ ADDRESS_NOTE: reason }),
    };
    serde_json::json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name,
            "namespace": "kube-system",
            "resourceVersion": version.map(|version| version.to_string()),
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

    #[test]
    fn what_is_written_is_read_back_word_for_word() {
        let record = LeaseRecord {
            holder: Some("n1_7".into()),
            duration: Duration::from_secs(15),
            renewed_at: "2026-12-17T17:00:00.123456Z".into(),
            acquired_at: "2026-12-17T16:00:00.000001Z".into(),
            transitions: 3,
            addresses: AddressNote::Incomplete,
        };
        let addresses = AddressNote::Left(kube_vip_holds::Reason::Stopped);
        let released = LeaseRecord { addresses, ..LeaseRecord::default() };
        for record in [record, released, LeaseRecord::default()] {
            let lease: LeaseObject =
                serde_json::from_str(&lease_json("plndr-cp-lock", Some(12), &record))
                    .expect("a Lease");
            assert_eq!(lease.into_record(), Some((12, record)));
        }
        let bare: LeaseObject =
            serde_json::from_str(r#"{"metadata": {"resourceVersion": "5"}}"#).expect("a Lease");
        assert_eq!(bare.into_record(), Some((5, LeaseRecord::default())));
    }

    #[test]
    fn only_clear_answers_count() {
        let put = LeaseRequest::Write { expected: Some(4), record: LeaseRecord::default() };
        let response = |status, body: &str| Response {
            status,
            retry_after: Some(Duration::from_secs(9)),
            body: body.into(),
        };
        let lease = r#"{"metadata": {"resourceVersion": "5"}}"#;
        assert_eq!(parse_response(&put, &response(200, lease)), Some(LeaseResponse::Written(5)));
        assert_eq!(parse_response(&put, &response(409, "{}")), Some(LeaseResponse::Conflict));
        assert_eq!(
            parse_response(&LeaseRequest::Get, &response(200, lease)),
            Some(LeaseResponse::Found(Some((5, LeaseRecord::default()))))
        );
        assert_eq!(
            parse_response(&LeaseRequest::Get, &response(404, "{}")),
            Some(LeaseResponse::Found(None))
        );
        for status in [200, 401, 403, 429, 500] {
            assert_eq!(parse_response(&put, &response(status, "{}")), None, "{status}");
            let problem = ApiError::from_response(&response(status, "{}"));
            assert_eq!(
                (problem.retry_after, problem.is_refusal),
                (Duration::from_secs(9), status < 429),
                "{status}"
            );
        }
    }

    #[test]
    fn leases_are_frozen() {
        let notes = [AddressNote::Present, AddressNote::Incomplete].into_iter();
        let notes = notes.chain(frozen::variants().into_iter().map(AddressNote::Left));
        let records = notes.map(|addresses| {
            // A new variant doesn't compile here. Add it above.
            let (AddressNote::Present | AddressNote::Incomplete | AddressNote::Left(_)) = addresses;
            LeaseRecord {
                holder: Some("n1_7".into()),
                duration: Duration::from_secs(15),
                renewed_at: "2026-12-17T17:00:00.123456Z".into(),
                acquired_at: "2026-12-17T16:00:00.000001Z".into(),
                transitions: 3,
                addresses,
            }
        });
        let write = |record: &LeaseRecord| lease_json("plndr-cp-lock", Some(12), record);
        let read =
            |text: &str| Some(serde_json::from_str::<LeaseObject>(text).ok()?.into_record()?.1);
        frozen::check_text("lease", records.chain([LeaseRecord::default()]), write, read);
    }
}
