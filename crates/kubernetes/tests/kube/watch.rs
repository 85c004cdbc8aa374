//! A watch notices that it gets no news, and pauses between its requests.

use super::server::{ReceivedRequest, Reply, Server};
use super::{FOR_EVER, client, json_reply, run};
use kube_vip_kubernetes::api::{Collection, ObjectEvent};
use kube_vip_sys::runtime::{self, Notify};
use serde_json::Value;
use smol::future::FutureExt;
use std::time::{Duration, Instant};

const EMPTY_LIST: &str = r#"{"metadata": {"resourceVersion": "1"}, "items": []}"#;
const EXPIRED: &str = r#"{"type": "ERROR", "object": {"code": 410, "message": "too old"}}"#;
const CHANGE: &str = r#"{"type": "ADDED", "object": {"metadata": {"resourceVersion": "2"}}}"#;

fn is_watch(request: &ReceivedRequest) -> bool {
    request.what.contains("watch=true")
}

/// Starts a server that answers all lists, and each watch with `reply`.
fn start_server(name: &str, reply: fn() -> Reply) -> Server {
    Server::start(
        name,
        move |request: &ReceivedRequest| {
            if is_watch(request) { reply() } else { json_reply(EMPTY_LIST) }
        },
    )
}

/// Watches until so many lists and changes have arrived. Returns how long that has taken.
fn wait_for_events(server: &Server, mut count: u32) -> Duration {
    let client = client(server);
    let started_at = Instant::now();
    run(async move {
        let done = Notify::default();
        let on_event = |_: ObjectEvent<Value>| {
            count = count.saturating_sub(1);
            if count == 0 {
                done.notify();
            }
        };
        let watch = client.watch(Collection::core("Service"), on_event, |_| ());
        let limit = Duration::from_secs(60);
        runtime::timeout(limit, watch.or(done.wait())).await.expect("the watch is blind");
    });
    started_at.elapsed()
}

#[test]
fn a_watch_without_an_answer_begins_again() {
    wait_for_events(&start_server("unanswered", || Reply::Delayed(FOR_EVER)), 2);
}

#[test]
fn a_server_without_its_database_is_noticed() {
    let server = Server::start("no-database", |request: &ReceivedRequest| {
        if is_watch(request) {
            Reply::Watch(Vec::new())
        } else if request.what.contains("limit=50") {
            json_reply(EMPTY_LIST)
        } else {
            Reply::Json(504, "{}".into())
        }
    });
    wait_for_events(&server, 2);
}

#[test]
fn watches_that_end_at_once_have_pauses() {
    let server = start_server("short", || Reply::Watch(vec![CHANGE.into()]));
    assert!(wait_for_events(&server, 4) >= Duration::from_secs(2));
}

#[test]
fn lists_whose_version_expires_at_once_have_pauses() {
    let server = start_server("expired", || Reply::Watch(vec![EXPIRED.into()]));
    assert!(wait_for_events(&server, 3) >= Duration::from_secs(2));
}
