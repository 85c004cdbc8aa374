//! Follows a collection of objects: first a list of all, then each change, until the connection
//! ends.

use super::client::{ApiClient, ConnectionError};
use super::error::ApiError;
use super::http::{ApiRequest, ApiResponse};
use super::objects::{ApiStatus, ObjectMeta};
use kube_vip_sys::runtime;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// How long to wait for a page of the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection counts as dead after this time without data. The server sends something every
/// minute, even if nothing has changed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(150);
/// Number of objects per request, so that the JSON text of a long list is never in memory as a
/// whole.
const LIST_PAGE_SIZE: usize = 50;
/// The status for a version that is too old to continue from.
const HTTP_GONE: u16 = 410;

/// A change to the collection.
#[derive(Debug, PartialEq, Eq)]
pub enum ObjectEvent<T> {
    /// All objects. Others no longer exist.
    Listed(Vec<T>),
    /// The object is new or has changed.
    Changed(T),
    Deleted(T),
}

/// Follows a collection, over a connection of its own.
#[derive(Debug)]
pub struct CollectionWatch {
    client: ApiClient,
    path: String,
    /// The newest version received. The next connection continues from there.
    resource_version: Option<String>,
}

#[derive(Deserialize)]
struct ObjectList<T> {
    #[serde(default)]
    metadata: ListMeta,
    /// `None` for an empty list, which Go writes as null.
    items: Option<Vec<T>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ListMeta {
    resource_version: String,
    r#continue: String,
}

#[derive(Deserialize)]
struct RawWatchEvent<T> {
    r#type: String,
    object: T,
}

#[derive(Deserialize)]
struct AnyObject {
    #[serde(default)]
    metadata: ObjectMeta,
}

impl CollectionWatch {
    /// `path`: the collection's path. It may have a query.
    pub fn new(client: ApiClient, path: &str) -> Self {
        let path = format!("{path}{}", if path.contains('?') { '&' } else { '?' });
        Self { client, path, resource_version: None }
    }

    /// Makes the next connection start with a list of all objects.
    pub fn restart_with_list(&mut self) {
        self.resource_version = None;
    }

    /// Passes all objects and then each change to `on_event`. Returns when the connection has
    /// ended: then call it again.
    ///
    /// # Errors
    /// Why the connection failed, unless it ended normally.
    pub async fn read_events<T: DeserializeOwned>(
        &mut self,
        mut on_event: impl FnMut(ObjectEvent<T>),
    ) -> Result<(), ApiError> {
        let version = match self.resource_version.take() {
            Some(version) => version,
            None => self.list_objects(&mut on_event).await?,
        };
        let request = ApiRequest::get(format!(
            "{}watch=1&allowWatchBookmarks=true&resourceVersion={version}",
            self.path
        ));
        let response = runtime::timeout(LIST_TIMEOUT, self.client.open_response(&request)).await;

        let mut head = response.map_err(|_| ConnectionError::Timeout(LIST_TIMEOUT))??;
        let mut received = Vec::new();
        if head.status != 200 {
            while !self.client.read_body(&mut head.body, &mut received).await? {}
            let response =
                ApiResponse { status: head.status, retry_after: head.retry_after, body: received };
            return if head.status == HTTP_GONE {
                Ok(())
            } else {
                Err(ApiError::from_response(&response))
            };
        }
        self.resource_version = Some(version);
        loop {
            let result = runtime::timeout(
                WATCH_TIMEOUT,
                self.client.read_body(&mut head.body, &mut received),
            )
            .await;
            let is_complete = result.map_err(|_| ConnectionError::Timeout(WATCH_TIMEOUT))??;
            while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                let continues = self.handle_line(&received[..end], &mut on_event)?;
                received.drain(..=end);
                if !continues {
                    return Ok(());
                }
            }
            if is_complete {
                return Ok(());
            }
        }
    }

    /// Passes all objects to `on_event`, as they are now. Returns their version.
    ///
    /// # Errors
    /// Why there is no list.
    pub async fn list_objects<T: DeserializeOwned>(
        &mut self,
        on_event: &mut impl FnMut(ObjectEvent<T>),
    ) -> Result<String, ApiError> {
        let (mut objects, mut continue_token) = (Vec::new(), String::new());
        loop {
            let request = ApiRequest::get(format!(
                "{}limit={LIST_PAGE_SIZE}&continue={continue_token}",
                self.path
            ));
            let page = self.client.send_request(&request, LIST_TIMEOUT).await?;
            if !page.is_success() {
                return Err(ApiError::from_response(&page));
            }
            let list: ObjectList<T> = parse_json(&page.body)?;
            objects.extend(list.items.into_iter().flatten());
            continue_token = list.metadata.r#continue;
            if continue_token.is_empty() {
                on_event(ObjectEvent::Listed(objects));
                return Ok(list.metadata.resource_version);
            }
        }
    }

    /// Handles a line from the server. Returns false if the version was too old, so that a new list
    /// is needed.
    fn handle_line<T: DeserializeOwned>(
        &mut self,
        line: &[u8],
        on_event: &mut impl FnMut(ObjectEvent<T>),
    ) -> Result<bool, ApiError> {
        let any: RawWatchEvent<AnyObject> = parse_json(line)?;
        if any.r#type == "ERROR" {
            self.resource_version = None;
            let status: RawWatchEvent<ApiStatus> = parse_json(line)?;
            return if status.object.code == HTTP_GONE {
                Ok(false)
            } else {
                Err(ApiError::no_response(status.object.message))
            };
        }
        self.resource_version = Some(any.object.metadata.resource_version);
        match any.r#type.as_str() {
            "ADDED" | "MODIFIED" => {
                on_event(ObjectEvent::Changed(parse_json::<RawWatchEvent<T>>(line)?.object))
            }
            "DELETED" => {
                on_event(ObjectEvent::Deleted(parse_json::<RawWatchEvent<T>>(line)?.object))
            }
            _ => {} // a bookmark
        }
        Ok(true)
    }
}

fn parse_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(json)
        .map_err(|e| ApiError::no_response(format!("can't parse the API server's response: {e}")))
}
