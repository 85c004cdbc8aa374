//! The Kubernetes client with an API server that replies late, incompletely or incorrectly.

mod server;
mod services;

use kube_vip_kubernetes::api::{
    ApiAccessSource, ApiClient, ApiRequest, CollectionWatch, ObjectEvent, ObjectMeta,
};
use kube_vip_kubernetes::lease::thread::{LeaseThreadSettings, start_lease_thread};
use kube_vip_kubernetes::lease::{LeaseRecord, LeaseRequest, LeaseResponse, WatchEvent};
use kube_vip_sys::{reactor, runtime};
use serde::Deserialize;
use server::{ReceivedRequest, Reply, Server};
use smol::LocalExecutor;
use std::rc::Rc;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(20);

fn run<F: Future + 'static>(future: F) -> F::Output {
    let executor = Rc::new(LocalExecutor::new());
    let _entered = runtime::enter_env(runtime::real_env(executor.clone()));
    reactor::block_on(executor.run(future)).expect("a reactor")
}

fn client(server: &Server) -> ApiClient {
    ApiClient::new(ApiAccessSource::Kubeconfig(server.kubeconfig()), &[])
}

fn json_reply(text: &str) -> Reply {
    Reply::Json(200, text.to_owned())
}

#[test]
fn expired_tokens_are_read_again_and_incomplete_responses_are_errors() {
    let server = Server::start("token", |request: &ReceivedRequest| {
        match (request.what.as_str(), request.token.as_str()) {
            ("GET /breaks", _) => Reply::Incomplete,
            ("GET /silent", _) => Reply::Delayed(Duration::from_secs(2)),
            (_, "second") => json_reply("{}"),
            _ => Reply::Json(401, r#"{"message": "Unauthorized"}"#.into()),
        }
    });
    let mut client = client(&server);
    run(async move {
        let refused = client.send_request(&ApiRequest::get("/a"), LIMIT).await.expect("an answer");
        assert_eq!(refused.error_message(), "Unauthorized (401)");
        server.write("token", "second\n");
        assert!(
            client
                .send_request(&ApiRequest::get("/b"), LIMIT)
                .await
                .expect("an answer")
                .is_success()
        );
        let broken = client
            .send_request(&ApiRequest::get("/breaks"), LIMIT)
            .await
            .expect_err("half an answer")
            .message;
        assert!(broken.contains("before its response") || broken.contains("broke"), "{broken}");
        let silent = client
            .send_request(&ApiRequest::get("/silent"), Duration::from_millis(300))
            .await
            .expect_err("no answer");
        assert_eq!(silent.message, "no answer within 300 ms");
        let request = ApiRequest::get("/silent");
        let ended =
            runtime::timeout(Duration::from_millis(300), client.send_request(&request, LIMIT));
        assert!(ended.await.is_err(), "its caller gives up");
        assert!(
            client
                .send_request(&ApiRequest::get("/c"), LIMIT)
                .await
                .expect("over a new connection")
                .is_success()
        );
        assert_eq!(
            server.request_lines(),
            [
                "GET /a",
                "GET /a",
                "GET /b",
                "GET /b",
                "GET /breaks",
                "GET /silent",
                "GET /silent",
                "GET /c"
            ]
        );
    });
}

#[derive(Debug, Deserialize)]
struct Thing {
    metadata: ObjectMeta,
}

#[test]
fn a_watch_continues_from_its_last_bookmark_until_that_expires() {
    let server = Server::start("watch", |request: &ReceivedRequest| {
        match request.what.trim_start_matches("GET /things?") {
        "limit=50&continue=" => {
            json_reply(r#"{"metadata": {"resourceVersion": "7", "continue": "more"}, "items": [{"metadata": {"name": "a"}}]}"#)
        }
        "limit=50&continue=more" => json_reply(r#"{"metadata": {"resourceVersion": "7"}, "items": [{"metadata": {"name": "b"}}]}"#),
        what if what.ends_with("resourceVersion=7") => Reply::Watch(vec![
            r#"{"type": "MODIFIED", "object": {"metadata": {"name": "a", "resourceVersion": "8"}}}"#.into(),
            r#"{"type": "DELETED", "object": {"metadata": {"name": "b", "resourceVersion": "9"}}}"#.into(),
            r#"{"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "12"}}}"#.into(),
        ]),
        _ => Reply::Watch(vec![r#"{"type": "ERROR", "object": {"code": 410, "message": "too old"}}"#.into()]),
    }
    });
    let mut watch = CollectionWatch::new(client(&server), "/things");
    run(async move {
        let mut told = Vec::new();
        for _ in 0..3 {
            let follow = watch.read_events(|seen: ObjectEvent<Thing>| {
                told.push(match seen {
                    ObjectEvent::Listed(all) => all
                        .iter()
                        .map(|thing| thing.metadata.name.as_str())
                        .collect::<Vec<_>>()
                        .join("+"),
                    ObjectEvent::Changed(thing) => format!("{} changed", thing.metadata.name),
                    ObjectEvent::Deleted(thing) => format!("{} gone", thing.metadata.name),
                });
            });
            follow.await.expect("a normal end");
        }
        assert_eq!(told, ["a+b", "a changed", "b gone", "a+b", "a changed", "b gone"]);
        assert!(
            server.request_lines()[3].ends_with("resourceVersion=12"),
            "{:?}",
            server.request_lines()
        );
    });
}

/// Returns a Lease as the API server would send it.
fn lease(version: u64) -> String {
    format!(
        r#"{{"metadata": {{"resourceVersion": "{version}"}}, "spec": {{"holderIdentity": "n1_7", "leaseDurationSeconds": 3}}}}"#
    )
}

#[test]
fn the_lease_thread_reports_changes_and_the_result_of_each_write() {
    let mut puts = 0;
    let server =
        Server::start("lease", move |request: &ReceivedRequest| match &request.what[..4] {
            "POST" => Reply::Json(201, lease(3)),
            "PUT " => {
                puts += 1;
                match puts {
                    1 => json_reply(&lease(4)),
                    2 => Reply::Json(409, "{}".into()),
                    3 => Reply::RetryAfter(429, 2),
                    _ => Reply::Delayed(Duration::from_secs(3)),
                }
            }
            _ if request.what.contains("watch=1") => {
                Reply::Watch(vec![format!(r#"{{"type": "ADDED", "object": {}}}"#, lease(3))])
            }
            _ if request.what.contains("fieldSelector") => {
                json_reply(r#"{"metadata": {"resourceVersion": "2"}, "items": null}"#)
            }
            _ => Reply::Json(404, "{}".into()),
        });
    let spec = LeaseThreadSettings {
        source: ApiAccessSource::Kubeconfig(server.kubeconfig()),

        name: "plndr-cp-lock".into(),
        floating: Vec::new(),
        answer_timeout: Duration::from_millis(800),
    };
    let record = LeaseRecord {
        holder: Some("n1_7".into()),
        duration: Duration::from_secs(3),
        ..LeaseRecord::default()
    };
    let put = |expected| LeaseRequest::Write { expected, record: record.clone() };
    let asks =
        vec![LeaseRequest::Get, put(None), put(Some(3)), put(Some(4)), put(Some(4)), put(Some(4))];
    let wanted = [
        LeaseResponse::Found(None),
        LeaseResponse::Written(3),
        LeaseResponse::Written(4),
        LeaseResponse::Conflict,
        LeaseResponse::Unknown(Duration::from_secs(2)),
        LeaseResponse::Unknown(Duration::ZERO),
    ];
    let all = run(async move {
        let (outbox, mut inbox) = start_lease_thread(spec).expect("a thread");
        asks.into_iter().for_each(|ask| outbox.push(ask));
        let (mut answers, mut seen) = (Vec::new(), Vec::new());
        while answers.len() < 6 {
            for event in inbox.receive().await.expect("the thread lives") {
                match event {
                    WatchEvent::Response(answer) => answers.push(answer),
                    news => seen.push(news),
                }
            }
        }
        (answers, seen)
    });
    assert_eq!(all.0, wanted);
    let told = LeaseRecord {
        holder: Some("n1_7".into()),
        duration: Duration::from_secs(3),
        ..LeaseRecord::default()
    };
    let told = WatchEvent::Changed(Some((3, told)));
    assert_eq!(all.1[..3], [WatchEvent::Started(None), told, WatchEvent::Lost]);
}
