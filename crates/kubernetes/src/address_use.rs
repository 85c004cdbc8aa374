//! Asks the cluster what this machine uses one of its addresses for.

use crate::api::{ApiClient, ApiRequest};
use crate::services::machines::KubernetesNode;
use kube_vip_sys::host;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Lists the API servers. Older roles of the Go program may not read EndpointSlices.
const API_SERVERS_PATH: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
/// How long to wait for each response.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What depends on an address of this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressUse {
    /// The machine's Node has it as its `InternalIP`.
    pub is_internal_ip: bool,
    /// An API server answers there at this port, which isn't the configured one.
    pub other_server_port: Option<u16>,
}

#[derive(Deserialize)]
struct NodeList {
    items: Vec<KubernetesNode>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoints {
    subsets: Vec<EndpointSubset>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointSubset {
    ports: Vec<EndpointPort>,
}

#[derive(Deserialize)]
struct EndpointPort {
    port: u16,
}

impl AddressUse {
    /// Returns the use of `address` now. What the API doesn't tell stays as it is in `self`.
    pub async fn refresh(self, mut client: ApiClient, address: IpAddr) -> Self {
        let unused_client = client.clone();

        let node = read_own_node(&mut client).await;
        let is_internal_ip = node.map_or(self.is_internal_ip, |node| node.has_internal_ip(address));

        let mut ports = list_server_ports(&mut client).await;
        ports.extend(self.other_server_port);
        ports.retain(|port| Some(*port) != client.own_port);

        for port in ports {
            if is_api_server(unused_client.clone(), SocketAddr::new(address, port)).await {
                return Self { is_internal_ip, other_server_port: Some(port) };
            }
        }
        Self { is_internal_ip, other_server_port: None }
    }
}

/// Asks for a list, because some roles may list Nodes but not get one.
async fn read_own_node(client: &mut ApiClient) -> Option<KubernetesNode> {
    let name = host::node_name().to_ascii_lowercase();
    let path = format!("/api/v1/nodes?fieldSelector=metadata.name%3D{name}");
    read::<NodeList>(client, &path).await?.items.pop()
}

/// Returns the ports that the kubeconfig and the cluster name for API servers.
async fn list_server_ports(client: &mut ApiClient) -> BTreeSet<u16> {
    let endpoints: Endpoints = read(client, API_SERVERS_PATH).await.unwrap_or_default();
    let listed = endpoints.subsets.iter().flat_map(|subset| &subset.ports);

    let mut ports: BTreeSet<u16> = listed.map(|listed| listed.port).collect();
    ports.extend(client.read_kubeconfig_port().await);
    ports
}

/// An open port proves nothing: an ingress or our own balancer may listen there.
async fn is_api_server(mut unused_client: ApiClient, server: SocketAddr) -> bool {
    unused_client.own_server = Some(server);
    unused_client.send_request(&ApiRequest::get("/version"), TIMEOUT).await.is_ok()
}

async fn read<T: DeserializeOwned>(client: &mut ApiClient, path: &str) -> Option<T> {
    client.send_request(&ApiRequest::get(path), TIMEOUT).await.ok()?.parse().ok()
}
