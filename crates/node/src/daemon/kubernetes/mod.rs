//! What a node does in a Kubernetes cluster. In the plain program, `disabled.rs` replaces all of it.

mod found_nodes; // nodes that find each other through a Secret
pub(crate) mod services; // addresses of Services

use kube_vip_kubernetes::api::thread_channel::ThreadInbox;
use kube_vip_kubernetes::services::ServiceAddresses;
use kube_vip_sys::runtime;
use smol::future::FutureExt;
use std::cell::RefCell;
use std::time::Duration;

/// What the daemon knows from Kubernetes.
#[derive(Default)]
pub(crate) struct KubernetesState {
    service_addresses: RefCell<ServiceAddresses>,
    registration: found_nodes::Registration,
}

/// How long to wait before what a thread has reported is applied again. An error may not last: the
/// disk was full, or the keeper was busy.
const APPLY_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Waits for the messages of a thread. If none comes for a while, returns `failed` once more.
async fn receive_or_retry<T>(inbox: &ThreadInbox<T>, failed: Option<T>) -> Vec<T> {
    let Some(failed) = failed else { return inbox.receive().await };
    let retry = async {
        runtime::sleep(APPLY_RETRY_INTERVAL).await;
        vec![failed]
    };
    inbox.receive().or(retry).await
}
