//! The state directory. One file contains the vote, the Raft log and the result of the log's
//! entries.
//!
//! Every change replaces the whole file, and nothing is acknowledged before it is on the disk.
//!
//! If the file is damaged, the node starts with an empty state, as with a new disk. If writing
//! fails, Raft stops. It is started again as soon as [`RaftStore::save_all`] succeeds.

mod raft_storage;
mod saved_state;
mod state_dir;

pub use raft_storage::Raft;
pub(crate) use saved_state::RETAINED_LOG_ENTRIES;
pub use saved_state::{AppliedState, Removal, RemovalEvidence, SavedRaftState};

use super::cluster_state::entry_id;
use super::runtime::AsyncMutex;
use super::types::{ClusterCommand, ConfiguredNodes, NodeId, StoredMembership};
use super::{StorageError, WriteError};
use kube_vip_holds::Members;
use kube_vip_sys::runtime::{self, LocalFuture, Notify};
use kube_vip_sys::state_writer::StateWriter;
use log::error;
use openraft::async_runtime::Mutex as _;
use state_dir::StateDir;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::rc::Rc;

/// The state directory, open and locked until the last clone is dropped. All clones are the same
/// store.
#[derive(Clone)]
pub struct RaftStore(Rc<StoreInner>);

impl RaftStore {
    /// Opens and reads the state directory of `node`. Creates it if it doesn't exist.
    ///
    /// # Errors
    /// The directory can't be used, is in use, or belongs to another node.
    pub async fn open(writer: StateWriter, node: &NodeId) -> Result<Self, StorageError> {
        let reading = writer.run(|writer| {
            let directory = StateDir::open(writer.directory())?;
            let file = directory.read_file(STATE_FILE_NAME)?;
            Ok::<_, StorageError>((directory, file))
        });
        let (directory, file) = reading
            .await
            .map_err(|error| state_dir::explain("read", writer.directory(), error))??;

        let saved = load_state(&directory, file, node)?;
        Ok(Self(StoreInner::new(directory, writer, saved)))
    }

    /// Checks that `node` could start with the state directory at `path`. Changes nothing, but blocks.
    ///
    /// # Errors
    /// Those of [`Self::open`]. Or the node has no Raft log yet, and couldn't write one.
    pub fn check(path: &Path, node: &NodeId) -> Result<(), StorageError> {
        if path.is_dir() {
            let directory = StateDir::open(path)?;
            let saved = load_state(&directory, directory.read_file(STATE_FILE_NAME)?, node)?;
            if !saved.log.is_empty() {
                return Ok(());
            }
        }
        state_dir::try_write(path).map_err(|error| state_dir::explain("write to", path, error))
    }

    /// Writes everything to the disk, also if the directory was deleted. Required before Raft
    /// starts.
    ///
    /// # Errors
    /// The disk can't be written.
    pub async fn save_all(&self) -> Result<(), StorageError> {
        // An empty change marks the file as outdated.
        let written = self.0.change(|_| ()).await;
        written.map_err(|error| state_dir::explain("write to", self.0.writer.directory(), error))
    }

    /// Deletes everything, as if the disk were new.
    ///
    /// Only while Raft isn't running. [`RaftStore::save_all`] has to follow.
    pub fn reset(&self) {
        self.0.borrowed.take();
        self.0.change_in_background(SavedRaftState::forget);
    }

    /// Starts a Raft log with these members. The bootstrap nodes vote.
    ///
    /// Only while Raft isn't running. [`RaftStore::save_all`] has to follow.
    pub(crate) fn create_log(&self, members: &ConfiguredNodes) {
        let unix_secs = runtime::wall_time().as_secs();
        self.0.change_in_background(|saved| saved.create_log(members, unix_secs));
    }

    /// Replaces the Raft log by a snapshot of all its entries, committed or not, in which `members`
    /// are the voters. The new log counts as newer than the logs of all other nodes.
    ///
    /// Only while Raft isn't running. [`RaftStore::save_all`] has to follow.
    pub(crate) async fn continue_log(&self, members: &BTreeSet<NodeId>) {
        // A disk error is ignored here. The caller's `save_all` reports a disk that still fails.
        let _ = self.0.change_durably(|saved| saved.continue_log(members)).await;
    }

    /// Like [`Self::continue_log`], for `voters` that are no quorum.
    pub(crate) async fn go_on_with(&self, voters: &BTreeSet<NodeId>) {
        // A disk error is ignored here. The caller's `save_all` reports a disk that still fails.
        let _ = self.0.change_durably(|saved| saved.go_on_with(voters)).await;
    }

    /// See [`SavedRaftState::go_on_from_nothing`].
    ///
    /// Only while Raft isn't running. [`RaftStore::save_all`] has to follow.
    pub(crate) async fn go_on_from_nothing(&self, members: &ConfiguredNodes) {
        let unix_secs = runtime::wall_time().as_secs();
        let mut started = self.saved().clone();
        started.go_on_from_nothing(members, unix_secs);

        // A disk error is ignored here. The caller's `save_all` reports a disk that still fails.
        let _ = self.0.change_durably(|saved| saved.clone_from(&started)).await;
    }

    /// Sets [`SavedRaftState::met_log_of`] at once, and starts writing it.
    pub(crate) fn record_log_met(&self, node: NodeId) {
        self.0.change_in_background(|saved| saved.met_log_of = Some(node));
    }

    /// Sets [`SavedRaftState::removal`] at once, and starts writing it.
    pub(crate) fn set_removal(&self, removal: Option<Removal>) {
        self.0.change_in_background(|saved| saved.removal = removal);
    }

    /// Moves to another bootstrap, and deletes the Raft log. With `continues`, a complete Raft log
    /// is kept instead, with this node as its only voter.
    ///
    /// Only while Raft isn't running. [`RaftStore::save_all`] has to follow.
    pub async fn enter_bootstrap(&self, bootstrap: Option<u64>, continues: bool) {
        self.0.borrowed.take();
        let enter = |saved: &mut SavedRaftState| {
            if continues && saved.caught_up {
                saved.continue_log(&[saved.node.clone()].into());
            } else {
                saved.forget();
            }
            saved.bootstrap = bootstrap;
        };
        // After a disk error the bootstrap is unchanged, and the caller tries again.
        let _ = self.0.change_durably(enter).await;
    }

    /// Waits until everything so far is on the disk.
    pub async fn flush(&self) {
        let _ = self.0.flush().await; // the writer reports an error
    }

    /// Borrows the state in memory, which may be ahead of the disk. Don't hold it across an await.
    pub fn saved(&self) -> Ref<'_, SavedRaftState> {
        self.0.saved()
    }

    /// Returns true if this node has no Raft log.
    pub fn is_empty(&self) -> bool {
        self.saved().log.is_empty()
    }

    /// Returns true unless the disk fails or hangs.
    pub fn is_writable(&self) -> bool {
        self.0.writer.fault().is_none()
    }

    /// Returns the result of all log entries that are known to be committed.
    pub fn decisions(&self) -> AppliedState {
        let own = &self.saved().applied;
        let borrowed = self.0.borrowed.borrow();
        if borrowed.last > own.last { borrowed.clone() } else { own.clone() }
    }

    /// Keeps the `decisions` of another member in memory, if they are newer and valid.
    /// [`Self::decisions`] returns them until this node's own Raft log has got as far.
    pub(crate) fn borrow_decisions(&self, decisions: AppliedState) {
        if decisions.last > self.decisions().last && decisions.is_valid() {
            self.0.borrowed.replace(decisions);
            self.notify_change();
        }
    }

    /// Waits until the Raft log or the state has changed since the last call. Only one task may use
    /// it.
    pub async fn wait_for_change(&self) {
        self.0.changed.wait().await;
    }

    /// Ends [`RaftStore::wait_for_change`].
    pub fn notify_change(&self) {
        self.0.changed.notify();
    }

    /// Returns the newest list of members, committed or not.
    pub(crate) fn newest_membership(&self) -> Option<StoredMembership> {
        self.saved().newest_membership()
    }

    /// Returns true if the Raft log has contained all committed entries at least once.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.saved().caught_up
    }

    /// Records permanently that the Raft log has contained all committed entries.
    pub(crate) async fn mark_caught_up(&self) {
        if !self.has_caught_up() {
            // A disk error is ignored, because this function is called again at the next heartbeat.
            let _ = self.0.change_durably(|saved| saved.caught_up = true).await;
        }
    }

    /// Returns the newest list of members, by which VIPs are granted and held. It is empty until
    /// the Raft log has caught up, because an incomplete log may only have outdated lists.
    pub fn members(&self) -> Members {
        // docs/safety.md, "A node that has lost its disk grants nothing".
        if !self.has_caught_up() {
            return Members::default();
        }

        // The list in this node's own log is usually the newest. But while this node can't write to
        // its disk, it may have fetched a newer committed list from another member.
        let committed = self.decisions().members;
        let newest = match self.newest_membership() {
            Some(own) if own.log_id() > committed.log_id() => own,
            _ => committed,
        };
        let Some(id) = newest.log_id() else { return Members::default() };

        Members {
            // The first list (index 0) gets no version. Several nodes may each have written that
            // list, so the id of its entry can differ between them.
            version: (id.index > 0).then(|| entry_id(id)),
            voter_sets: newest.membership().get_joint_config().clone(),
            others: newest.membership().non_write_voter_ids().collect(),
        }
    }

    /// Checks if a command may be written.
    ///
    /// # Errors
    /// The command names a node that is no member, or would make the state too large.
    pub fn check_command(&self, command: &ClusterCommand) -> Result<(), WriteError> {
        let required_member = match command {
            ClusterCommand::Handover { node, .. }
            | ClusterCommand::SetCordon { node, is_cordoned: true } => Some(node),
            _ => None,
        };
        if let Some(node) = required_member
            && !self.is_member(node)
        {
            return Err(WriteError::NoMember(node.clone()));
        }

        // Try the command on a copy of the state. The command has no log id yet, so the id of the
        // last entry stands in: only the size of the result matters.
        let saved = self.saved();
        let Some(last) = saved.log.last() else { return Ok(()) };
        let mut state = saved.newest_state();
        state.apply_command(last, command.clone());
        if state.is_within_limits() {
            return Ok(());
        }

        match command {
            ClusterCommand::SetCordon { .. } => Err(WriteError::TooManyCordons),
            _ => Err(WriteError::NoRoom),
        }
    }

    fn is_member(&self, node: &NodeId) -> bool {
        self.newest_membership().is_some_and(|list| list.membership().get_node(node).is_some())
    }
}

/// The file in the state directory with the votes and the Raft log.
const STATE_FILE_NAME: &str = "agreed";

/// Returns `None` if the file is damaged.
fn decode_state(directory: &StateDir, file: &[u8]) -> Option<SavedRaftState> {
    match SavedRaftState::decode(file) {
        Ok(saved) => Some(saved),
        Err(problem) => {
            error!(
                "can't use {}: {problem}. Discarding it and copying the other nodes' log",
                directory.file_path(STATE_FILE_NAME).display()
            );
            None
        }
    }
}

/// Returns the state of `node`, which is empty if the `file` is missing or damaged.
fn load_state(
    directory: &StateDir,
    file: Option<Vec<u8>>,
    node: &NodeId,
) -> Result<SavedRaftState, StorageError> {
    let saved = file.and_then(|file| decode_state(directory, &file));
    let saved = saved.unwrap_or_else(|| SavedRaftState::new(node.clone()));
    if saved.node != *node {
        return Err(StorageError::WrongOwner {
            path: directory.file_path(""),
            owner: saved.node,
            node: node.clone(),
        });
    }
    Ok(saved)
}

/// The state that all clones of a [`RaftStore`] share.
struct StoreInner {
    _locked_directory: StateDir,
    writer: StateWriter,
    saved: RefCell<SavedRaftState>,
    /// See [`RaftStore::borrow_decisions`].
    borrowed: RefCell<AppliedState>,
    /// Notified when something has changed.
    changed: Notify,
    /// Number of changes so far.
    change_count: Cell<u64>,
    /// Number of changes that are on the disk. Locked while the file is written.
    written_count: AsyncMutex<u64>,
}

impl StoreInner {
    fn new(directory: StateDir, writer: StateWriter, saved: SavedRaftState) -> Rc<Self> {
        Rc::new(Self {
            _locked_directory: directory,
            writer,
            saved: RefCell::new(saved),
            borrowed: RefCell::default(),
            changed: Notify::default(),
            change_count: Cell::new(0),
            written_count: AsyncMutex::new(0),
        })
    }

    fn saved(&self) -> Ref<'_, SavedRaftState> {
        self.saved.borrow()
    }

    /// Changes the state in memory immediately and starts writing it.
    ///
    /// The returned future ends when the change is on the disk. It is written even if the future is
    /// dropped.
    fn change(
        self: &Rc<Self>,
        change: impl FnOnce(&mut SavedRaftState),
    ) -> LocalFuture<io::Result<()>> {
        change(&mut self.saved.borrow_mut());

        self.change_count.set(self.change_count.get() + 1);
        self.changed.notify();
        self.flush()
    }

    /// Changes the state in memory immediately, and doesn't wait for the disk.
    fn change_in_background(self: &Rc<Self>, change: impl FnOnce(&mut SavedRaftState)) {
        drop(self.change(change));
    }

    /// Starts writing all changes so far. They are written even if the returned future is dropped.
    fn flush(self: &Rc<Self>) -> LocalFuture<io::Result<()>> {
        let task = runtime::spawn(self.clone().write_changes(self.change_count.get()));
        Box::pin(async move { task.await.map_err(io::Error::other)? })
    }

    /// Writes the file, unless an earlier write has included the first `wanted_count` changes.
    async fn write_changes(self: Rc<Self>, wanted_count: u64) -> io::Result<()> {
        let mut written_count = self.written_count.lock().await;
        if *written_count >= wanted_count {
            return Ok(());
        }

        let included_count = self.change_count.get();
        debug_assert!(included_count >= wanted_count, "the number of changes only grows");
        let file = self.saved().encode();
        self.writer.write(STATE_FILE_NAME, file).await?;
        *written_count = included_count;
        Ok(())
    }

    /// Changes the state on the disk first, then in memory.
    ///
    /// Use this for changes that affect which members this node accepts. The node must not act on
    /// such a change while a power failure could still undo it.
    async fn change_durably(&self, change: impl Fn(&mut SavedRaftState)) -> io::Result<()> {
        let _guard = self.written_count.lock().await;
        let mut copy = self.saved().clone();
        change(&mut copy);
        self.writer.write(STATE_FILE_NAME, copy.encode()).await?;

        // Apply the change a second time, now to the state in memory. Storing `copy` instead would
        // undo what other tasks have changed during the write.
        change(&mut self.saved.borrow_mut());

        self.changed.notify();
        Ok(())
    }
}
