//! Tests of the whole program. Each test creates its own private network (see `lab`), so tests run
//! in parallel and need no root.

mod address; // the VIP on its interface and its announcements
mod address_conflicts; // other machines that use one of the addresses
mod backend_health_checks; // health checks of backends
mod closing; // connections to an address that has left
mod commands; // commands that concern all nodes
mod connection_log; // `log: all`, and the readers of the log
mod cordons; // `cordon --backend`
mod delivery; // uploads to a slow backend, when the VIP moves or the node stops
mod election; // which node holds the VIP, and which takes over
mod fence; // the kernel silences an address when its hold ends
mod fixed_mac; // the recipe for a fixed MAC address in docs/recipes.md
mod flapping; // a node that fails again and again
mod forward; // TCP through a node's balancer
mod full_disk; // nodes that can't write
mod go_program; // the DaemonSet of the Go program of the same name
mod hiccups;
mod hooks; // programs that run when an address moves
mod host_firewall; // the host's own firewall beside the keeper's tables
mod imported; // configurations of keepalived and HAProxy, converted
mod kubernetes; // holders elected by a Lease, and addresses for Services
mod kubernetes_services; // addresses and events of Services
mod lab_self; // the lab itself
mod local_services; // services on the nodes, when the VIP moves
mod members; // adding and removing nodes
mod multiple_vips; // several addresses
mod neighbours; // routers and other hosts follow the address
mod network_managers; // what the host's network manager sees of a node
mod new_router; // all machines get addresses of another network
mod node_address; // the holder's address next to the VIP
mod other_interfaces; // the VIP on other interfaces of the nodes
mod outages;
mod own_file; // each machine owns its configuration file
mod packet_size; // paths that drop long packets
mod pair; // two machines, and their tiebreaker
mod peers; // strangers and damaged frames on the peers' port
mod pi;
mod privileges; // what the daemon's user can make root do
mod quiet; // what the log says while nothing changes
mod recipes; // the recipes and example files are healthy
mod redirect; // local services of the holder
mod reload; // configuration changes while a node runs
mod reporting; // any node reports where a VIP is, and why
mod routed; // the recipe for BIRD in docs/recipes.md
mod second_network; // an address in another network than the one of the nodes
mod secrets; // secrets, and a witness without privileges
mod spread; // addresses that all nodes serve at the same time
mod start; // a node starts with whatever works
mod status;
mod status_page; // the status page, for browsers and Prometheus
mod systemd_notify; // messages to the service manager
mod systemd_service;
mod tickles; // the systemd unit
mod udp; // UDP through an address that moves
pub mod upgrade; // nodes with different builds
mod vip_health_checks; // addresses that move to where a service works
mod worn_card; // cards that fail or hang, and threads that must not wait for them
