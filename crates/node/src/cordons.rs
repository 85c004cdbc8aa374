//! Keeps the [`Cordons`] of backends in a file, in the forwarder and on the other nodes.

use crate::context::Context;
use crate::stored;
use kube_vip_cluster::peers::{PeerMessage, Route};
use kube_vip_common::backend_name::BackendName;
use kube_vip_common::text::to_printable;
use kube_vip_holds::NodeId;
use kube_vip_status::cordons::Cordons;
use kube_vip_sys::clock::wall_time;
use kube_vip_sys::state_writer::StateWriter;
use log::{info, warn};
use smol::lock::Mutex;
use std::cell::{Ref, RefCell};
use std::path::Path;

const FILE_NAME: &str = "cordons";

pub(crate) struct SharedCordons {
    orders: RefCell<Cordons>,
    /// Held while this node decides about a cordon.
    pub lock: Mutex<()>,
}

impl SharedCordons {
    /// Reads the file. If that is missing or damaged, only the peers know the cordons.
    pub(crate) fn read(writer: &StateWriter) -> Self {
        let saved = stored::read(writer, FILE_NAME);
        if saved.is_none() && writer.content(FILE_NAME).is_some() {
            let file = writer.directory().join(FILE_NAME);
            warn!(
                "{} is damaged: no backend is cordoned, unless another node remembers that",
                file.display()
            );
        }
        Self { orders: RefCell::new(saved.unwrap_or_default()), lock: Mutex::new(()) }
    }

    /// Returns the cordoned backends for the forwarder, which starts before the node. Blocks.
    pub(crate) fn read_backends(state_dir: &Path) -> Vec<BackendName> {
        let saved: Option<Cordons> =
            stored::read(&StateWriter::open(state_dir, [FILE_NAME]), FILE_NAME);
        saved.unwrap_or_default().backends()
    }

    pub(crate) fn get(&self) -> Ref<'_, Cordons> {
        self.orders.borrow()
    }

    /// Cordons a backend on all nodes, or lifts its cordon, for a command on `origin`.
    pub(crate) fn order(
        &self,
        node: &Context,
        origin: &NodeId,
        backend: BackendName,
        is_cordoned: bool,
    ) {
        let order = self.get().make_order(backend, is_cordoned, origin.clone(), wall_time());
        self.merge(node, order);
    }

    /// Applies, saves and passes on what is new in `orders`. Waits for nothing.
    pub(crate) fn merge(&self, node: &Context, orders: Cordons) {
        let before = self.get().backends();
        if !self.orders.borrow_mut().merge(orders) {
            return;
        }

        self.log_changes(&before);
        node.parts.balancer.set_cordons(self.get().backends());
        stored::save_soon(&node.state_writer, FILE_NAME, &*self.get());
        for peer in node.peers() {
            self.share(node, &peer.id);
        }
    }

    /// Sends all orders to a peer.
    pub(crate) fn share(&self, node: &Context, peer: &NodeId) {
        if !self.get().is_empty() {
            node.send(peer, PeerMessage::Cordons(self.get().clone()), Route::Connection);
        }
    }

    fn log_changes(&self, before: &[BackendName]) {
        let cordons = self.get();
        for order in cordons.in_force().filter(|order| !before.contains(&order.backend)) {
            let backend = to_printable(&order.backend.to_string());
            info!("backend {backend} is cordoned, by a command on {}", order.node);
        }

        let after = cordons.backends();
        for backend in before.iter().filter(|backend| !after.contains(backend)) {
            info!("backend {} is no longer cordoned", to_printable(&backend.to_string()));
        }
    }
}
