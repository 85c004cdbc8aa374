//! Follows a collection of objects: first a list of all, then each change.
//!
//! kube's own watcher waits for ever if a request gets no answer, and repeats a watch that ends at once
//! without a pause. So this module sends the requests itself ("Efficient detection of changes" in
//! Kubernetes API Concepts).

use super::client::{ApiClient, ApiRequest};
use super::error::ApiError;
use async_compat::Compat;
use kube::api::{
    ApiResource, DynamicObject, GroupVersionKind, ListParams, WatchEvent, WatchParams,
};
use kube::core::{ListMeta, Request};
use kube::{Client, Resource};
use kube_vip_sys::runtime::{self, now};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use smol::stream::StreamExt;
use std::pin::pin;
use std::time::Duration;

/// The server ends a watch after this time. So a server that has lost power is noticed soon.
const WATCH_TIME: Duration = Duration::from_secs(20);
/// How long a server may take to begin or end a watch, or to read one object.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a page of the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);
/// The least time between two watches, and the pause after a first error.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The pause grows up to this while errors last.
const MAX_PAUSE: Duration = Duration::from_secs(4);
/// Number of objects per request, so that the JSON text of a long list is never in memory as a
/// whole.
const LIST_PAGE_SIZE: u32 = 50;

/// Objects of one kind, in version `v1` of their API group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Collection {
    /// The API group. Empty for the core group.
    pub group: &'static str,
    /// The singular with a capital letter, such as `Service`.
    pub kind: &'static str,
    /// The namespace and the name, for only one object.
    pub only: Option<(&'static str, &'static str)>,
    /// A label selector, or empty.
    pub labels: &'static str,
}

impl Collection {
    /// Returns all objects of a kind of the core group.
    pub const fn core(kind: &'static str) -> Self {
        Self { group: "", kind, only: None, labels: "" }
    }

    fn requests(&self) -> Request {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(self.group, "v1", self.kind));
        let namespace = self.only.map(|(namespace, _)| namespace);
        Request::new(DynamicObject::url_path(&resource, namespace))
    }

    fn field_selector(&self) -> Option<String> {
        self.only.map(|(_, name)| format!("metadata.name={name}"))
    }

    fn list_request(
        &self,
        limit: u32,
        continue_token: Option<String>,
    ) -> Result<ApiRequest, ApiError> {
        let field_selector = self.field_selector();
        let params = ListParams { field_selector, continue_token, ..ListParams::default() };
        let request = self.requests().list(&params.labels(self.labels).limit(limit))?;
        Ok(ApiRequest::get(request.uri().to_string()))
    }

    fn watch_request(&self, version: &str) -> Result<http::Request<Vec<u8>>, ApiError> {
        let params =
            WatchParams { field_selector: self.field_selector(), ..WatchParams::default() };
        let params = params.labels(self.labels).timeout(WATCH_TIME.as_secs() as u32);
        Ok(self.requests().watch(&params, version)?)
    }
}

/// A change to the collection.
#[derive(Debug, PartialEq, Eq)]
pub enum ObjectEvent<T> {
    /// All objects. Others no longer exist.
    Listed(Vec<T>),
    /// The object is new or has changed.
    Changed(T),
    /// The object is gone, and this was its last state.
    Deleted(T),
}

impl<T> ObjectEvent<T> {
    /// For a collection with [`Collection::only`]: returns the object, if it exists after the event.
    pub(crate) fn into_only_object(self) -> Option<T> {
        match self {
            Self::Listed(objects) => objects.into_iter().next(),
            Self::Changed(object) => Some(object),
            Self::Deleted(_) => None,
        }
    }
}

#[derive(Deserialize)]
struct ListPage<T> {
    metadata: ListMeta,
    items: Vec<T>,
}

impl ApiClient {
    /// Passes all objects and then each change to `on_event`, and never returns. After an error it pauses,
    /// and begins again with a list.
    pub async fn watch<T: DeserializeOwned>(
        mut self,
        collection: Collection,
        mut on_event: impl FnMut(ObjectEvent<T>),
        mut on_error: impl FnMut(&ApiError),
    ) {
        let mut failures: u32 = 0;
        loop {
            let error = match self.list(collection, &mut on_event).await {
                Ok(version) => {
                    let listed_at = now();
                    let error = self.follow_changes(collection, version, &mut on_event).await;
                    // Reset the count of failures if following the changes has worked for longer
                    // than one watch request can take: `WATCH_TIME`, plus one timeout each for its
                    // start and its end. A successful list alone doesn't reset the count, because
                    // the server may allow lists but fail every watch.
                    let has_outlasted_a_watch = now() - listed_at > WATCH_TIME + ANSWER_TIMEOUT * 2;
                    if has_outlasted_a_watch {
                        failures = 0;
                    }
                    error
                }
                Err(error) => error,
            };

            // A first failure is only reported if it is a refusal. Other single failures are
            // normal, because servers restart and resource versions expire.
            failures = failures.saturating_add(1);
            if failures > 1 || error.is_refusal() {
                on_error(&error);
            }

            // The pause grows with each failure up to `MAX_PAUSE`. The server may ask for more.
            let pause = (MIN_PAUSE * failures).min(MAX_PAUSE).max(error.retry_after);
            runtime::sleep(pause + runtime::random_jitter(MIN_PAUSE)).await;
        }
    }

    /// Reports all objects, and returns the version of that list.
    async fn list<T: DeserializeOwned>(
        &mut self,
        collection: Collection,
        on_event: &mut impl FnMut(ObjectEvent<T>),
    ) -> Result<String, ApiError> {
        let mut objects = Vec::new();
        let mut next_page = None;
        loop {
            let request = collection.list_request(LIST_PAGE_SIZE, next_page)?;
            let page: ListPage<T> = self.send_request(&request, LIST_TIMEOUT).await?.parse()?;
            objects.extend(page.items);

            next_page = page.metadata.continue_.filter(|token| !token.is_empty());
            if next_page.is_none() {
                on_event(ObjectEvent::Listed(objects));
                return page.metadata.resource_version.ok_or_else(no_version);
            }
        }
    }

    /// Passes each change after `version` to `on_event`. The server ends each watch request after a
    /// while, so this sends one request after another. Returns the first error.
    async fn follow_changes<T: DeserializeOwned>(
        &mut self,
        collection: Collection,
        mut version: String,
        on_event: &mut impl FnMut(ObjectEvent<T>),
    ) -> ApiError {
        loop {
            let started_at = now();
            let watch_and_check = async {
                let client = within(ANSWER_TIMEOUT, self.connect()).await??;
                watch_once(&client, collection, &mut version, on_event).await?;
                check_database(&client, collection).await
            };
            if let Err(error) = Compat::new(watch_and_check).await {
                if !error.is_refusal() {
                    self.switch_server();
                }
                return error;
            }

            // Avoid a busy loop if the server ends each watch request at once.
            runtime::sleep_until(started_at + MIN_PAUSE).await;
        }
    }
}

/// Reports changes and advances `version`, until the server ends the watch.
async fn watch_once<T: DeserializeOwned>(
    client: &Client,
    collection: Collection,
    version: &mut String,
    on_event: &mut impl FnMut(ObjectEvent<T>),
) -> Result<(), ApiError> {
    let request = client.request_events::<Value>(collection.watch_request(version)?);
    let mut events = pin!(within(ANSWER_TIMEOUT, request).await??);

    while let Some(event) = within(WATCH_TIME + ANSWER_TIMEOUT, events.next()).await? {
        match event? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                *version = version_of(&object)?;
                on_event(ObjectEvent::Changed(serde_json::from_value(object)?));
            }
            WatchEvent::Deleted(object) => {
                *version = version_of(&object)?;
                on_event(ObjectEvent::Deleted(serde_json::from_value(object)?));
            }
            WatchEvent::Bookmark(bookmark) => *version = bookmark.metadata.resource_version,
            WatchEvent::Error(status) => return Err(ApiError::no_response(&status.message)),
        }
    }
    Ok(())
}

/// Checks that the server still reaches etcd, by listing one object. Without etcd it would go on
/// serving watches, but they would stay silent.
async fn check_database(client: &Client, collection: Collection) -> Result<(), ApiError> {
    let request = collection.list_request(1, None)?;
    let response = within(ANSWER_TIMEOUT, request.send(client)).await??;
    response.parse::<IgnoredAny>()?;
    Ok(())
}

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, ApiError> {
    runtime::timeout(limit, work).await.map_err(|_| ApiError::timed_out(limit))
}

fn version_of(object: &Value) -> Result<String, ApiError> {
    object["metadata"]["resourceVersion"].as_str().map(str::to_owned).ok_or_else(no_version)
}

fn no_version() -> ApiError {
    ApiError::no_response("the API server has sent no resourceVersion")
}
