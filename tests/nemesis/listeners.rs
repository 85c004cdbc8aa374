//! Clients that connect before a fault, and then only listen. If their VIP moves, somebody has to
//! tell them.

use crate::nemesis::bounds::USUAL_BOUND;
use crate::nemesis::clients::{Place, call_interval};
use crate::nemesis::judge::{Check, Finding};
use crate::nemesis::setup::{SILENT_PORT, VIPS};
use crate::nemesis::world::World;
use lab::{patient, secs};
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, TcpStream};
use std::thread::{scope, sleep};
use std::time::Instant;

struct Listener {
    vip: IpAddr,
    /// The holder that it has connected to.
    server: String,
    stream: TcpStream,
    moved_at: Option<Instant>,
}

/// Lets a client listen to each VIP while `fault` runs. Reports the first one that is left waiting.
pub fn listen_during(world: &World, fault: impl FnOnce() + Send) -> Option<Finding> {
    let mut listeners =
        Vec::from_iter(VIPS.iter().filter_map(|vip| Listener::connect(world, vip.ip)));
    let count = listeners.len();
    sleep(patient(secs(3))); // nothing is promised to a connection in its first 2 s

    scope(|scope| {
        let fault = scope.spawn(fault);
        while !fault.is_finished() || listeners.iter().any(|listener| listener.moved_at.is_some()) {
            sleep(call_interval());
            listeners.retain(Listener::is_open);
            if let Some(finding) = listeners.iter_mut().find_map(|listener| listener.judge(world)) {
                return Some(finding);
            }
        }

        world.say(&format!("  {} of {count} listeners are still connected", listeners.len()));
        None
    })
}

impl Listener {
    fn connect(world: &World, vip: IpAddr) -> Option<Self> {
        let host = &world.clients.iter().find(|client| client.place == Place::Hall)?.host;
        let server = world.holders().remove(&vip)?;
        let address = (vip, SILENT_PORT).into();
        let stream = host.enter(|| TcpStream::connect_timeout(&address, patient(secs(2)))).ok()?;
        stream.set_nonblocking(true).expect("a socket");
        Some(Self { vip, server, stream, moved_at: None })
    }

    fn is_open(&self) -> bool {
        (&self.stream).read(&mut [0]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock)
    }

    fn judge(&mut self, world: &World) -> Option<Finding> {
        let Self { vip, server, moved_at, .. } = self;
        if world.holders().get(vip).is_some_and(|holder| holder != server) {
            moved_at.get_or_insert_with(Instant::now);
        }

        let bound = world.plan.scale(USUAL_BOUND);
        let is_stranded = moved_at.is_some_and(|at| at.elapsed() > bound);
        is_stranded.then(|| {
            Check::Served
                .fails(format!("a listener still waits {bound:?} after {vip} has left {server}"))
        })
    }
}
