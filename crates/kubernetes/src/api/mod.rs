//! A TLS handshake may take longer than the shortest hold. So none of this runs on the thread that
//! renews holds.

pub(super) mod access; // the server's address and this node's credentials
pub(super) mod client; // sends one request at a time, over one connection
pub(super) mod error; // explains and logs errors
pub(super) mod http; // writes requests and parses responses (pure)
pub(super) mod objects; // fields that all objects have
pub mod thread_channel; // passes messages between threads
#[cfg_attr(not(feature = "enabled"), path = "no_tls.rs")]
pub mod tls; // encrypted connections
pub(super) mod watch; // follows the changes in a collection

pub use access::{ApiAccessSource, NoApiAccess, pod_namespace};
pub use client::ApiClient;
pub use error::ApiError;
pub use http::{ApiRequest, ApiResponse};
pub use objects::ObjectMeta;
pub use watch::{CollectionWatch, ObjectEvent};
