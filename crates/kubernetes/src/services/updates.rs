//! Requests that write to Services, and texts for their owners.

use super::{KubernetesService, ServiceLimit, ServiceUpdate};
use crate::api::{ApiClient, ApiError, ApiRequest, ApiResponse, ObjectMeta};
use kube_vip_common::text::join_all;
use kube_vip_sys::clock::{format_utc, wall_time};
use kube_vip_sys::runtime;
use log::Level;
use std::net::IpAddr;
use std::time::Duration;

/// How long to wait for the response to a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// If another controller overwrites a status, it is written again after this time.
pub(crate) const STATUS_REWRITE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the text for the owner of a Service after an update, with its level and reason.
pub(crate) fn describe_update(
    service: &KubernetesService,
    update: &ServiceUpdate,
    count: u32,
) -> Option<(Level, &'static str, String)> {
    let current = join_all(service.status_addresses());
    Some(match update {
        ServiceUpdate::SetStatus(_, addresses) => match (count, join_all(addresses)) {
            (0, list) if list.is_empty() => {
                (Level::Info, "Address", "its addresses are free again".to_owned())
            }
            (0, list) => (Level::Info, "Address", format!("it has {list}")),
            (1, list) => {
                let interval = STATUS_REWRITE_INTERVAL.as_secs();
                let text = format!(
                    "another program overwrites its status: writing {list} again every {interval} s"
                );
                (Level::Warn, "Overwritten", text)
            }
            _ => return None, // already reported
        },
        ServiceUpdate::ReportDeletion(_) if count == 0 => return None, // not late yet
        ServiceUpdate::ReportDeletion(_) => {
            let ObjectMeta { namespace, name, .. } = &service.metadata;
            let text = format!(
                "it can't be deleted before a cloud provider has removed its load balancer. If there is \
                 none any more, run: kubectl -n {namespace} patch service {name} --type=merge -p \
                 '{{\"metadata\":{{\"finalizers\":null}}}}'"
            );
            (Level::Warn, "WaitsForCleanup", text)
        }
        ServiceUpdate::ReportRefusal(_, why) if current.is_empty() => {
            (Level::Warn, "NoAddress", format!("it has no address: {why}"))
        }
        ServiceUpdate::ReportRefusal(_, why) => {
            (Level::Warn, "NoAddress", format!("it keeps {current}: {why}"))
        }
        ServiceUpdate::ReportPod(_, false) => {
            let text = format!(
                "{current} doesn't answer: its externalTrafficPolicy is Local, but no node that can have \
                 the VIP has a ready Pod of it. Start one, run kube-vip on the nodes that have one \
                 (without `election: lease`), or use externalTrafficPolicy: Cluster"
            );
            (Level::Warn, "NoReadyPod", text)
        }
        ServiceUpdate::ReportLimits(_, limits) => {
            let texts: Vec<String> = limits.iter().map(describe_limit).collect();
            (Level::Warn, "Ignored", texts.join(". Also, "))
        }
        ServiceUpdate::ReportPod(_, true) => {
            (Level::Info, "ReadyPod", format!("{current} answers now: a node has a ready Pod"))
        }
    })
}

fn describe_limit(limit: &ServiceLimit) -> String {
    match limit {
        ServiceLimit::IgnoredAnnotations(names) => {
            format!("these annotations have no effect: {}", join_all(names))
        }
        ServiceLimit::HolderIgnoresPods => {
            "its externalTrafficPolicy is Local, but one node holds the VIPs of all Services, so it only \
             answers while that node has one of its Pods. With the manifest of `kube-vip sample manifest \
             --daemonset`, each VIP follows its Pods"
                .to_owned()
        }
    }
}

/// Writes the addresses to a Service's status.
///
/// # Errors
/// The request should be tried again.
pub(crate) async fn write_status(
    client: &mut ApiClient,
    service: &ObjectMeta,
    addresses: &[IpAddr],
) -> Result<(), ApiError> {
    let ingress: Vec<_> =
        addresses.iter().map(|ip| serde_json::json!({ "ip": ip.to_string() })).collect();
    let ingress = Some(ingress).filter(|list| !list.is_empty());
    let status = serde_json::json!({ "loadBalancer": { "ingress": ingress } });
    let path = format!("/api/v1/namespaces/{}/services/{}", service.namespace, service.name);
    let patch = serde_json::json!({ "status": status }).to_string();
    let patch = ApiRequest::with_body("PATCH", format!("{path}/status"), patch);
    let mut result = client.send_request(&patch, WRITE_TIMEOUT).await;
    if result.as_ref().is_ok_and(|response| response.status == 403)
        && let Some(response) = replace_status(client, &path, status).await
    {
        result = Ok(response);
    }
    check_response(&patch, result).await
}

/// Writes the status without the permission to patch it, which the Go program doesn't need.
async fn replace_status(
    client: &mut ApiClient,
    path: &str,
    status: serde_json::Value,
) -> Option<ApiResponse> {
    let found = client.send_request(&ApiRequest::get(path), WRITE_TIMEOUT).await.ok()?;
    let mut service: serde_json::Value = serde_json::from_slice(&found.body).ok()?;
    service.as_object_mut()?.insert("status".into(), status);
    let request = ApiRequest::with_body("PUT", format!("{path}/status"), service.to_string());
    let response = client.send_request(&request, WRITE_TIMEOUT).await;
    response.ok().filter(|response| response.status != 403)
}

/// Creates an event.
///
/// # Errors
/// The request should be tried again.
pub(crate) async fn write_event(
    client: &mut ApiClient,
    event: &ApiRequest,
) -> Result<(), ApiError> {
    check_response(event, client.send_request(event, WRITE_TIMEOUT).await).await
}

/// Checks the response to a write. It also succeeded if the object has been deleted or changed,
/// because the watch reports that.
///
/// # Errors
/// The request should be tried again.
async fn check_response(
    request: &ApiRequest,
    result: Result<ApiResponse, ApiError>,
) -> Result<(), ApiError> {
    let error = match result {
        Ok(response) if response.is_success() || matches!(response.status, 404 | 409) => {
            return Ok(());
        }
        Ok(response) => ApiError::from_response(&response),
        Err(error) => error,
    };
    error.log_error(&format!("write {}", request.path));
    runtime::sleep(error.retry_after).await;
    Err(error)
}

/// Creates the request for an event, which `kubectl describe` shows. `kind`: that of the object.
pub(crate) fn event_request(
    kind: &str,
    object: &ObjectMeta,
    level: Level,
    reason: &str,
    text: &str,
) -> ApiRequest {
    let event_type = if level == Level::Warn { "Warning" } else { "Normal" };
    let namespace = if object.namespace.is_empty() { "default" } else { &object.namespace };
    let time = format_utc(wall_time());
    let event = serde_json::json!({
        "metadata": { "generateName": format!("{}.", object.name), "namespace": namespace },
        "involvedObject": { "apiVersion": "v1", "kind": kind, "name": object.name, "namespace": object.namespace, "uid": object.uid },
        "type": event_type, "reason": reason, "message": text, "count": 1, "firstTimestamp": time, "lastTimestamp": time,
        "source": { "component": "kube-vip" },
    });
    ApiRequest::with_body(
        "POST",
        format!("/api/v1/namespaces/{namespace}/events"),
        event.to_string(),
    )
}
