//! A client of the Kubernetes API. A TLS handshake may take longer than the shortest hold, so none of
//! this runs on the thread that renews holds.

mod access; // the servers' addresses and this node's credentials
mod client; // sends requests
mod error; // explains and logs errors
mod objects; // fields that all objects have
pub(crate) mod status; // HTTP status codes
pub mod thread_channel; // passes messages between threads
mod watch; // follows the changes in a collection

pub use access::{ApiAccessSource, NoApiAccess, pod_namespace};
pub use client::{ApiClient, ApiRequest, ApiResponse, find_node_address};
pub use error::ApiError;
pub use objects::ObjectMeta;
pub use watch::{Collection, ObjectEvent};
