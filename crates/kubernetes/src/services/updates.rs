//! Requests that write to Services, and texts for their owners.

use super::allocation::ports::{
    ASSURED_PORTS, MAX_ALL_EXTERNAL_PORTS, MAX_EXTERNAL_PORTS, MAX_FURTHER_PORTS, MAX_VIP_PORTS,
};
use super::{KubernetesService, ServiceLimit, ServiceUpdate};
use crate::api::{ApiClient, ApiError, ApiRequest, ApiResponse, ObjectMeta, status};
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

/// A warning may quote an annotation, which can have 256 KiB.
const MAX_WARNING_BYTES: usize = 2048;

/// What an event tells the owner of an object.
pub(crate) struct Notice {
    pub level: Level,
    /// One word in CamelCase, by which programs select events.
    pub reason: &'static str,
    pub text: String,
}

impl Notice {
    pub(crate) fn info(reason: &'static str, text: String) -> Self {
        Self { level: Level::Info, reason, text }
    }

    pub(crate) fn warning(reason: &'static str, mut text: String) -> Self {
        text.truncate(text.floor_char_boundary(MAX_WARNING_BYTES));
        Self { level: Level::Warn, reason, text }
    }
}

/// Returns what to tell the owner of a Service after an update. `earlier_writes` says how often the
/// same update was written before.
pub(crate) fn describe_update(
    service: &KubernetesService,
    update: &ServiceUpdate,
    earlier_writes: u32,
) -> Option<Notice> {
    let current = join_all(service.status_addresses());
    match update {
        ServiceUpdate::SetStatus(_, vips) => describe_new_status(vips, earlier_writes),
        // A pending deletion is only reported when the update is repeated, so that the cloud
        // provider has time to finish the deletion.
        ServiceUpdate::ReportDeletion(_) if earlier_writes == 0 => None,
        ServiceUpdate::ReportDeletion(_) => Some(describe_stuck_deletion(&service.metadata)),
        ServiceUpdate::ReportRefusal(_, why) if current.is_empty() => {
            Some(Notice::warning("NoAddress", format!("no address assigned, because {why}")))
        }
        ServiceUpdate::ReportRefusal(_, why) => Some(Notice::warning(
            "NoAddress",
            format!("keeping {current} in the status, because {why}"),
        )),
        ServiceUpdate::ReportPod { has_pod: false, .. } => {
            let text = format!(
                "{current} doesn't answer: its externalTrafficPolicy is Local, but no node that can have \
                 the VIP has a ready Pod of it. Start one, run kube-vip on the nodes that have one \
                 (without `election: lease`), or use externalTrafficPolicy: Cluster"
            );
            Some(Notice::warning("NoReadyPod", text))
        }
        ServiceUpdate::ReportPod { has_pod: true, .. } => {
            Some(Notice::info("ReadyPod", format!("{current} answers now: a node has a ready Pod")))
        }
        ServiceUpdate::ReportLimits(_, limits) => {
            let texts: Vec<String> = limits.iter().map(describe_limit).collect();
            Some(Notice::warning("Ignored", texts.join(". Also, ")))
        }
    }
}

/// Returns what to tell the owner after `vips` were written to a Service's status. `earlier_writes`
/// counts how often the same VIPs were written before. A write is only repeated if another program
/// has overwritten the status.
fn describe_new_status(vips: &[IpAddr], earlier_writes: u32) -> Option<Notice> {
    let list = join_all(vips);
    match earlier_writes {
        0 if vips.is_empty() => {
            Some(Notice::info("Address", "its addresses are free again".to_owned()))
        }
        0 => Some(Notice::info("Address", format!("assigned {list}"))),
        1 => {
            let interval = STATUS_REWRITE_INTERVAL.as_secs();
            let text = format!(
                "another program overwrites its status: writing {list} again every {interval} s"
            );
            Some(Notice::warning("Overwritten", text))
        }
        _ => None, // the warning above is only given once
    }
}

fn describe_stuck_deletion(service: &ObjectMeta) -> Notice {
    let ObjectMeta { namespace, name, .. } = service;
    let text = format!(
        "the Service can't be deleted before a cloud provider has removed its load balancer. If there is \
         none any more, run: kubectl -n {namespace} patch service {name} --type=merge -p \
         '{{\"metadata\":{{\"finalizers\":null}}}}'"
    );
    Notice::warning("WaitsForCleanup", text)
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
        ServiceLimit::TooManyPorts => format!(
            "its last ports are closed: a VIP has at most {MAX_VIP_PORTS}, and all VIPs share \
             {MAX_FURTHER_PORTS} beyond their first {ASSURED_PORTS}. Remove some ports"
        ),
        ServiceLimit::TooManyExternalPorts => format!(
            "some of its ports are closed at the VIPs in its externalIPs: a Service opens at most \
             {MAX_EXTERNAL_PORTS} there, and all Services together {MAX_ALL_EXTERNAL_PORTS}. Remove some \
             ports or addresses"
        ),
    }
}

/// Writes the VIPs to a Service's status.
///
/// # Errors
/// The request should be tried again.
pub(crate) async fn write_status(
    client: &mut ApiClient,
    service: &ObjectMeta,
    vips: &[IpAddr],
) -> Result<(), ApiError> {
    let ingress: Vec<_> =
        vips.iter().map(|vip| serde_json::json!({ "ip": vip.to_string() })).collect();
    // Without VIPs, send null (`None`) instead of an empty list, which removes the field.
    let ingress = if ingress.is_empty() { None } else { Some(ingress) };
    let status = serde_json::json!({ "loadBalancer": { "ingress": ingress } });

    let path = format!("/api/v1/namespaces/{}/services/{}", service.namespace, service.name);
    let body = serde_json::json!({ "status": status }).to_string();
    let patch = ApiRequest::with_body("PATCH", format!("{path}/status"), body);
    let mut result = client.send_request(&patch, WRITE_TIMEOUT).await;

    // If PATCH is forbidden, try PUT instead. If PUT is forbidden too, or gets no answer, the
    // response to the PATCH is the one that is reported.
    let is_forbidden = result.as_ref().is_ok_and(|response| response.status == status::FORBIDDEN);
    if is_forbidden && let Some(response) = replace_status(client, &path, status).await {
        result = Ok(response);
    }
    check_response(&patch, result).await
}

/// Reads the Service at `path`, and writes it back with the new `status` by PUT. This is for
/// installations that still use the RBAC role of kube-vip's Go predecessor, which doesn't allow
/// PATCH. Returns `None` if there is no usable answer, or if PUT is forbidden, too.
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
    response.ok().filter(|response| response.status != status::FORBIDDEN)
}

/// Creates an event.
///
/// # Errors
/// The request should be tried again.
pub(crate) async fn write_event(
    client: &mut ApiClient,
    event: &ApiRequest,
) -> Result<(), ApiError> {
    let result = client.send_request(event, WRITE_TIMEOUT).await;
    check_response(event, result).await
}

/// Checks the response to a write. A write to an object that was deleted or changed meanwhile
/// counts as done, because the watch reports the change, which leads to a new plan. After a
/// failure, waits for as long as the server has asked.
///
/// # Errors
/// The request should be tried again.
async fn check_response(
    request: &ApiRequest,
    result: Result<ApiResponse, ApiError>,
) -> Result<(), ApiError> {
    let error = match result {
        Ok(response) if response.is_success() => return Ok(()),
        Ok(ApiResponse { status: status::NOT_FOUND | status::CONFLICT, .. }) => return Ok(()),
        Ok(response) => ApiError::from_response(&response),
        Err(error) => error,
    };

    // The role of the Go program allows no Events, and Services work without them.
    let is_harmless = error.is_refusal() && request.path.ends_with("/events");
    let level = if is_harmless { Level::Info } else { Level::Warn };
    error.log_at(level, &format!("write {}", request.path));
    runtime::sleep(error.retry_after).await;
    Err(error)
}

/// Returns a request that creates an event, which `kubectl describe` shows for `object`. `kind` is
/// the object's kind, such as `Service`.
pub(crate) fn event_request(kind: &str, object: &ObjectMeta, notice: &Notice) -> ApiRequest {
    let event_type = if notice.level == Level::Warn { "Warning" } else { "Normal" };
    // An event needs a namespace, even if it is about an object without one, such as a Node.
    let namespace = if object.namespace.is_empty() { "default" } else { &object.namespace };
    let time = format_utc(wall_time());

    let event = serde_json::json!({
        "metadata": { "generateName": format!("{}.", object.name), "namespace": namespace },
        "involvedObject": {
            "apiVersion": "v1",
            "kind": kind,
            "name": object.name,
            "namespace": object.namespace,
            "uid": object.uid,
        },
        "type": event_type,
        "reason": notice.reason,
        "message": notice.text,
        "count": 1,
        "firstTimestamp": time,
        "lastTimestamp": time,
        "source": { "component": "kube-vip" },
    });
    ApiRequest::with_body(
        "POST",
        format!("/api/v1/namespaces/{namespace}/events"),
        event.to_string(),
    )
}
