//! Follows a collection of objects with kube's watcher: first a list of all, then each change.

use super::client::ApiClient;
use super::error::ApiError;
use async_compat::Compat;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event, watcher};
use kube_vip_sys::runtime;
use serde::de::DeserializeOwned;
use smol::stream::StreamExt;
use std::pin::pin;
use std::time::Duration;

/// The server ends a watch after this many seconds, and kube begins the next. So a server that has
/// lost power is noticed soon.
const WATCH_SECS: u32 = 20;
/// How long to wait for a page of the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of objects per request, so that the JSON text of a long list is never in memory as a
/// whole.
const LIST_PAGE_SIZE: u32 = 50;

/// Objects of one kind, in version `v1` of their API group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Collection {
    pub group: &'static str,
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
}

/// A change to the collection.
#[derive(Debug, PartialEq, Eq)]
pub enum ObjectEvent<T> {
    /// All objects. Others no longer exist.
    Listed(Vec<T>),
    /// The object is new or has changed.
    Changed(T),
    Deleted(T),
}

impl ApiClient {
    /// Passes all objects and then each change to `on_event`, until that fails.
    pub async fn watch<T: DeserializeOwned>(
        &mut self,
        collection: Collection,
        mut on_event: impl FnMut(ObjectEvent<T>),
    ) -> ApiError {
        let mut has_retried = false;
        loop {
            let Err(error) = Compat::new(self.read_events(collection, &mut on_event)).await;
            if !self.renew_credentials(error.status) && !error.is_refusal() {
                self.switch_server();
            }
            if std::mem::replace(&mut has_retried, true) || !error.retry_after.is_zero() {
                return error;
            }
        }
    }

    async fn read_events<T: DeserializeOwned>(
        &mut self,
        Collection { group, kind, only, labels }: Collection,
        on_event: &mut impl FnMut(ObjectEvent<T>),
    ) -> Result<std::convert::Infallible, ApiError> {
        let (client, resource) = (
            self.connect().await?,
            ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind)),
        );
        let config =
            watcher::Config::default().timeout(WATCH_SECS).page_size(LIST_PAGE_SIZE).labels(labels);
        let mut events = pin!(match only {
            Some((namespace, name)) => watcher(
                Api::namespaced_with(client, namespace, &resource),
                config.fields(&format!("metadata.name={name}"))
            ),
            None => watcher(Api::all_with(client, &resource), config),
        });
        // Only the fields that kube-vip uses stay in memory.
        let convert =
            |object: DynamicObject| serde_json::to_value(object).and_then(serde_json::from_value);
        let mut list = Some(Vec::new());
        loop {
            let limit = if list.is_some() { LIST_TIMEOUT } else { Duration::from_secs(86400) };
            match runtime::timeout(limit, events.next()).await {
                Ok(Some(Ok(Event::Init))) => list = Some(Vec::new()),
                Ok(Some(Ok(Event::InitApply(object)))) => {
                    list.get_or_insert_default().push(convert(object)?)
                }
                Ok(Some(Ok(Event::InitDone))) => {
                    on_event(ObjectEvent::Listed(list.take().unwrap_or_default()))
                }
                Ok(Some(Ok(Event::Apply(object)))) => {
                    on_event(ObjectEvent::Changed(convert(object)?))
                }
                Ok(Some(Ok(Event::Delete(object)))) => {
                    on_event(ObjectEvent::Deleted(convert(object)?))
                }
                // kube lists again if its version is too old.
                Ok(Some(Err(watcher::Error::WatchError(status)))) if status.code == 410 => {}
                Ok(Some(Err(error))) => return Err(error.into()),
                Err(_) if list.is_none() => {}
                Ok(None) | Err(_) => return Err(ApiError::no_response("the list doesn't arrive")),
            }
        }
    }
}
