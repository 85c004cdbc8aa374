//! A client or a server that follows its plan, and reports what it has seen.
use super::plans::Plan;
use crate::forwarder::rig::{LONG, Pattern};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::reactor::{self, AsyncFd, sleep, sleep_until};
use kube_vip_sys::tcp;
use lab::ms;
use smol::future::{or, pending};
use smol::io::{AsyncReadExt, AsyncWriteExt};
use socket2::{SockRef, Socket};
use std::cell::RefCell;
use std::io::ErrorKind;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// The kernel has no event for an ACK.
const ACK_POLL_INTERVAL: Duration = ms(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    Fin,
    Reset,
}

/// What one peer has done and seen.
#[derive(Debug, Default)]
pub struct Report {
    pub sent: usize,
    /// So much was acknowledged at least. After a cut, this isn't counted any more.
    pub acknowledged: usize,
    pub has_sent_fin: bool,
    /// The FIN was acknowledged before any cut.
    pub is_finished: bool,
    pub write_error: Option<ErrorKind>,
    pub received: usize,
    pub has_wrong_bytes: bool,
    /// `None` if the peer has left before the end of the other one's stream.
    pub end: Option<StreamEnd>,
    pub has_hung: bool,
    pub took: Duration,
}

/// What the two peers of a connection share.
pub struct Shared<'a> {
    pub pattern: &'a Pattern,
    /// Set just before a move or a stop.
    pub is_cut: AtomicBool,
}

/// Follows `plan` on a connected socket, and closes it.
pub fn run_peer(socket: Socket, plan: &Plan, other_plan: &Plan, shared: &Shared<'_>) -> Report {
    let run = async {
        let stream = AsyncFd::new(TcpStream::from(socket)).expect("epoll works");
        let report = RefCell::default();
        Peer { stream, plan, other_plan, shared, began: clock::now(), report }.run().await
    };
    reactor::block_on(run).expect("epoll works")
}

struct Peer<'a> {
    stream: AsyncFd<TcpStream>,
    plan: &'a Plan,
    other_plan: &'a Plan,
    shared: &'a Shared<'a>,
    began: Instant,
    report: RefCell<Report>,
}

impl Peer<'_> {
    async fn run(self) -> Report {
        or(self.follow_plan(), or(self.give_up(), self.watch_acks())).await;

        self.record_acks();
        let mut report = self.report.take();
        report.took = clock::now() - self.began;

        if self.plan.ending.resets() {
            SockRef::from(&self.stream).set_linger(Some(Duration::ZERO)).expect("option");
        }
        report
    }

    async fn watch_acks(&self) {
        loop {
            sleep(ACK_POLL_INTERVAL).await;
            self.record_acks();
        }
    }

    fn record_acks(&self) {
        let undelivered = tcp::count_undelivered(self.stream.as_fd()) as usize;
        if self.shared.is_cut.load(SeqCst) {
            return;
        }

        // A FIN counts as one byte, so `acknowledged` may be one too low.
        let mut report = self.report.borrow_mut();
        report.acknowledged = report.sent.saturating_sub(undelivered);
        report.is_finished = report.has_sent_fin && undelivered == 0;
    }

    async fn give_up(&self) {
        sleep(lab::patient(LONG)).await;
        self.report.borrow_mut().has_hung = true;
    }

    async fn follow_plan(&self) {
        let sending = async {
            self.send().await;
            self.end_stream().await;
        };
        let receiving = async {
            self.receive().await;
            pending().await
        };
        or(sending, receiving).await;

        // A peer whose connection was reset has nothing to close, and reads what has arrived.
        if self.plan.ending.reads_to_the_end() || tcp::is_closed(&self.stream) {
            self.receive().await;
        }
    }

    async fn send(&self) {
        let plan = self.plan;
        sleep(plan.write_delay).await;

        let mut sent = 0;
        while sent < plan.len {
            let len = plan.write_len.min(plan.len - sent);
            match (&self.stream)
                .write(self.shared.pattern.at((plan.offset + sent) as u64, len))
                .await
            {
                Ok(written) => sent += written,
                Err(error) => {
                    self.report.borrow_mut().write_error = Some(error.kind());
                    return;
                }
            }
            self.report.borrow_mut().sent = sent;
            sleep(plan.write_pause).await;
        }
    }

    /// Returns when the peer is ready to close, or only has to read.
    async fn end_stream(&self) {
        let ending = self.plan.ending;
        if ending.sends_fin() {
            // This fails after a reset.
            let result = self.stream.get_ref().shutdown(Shutdown::Write);
            self.report.borrow_mut().has_sent_fin = result.is_ok();
        }

        while ending.waits_for_ack() && tcp::count_unacknowledged(self.stream.as_fd()) > 0 {
            sleep(ACK_POLL_INTERVAL).await;
        }
        sleep(self.plan.ending_delay).await;
    }

    /// Reads to the end. If this is cancelled, the next call goes on.
    async fn receive(&self) {
        let plan = self.plan;
        sleep_until(self.began + plan.read_delay).await;

        let mut buffer = vec![0; if plan.read_pause.is_zero() { 256 << 10 } else { 16 << 10 }];
        while self.report.borrow().end.is_none() {
            match (&self.stream).read(&mut buffer).await {
                Ok(0) => self.record_end_of_file(),
                Ok(len) => self.record_data(&buffer[..len]),
                Err(_) => self.report.borrow_mut().end = Some(StreamEnd::Reset),
            }
            sleep(plan.read_pause).await;
        }
    }

    /// The kernel reports a reset only once. If a write got that error, a read returns 0.
    fn record_end_of_file(&self) {
        let mut report = self.report.borrow_mut();
        let was_reset = report.write_error == Some(ErrorKind::ConnectionReset);
        report.end = Some(if was_reset { StreamEnd::Reset } else { StreamEnd::Fin });
    }

    fn record_data(&self, data: &[u8]) {
        let mut report = self.report.borrow_mut();
        let offset = self.other_plan.offset + report.received;
        report.has_wrong_bytes |= data != self.shared.pattern.at(offset as u64, data.len());
        report.received += data.len();
    }
}
