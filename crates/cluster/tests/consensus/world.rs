//! Members on one virtual clock, each with its own executor. Their messages are sent as bytes,
//! through memory.

use kube_vip_cluster::consensus::RequestError;
use kube_vip_cluster::consensus::{
    ClusterCommand, ConfiguredNodes, Consensus, ConsensusRequest, ConsensusResponse,
    ConsensusSettings, ConsensusTransport,
};
use kube_vip_common::encoding;
use kube_vip_holds::{NodeId, RunId};
use kube_vip_sys::clock::Instant;
use kube_vip_sys::runtime::{self, BlockingJob, LocalFuture, RuntimeEnv, enter_env};
use kube_vip_sys::state_writer::StateWriter;
use smol::LocalExecutor;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Time for a message from one member to another.
const LATENCY: Duration = Duration::from_micros(200);
/// A voter that has been silent for this long is replaced.
pub const LOST_VOTER_TIMEOUT: Duration = Duration::from_secs(40);
/// Time for a disk job.
const DISK_LATENCY: Duration = Duration::from_millis(2);

/// A directory that is deleted after the test. In memory if possible, because the virtual clock
/// doesn't wait for a disk.
pub struct Temp(pub PathBuf);

impl Temp {
    pub fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let (number, instant) =
            (COUNT.fetch_add(1, Ordering::Relaxed), kube_vip_sys::clock::now().as_nanos());
        let memory = Some(PathBuf::from("/dev/shm")).filter(|memory| memory.is_dir());
        let path = memory
            .unwrap_or_else(std::env::temp_dir)
            .join(format!("kube-vip-agree-{}-{number}-{instant}", std::process::id()));
        std::fs::create_dir(&path).expect("the directory for temporary files can be written");
        Self(path)
    }
}

impl Drop for Temp {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Converts e.g. `"abc"` to the ids of the members a, b and c.
pub fn ids(names: &str) -> Vec<NodeId> {
    names.chars().map(|name| id(&name.to_string())).collect()
}

pub const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 0, 12));

pub fn hand_over(address: IpAddr, to: &str) -> ClusterCommand {
    ClusterCommand::Handover { vip: address, to: RunId([7, 7]), node: id(to), ordered_by: id("a") }
}

#[derive(Default)]
struct Clock {
    now: Cell<u64>,
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
    count: Cell<u64>,
}

struct Sleep {
    clock: Rc<Clock>,
    deadline: u64,
    key: Option<(u64, u64)>,
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.clock.now.get() >= self.deadline {
            return Poll::Ready(());
        }
        let key = *self.key.get_or_insert((0, 0));
        let key = if key == (0, 0) {
            (self.deadline, self.clock.count.replace(self.clock.count.get() + 1))
        } else {
            key
        };
        self.key = Some(key);
        self.clock.timers.borrow_mut().insert(key, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        let waker = self.key.and_then(|key| self.clock.timers.borrow_mut().remove(&key));
        drop(waker);
    }
}

/// One run of a member's daemon.
struct Run {
    clock: Rc<Clock>,
    executor: LocalExecutor<'static>,
    random: RefCell<fastrand::Rng>,
    date: Duration,
}

impl RuntimeEnv for Run {
    fn now(&self) -> Instant {
        Instant::from_nanos(self.clock.now.get())
    }
    fn sleep_between(&self, _: Instant, deadline: Instant) -> LocalFuture<()> {
        Box::pin(Sleep { clock: self.clock.clone(), deadline: deadline.as_nanos(), key: None })
    }
    fn spawn(&self, task: LocalFuture<()>) {
        self.executor.spawn(task).detach();
    }
    fn random_u64(&self) -> u64 {
        self.random.borrow_mut().u64(..)
    }
    fn wall_time(&self) -> Duration {
        self.date
    }
    fn run_blocking(&self, job: BlockingJob) -> LocalFuture<()> {
        job();
        self.sleep_between(self.now(), self.now() + DISK_LATENCY)
    }
}

/// Connects the members.
type RunningMember = (Rc<Consensus>, Rc<Run>);

#[derive(Default)]
struct Net {
    members: RefCell<BTreeMap<NodeId, RunningMember>>,
    cut: RefCell<BTreeSet<NodeId>>,
    /// Some running node refuses these.
    refused: RefCell<BTreeSet<NodeId>>,
    frames: Cell<u64>,
    /// The most recent requests.
    seen: RefCell<VecDeque<(NodeId, NodeId, Vec<u8>)>>,
    /// Modifies the replies of one member.
    forged: RefCell<Option<(NodeId, Forge)>>,
}

/// Changes a reply on its way.
pub type Forge = fn(ConsensusResponse) -> ConsensusResponse;

impl Net {
    fn note(&self, from: &NodeId, to: &NodeId, request: &[u8]) {
        let mut seen = self.seen.borrow_mut();
        // Ignore heartbeats, which are most of the requests.
        let is_heartbeat = String::from_utf8_lossy(request).contains(r#""entries":[]"#);
        if !is_heartbeat || seen.len() < 8 {
            seen.push_front((from.clone(), to.clone(), request.to_vec()));
            seen.truncate(32);
        }
    }
}

struct Link {
    net: Rc<Net>,
    me: NodeId,
}

impl ConsensusTransport for Link {
    fn send_request(
        &self,
        to: &NodeId,
        request: ConsensusRequest,
        limit: Duration,
    ) -> LocalFuture<Result<ConsensusResponse, RequestError>> {
        let (net, me, to) = (self.net.clone(), self.me.clone(), to.clone());
        let request = encoding::encode(&request).unwrap();
        let travel = async move {
            let far = net.members.borrow().get(&to).cloned();
            let Some((agree, run)) = far else { return Err(RequestError::NotConnected) };
            net.frames.set(net.frames.get() + 1);
            net.note(&me, &to, &request);
            runtime::sleep(LATENCY).await;
            if [&me, &to].iter().any(|id| net.cut.borrow().contains(id)) {
                runtime::sleep(Duration::from_secs(3600)).await;
            }
            let (answered, answer) = smol::channel::bounded(1);
            run.spawn(Box::pin(async move {
                let response = agree.handle_request(&me, encoding::decode(&request).unwrap()).await;
                let _ = answered.try_send(encoding::encode(&response).unwrap());
            }));
            drop(run);
            let response = answer.recv().await.map_err(|_| RequestError::ConnectionEnded)?;
            net.frames.set(net.frames.get() + 1);
            runtime::sleep(LATENCY).await;
            let response: ConsensusResponse = encoding::decode(&response).unwrap();
            let forged =
                net.forged.borrow().as_ref().filter(|(id, _)| *id == to).map(|(_, forge)| *forge);
            Ok(forged.map_or(response.clone(), |forge| forge(response)))
        };
        Box::pin(async move {
            runtime::timeout(limit, travel).await.unwrap_or(Err(RequestError::TimedOut(limit)))
        })
    }

    fn request_timeout(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn may_be_refused(&self) -> bool {
        self.net.refused.borrow().contains(&self.me)
    }
}

/// All members.
pub struct World {
    clock: Rc<Clock>,
    net: Rc<Net>,
    runs: BTreeMap<NodeId, Rc<Run>>,
    /// What each node was last told.
    pub configured: RefCell<BTreeMap<NodeId, ConfiguredNodes>>,
    /// Nodes that find each other are told their own voters, as Kubernetes would do.
    pub publishes_voters: bool,
    pub dir: Temp,
    /// Each start of a member takes the next number for its random numbers.
    pub seed: u64,
    /// What the clock of a member shows that starts now.
    pub date: Duration,
}

impl World {
    pub fn new() -> Self {
        let clock = Rc::new(Clock::default());
        clock.now.set(1 << 40);
        Self {
            clock,
            net: Rc::default(),
            runs: BTreeMap::new(),
            configured: RefCell::default(),
            publishes_voters: true,
            dir: Temp::new(),
            seed: 1,
            date: Duration::from_secs(1_800_000_000),
        }
    }

    /// Starts these members one after the other, with `members` in their configuration.
    pub fn start(&mut self, names: &str, members: &str) {
        self.start_with(names, &ids(members).into());
    }

    pub fn start_with(&mut self, names: &str, members: &ConfiguredNodes) {
        for me in ids(names) {
            self.seed += 1;
            let run = Rc::new(Run {
                clock: self.clock.clone(),
                executor: LocalExecutor::new(),
                random: fastrand::Rng::with_seed(self.seed).into(),
                date: self.date,
            });
            self.runs.insert(me.clone(), run);
            self.configured.get_mut().insert(me.clone(), members.clone());
            let spec = ConsensusSettings {
                me: me.clone(),
                members: members.clone(),
                state_writer: StateWriter::open(&self.state_dir(&me), []),
                longest_lease: Duration::from_secs(4),
                lost_voter_timeout: LOST_VOTER_TIMEOUT,
            };
            let link = Rc::new(Link { net: self.net.clone(), me: me.clone() });
            let agree = self
                .on(&me, Consensus::start(spec, link))
                .unwrap_or_else(|why| panic!("{me}: {why}"));
            self.net.members.borrow_mut().insert(me.clone(), (agree, self.runs[&me].clone()));
        }
    }

    pub fn state_dir(&self, id: &NodeId) -> PathBuf {
        self.dir.0.join(id.as_str())
    }

    /// Kills the process at whatever point it is.
    pub fn kill(&mut self, names: &str) {
        for id in ids(names) {
            let member = self.net.members.borrow_mut().remove(&id);
            let run = self.runs.remove(&id).expect("it runs");
            let _entered = enter_env(run.clone());
            drop(member);
            drop(run); // its tasks end while its runtime is still active
        }
    }

    pub fn wipe(&mut self, name: &str) {
        std::fs::remove_dir_all(self.state_dir(&id(name))).unwrap();
    }

    /// Cuts these members off from everybody.
    pub fn cut(&self, names: &str) {
        self.net.cut.replace(ids(names).into_iter().collect());
    }

    /// Lets a running node refuse these members, as it does if its file doesn't list them.
    pub fn refuse(&self, names: &str) {
        self.net.refused.replace(ids(names).into_iter().collect());
    }

    /// Changes the replies of this member.
    pub fn forge(&self, name: &str, forge: Option<Forge>) {
        self.net.forged.replace(forge.map(|forge| (id(name), forge)));
    }

    /// Returns one of the last requests, with its sender and receiver.
    pub fn frame(&self, number: usize) -> (NodeId, NodeId, Vec<u8>) {
        let seen = self.net.seen.borrow();
        seen[number % seen.len()].clone()
    }

    pub fn agree(&self, name: &str) -> Rc<Consensus> {
        self.net.members.borrow()[&id(name)].0.clone()
    }

    pub fn now(&self) -> Instant {
        Instant::from_nanos(self.clock.now.get())
    }

    pub fn frames(&self) -> u64 {
        self.net.frames.get()
    }

    /// Runs a future on this member and returns its result.
    pub fn on<T: 'static>(&mut self, id: &NodeId, future: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let place = result.clone();
        self.runs[id].spawn(Box::pin(async move { *place.borrow_mut() = Some(future.await) }));
        self.until("a task is done", |_| result.borrow().is_some());
        result.take().unwrap()
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now() + time;
        while self.step(end.as_nanos()) {}
    }

    /// Runs until `is_so` returns true, and returns how long that took.
    pub fn until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) -> Duration {
        let began = self.now();
        let end = began + Duration::from_secs(120);
        while !is_so(self) {
            assert!(
                self.step(end.as_nanos()),
                "after {:?} it is still not so that {what}",
                end - began
            );
        }
        self.now() - began
    }

    fn publish_voters(&self) {
        for (id, (consensus, _)) in &*self.net.members.borrow() {
            let mut all = self.configured.borrow_mut();
            let Some(configured) = all.get_mut(id) else { continue };
            if let Some(choice) = &mut configured.voter_choice
                && let (_, Some((index, voters))) = consensus.log_summary()
                && !voters.is_empty()
                && choice.published_index != index
            {
                choice.published_index = index;
                consensus.set_configured_members(configured.clone());
            }
        }
    }

    /// Runs everything that can be done now, or advances to the next timer. Returns false if that
    /// is after `end`.
    fn step(&mut self, end: u64) -> bool {
        let mut busy = false;
        for run in self.runs.values() {
            let _entered = enter_env(run.clone());
            while run.executor.try_tick() {
                busy = true;
            }
        }
        if self.publishes_voters {
            self.publish_voters();
        }
        if busy {
            return true;
        }
        let next =
            self.clock.timers.borrow().first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        if next > end {
            self.clock.now.set(end);
            return false;
        }
        self.clock.now.set(next.max(self.clock.now.get()));
        let due = self.clock.timers.borrow_mut().pop_first();
        if let Some((_, waker)) = due {
            waker.wake();
        }
        true
    }

    pub fn leader(&self) -> Option<String> {
        let members = self.net.members.borrow();
        let leads = members.iter().filter(|(_, (agree, _))| agree.raft_status().leading_term() > 0);
        leads
            .max_by_key(|(_, (agree, _))| agree.raft_status().leading_term())
            .map(|(id, _)| id.to_string())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let all: String = self.runs.keys().map(NodeId::as_str).collect();
        self.kill(&all);
    }
}
