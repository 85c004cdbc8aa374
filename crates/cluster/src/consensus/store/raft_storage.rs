//! Implements openraft's log storage and state machine for the store. Reads come from memory.

use super::{RaftStore, SavedRaftState};
use crate::consensus::cluster_state::ClusterState;
use crate::consensus::types::{
    LogEntry, LogId, RaftSnapshot, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
use kube_vip_sys::runtime;
use openraft::EntryPayload;
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use smol::stream::{Stream, StreamExt};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

/// A handle to openraft, running on a [`RaftStore`].
pub type Raft = openraft::Raft<TypeConfig, RaftStore>;

impl RaftStore {
    /// Changes the state and waits until that is on the disk.
    async fn save_change(&self, change: impl FnOnce(&mut SavedRaftState)) -> io::Result<()> {
        self.0.change(change).await
    }
}

impl RaftLogReader<TypeConfig> for RaftStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let entries = self.0.saved().log.range(range);
        // Wait for the disk before returning a list of members. openraft sends entries to other
        // nodes while this node is still writing them, and a leader that crashes must not forget a
        // list that the others already have.
        if entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_))) {
            self.0.flush().await?;
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.saved().vote.clone())
    }
}

impl RaftLogStorage<TypeConfig> for RaftStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let log = &self.0.saved().log;
        Ok(LogState {
            last_purged_log_id: log.last_purged().cloned(),
            last_log_id: log.last().cloned(),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.save_change(|saved| saved.vote = Some(vote.clone())).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry>,
    {
        let written = self.0.change(|saved| saved.log.append(entries));
        runtime::spawn(async move { flushed.io_completed(written.await) });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.save_change(|saved| saved.log.truncate_after(last.map(|last| last.index))).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.save_change(|saved| saved.log.purge(upto)).await
    }
}

/// The snapshot at the time when this was created. The store always keeps the applied state, so
/// there is nothing to build.
pub struct SnapshotBuilder(RaftSnapshot);

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = ClusterState;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        Ok(self.0.clone())
    }
}

impl RaftStateMachine<TypeConfig> for RaftStore {
    type SnapshotData = ClusterState;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = &self.0.saved().applied;
        Ok((applied.last.clone(), applied.members.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            // Don't wait for the disk. If a crash loses the result, the saved Raft log still has
            // the entry, which is then applied again.
            self.0.change_in_background(|saved| saved.applied.apply_entry(entry));
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder(self.0.saved().applied.snapshot())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: ClusterState,
    ) -> io::Result<()> {
        self.save_change(|saved| {
            saved.applied = RaftSnapshot { meta: meta.clone(), snapshot }.into()
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        let applied = &self.0.saved().applied;
        Ok(applied.last.is_some().then(|| applied.snapshot()))
    }
}
