//! The state directory: openraft's own test suite, crashes, damaged files, and disks that fail.

use crate::consensus::world::{ADDRESS, Temp, World, hand_over, id, ids};
use kube_vip_cluster::consensus::runtime::SmolRuntime;
use kube_vip_cluster::consensus::store::{RaftStore, SavedRaftState};
use kube_vip_cluster::consensus::types::{LeaderId, LogEntry, LogId, TypeConfig, Vote};
use kube_vip_sys::state_writer::StateWriter;
use openraft::async_runtime::AsyncRuntime;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, StorageError};
use std::path::Path;
use std::time::Duration;

fn vote(term: u64, name: &str) -> Vote {
    Vote { leader_id: LeaderId { term, node_id: id(name) }, committed: false }
}

fn blank(term: u64, index: u64) -> LogEntry {
    LogEntry {
        log_id: LogId { leader_id: LeaderId { term, node_id: id("a") }, index },
        payload: EntryPayload::Blank,
    }
}

async fn open_as(
    path: &Path,
    name: &str,
) -> Result<RaftStore, kube_vip_cluster::consensus::StorageError> {
    RaftStore::open(StateWriter::open(path, []), &id(name)).await
}

async fn open(path: &Path) -> RaftStore {
    let store = open_as(path, "a").await.unwrap_or_else(|problem| panic!("{problem}"));
    store.save_all().await.unwrap_or_else(|problem| panic!("{problem}"));
    store
}

async fn refusal(path: &Path, name: &str) -> String {
    open_as(path, name).await.err().expect("it is refused").to_string()
}

async fn append(store: &RaftStore, entries: impl IntoIterator<Item = LogEntry>) {
    store.clone().append(entries, IOFlushed::noop()).await.unwrap();
    store.flush().await;
}

/// Returns the node's vote, and the positions of its log entries.
async fn saved(store: &RaftStore) -> (Option<Vote>, Vec<u64>) {
    let mut log = store.clone();
    let entries = log.try_get_log_entries(..).await.unwrap();
    (log.read_vote().await.unwrap(), entries.iter().map(|entry| entry.log_id.index).collect())
}

struct Builder;

impl StoreBuilder<TypeConfig, RaftStore, RaftStore, Temp> for Builder {
    async fn build(&self) -> Result<(Temp, RaftStore, RaftStore), StorageError<TypeConfig>> {
        let temp = Temp::new();
        let store = open(&temp.0).await;
        Ok((temp, store.clone(), store))
    }
}

#[test]
fn passes_the_storage_suite_of_openraft() {
    SmolRuntime::run(Suite::<TypeConfig, _, _, _, _>::test_all(Builder)).unwrap();
}

#[test]
fn a_new_directory_is_private_and_remembers() {
    let temp = Temp::new();
    let path = temp.0.join("deep/state");
    let before = SmolRuntime::run(async {
        let store = open(&path).await;
        assert!(store.is_empty() && store.is_writable());
        store.clone().save_vote(&vote(1, "b")).await.unwrap();
        append(&store, (0..3).map(|index| blank(1, index))).await;
        saved(&store).await
    });
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&path).unwrap());
    assert_eq!((mode & 0o777, &before.1), (0o700, &vec![0, 1, 2]));
    assert_eq!(SmolRuntime::run(async { saved(&open(&path).await).await }), before);
}

#[test]
fn an_unusable_directory_is_refused_with_a_solution() {
    let temp = Temp::new();
    let state = temp.0.join("state");
    SmolRuntime::run(async {
        let store = open(&state).await;
        let text = refusal(&state, "a").await;
        assert!(text.contains("in use by another process"), "{text}");
        drop(store);
        let text = refusal(&state, "b").await;
        assert!(text.contains("belongs to node a, but this is node b"), "{text}");
    });
    let file = temp.0.join("file");
    std::fs::write(&file, "").unwrap();
    for path in [&file, &file.join("state")] {
        let text = SmolRuntime::run(refusal(path, "a"));
        assert!(
            text.contains("a file has the same name") && text.contains(path.to_str().unwrap()),
            "{text}"
        );
    }
}

#[test]
fn a_damaged_file_is_discarded() {
    let temp = Temp::new();
    let (state, file) = (temp.0.join("state"), temp.0.join("state/agreed"));
    let rotten = |file: &[u8]| [&[file[0] ^ 4], &file[1..]].concat();
    type Change<'a> = &'a dyn Fn(&[u8]) -> Vec<u8>;
    let damages: [(&str, Option<Change>, bool); 4] = [
        ("whole", Some(&|file| file.to_vec()), true),
        ("missing", None, false),
        ("empty", Some(&|_| vec![]), false),
        ("rotten", Some(&rotten), false),
    ];
    for (what, damage, same) in damages {
        let before = SmolRuntime::run(async {
            let store = open(&state).await;
            store.clone().save_vote(&vote(3, "a")).await.unwrap();
            append(&store, (0..3).map(|index| blank(3, index))).await;
            saved(&store).await
        });
        match damage {
            Some(damage) => std::fs::write(&file, damage(&std::fs::read(&file).unwrap())).unwrap(),
            None => std::fs::remove_file(&file).unwrap(),
        }
        let after = SmolRuntime::run(async { saved(&open(&state).await).await });
        if same {
            assert_eq!(after, before, "{what}");
        } else {
            assert_eq!(after, (None, Vec::new()), "{what}");
        }
        std::fs::remove_dir_all(&state).unwrap();
    }
}

#[test]
fn acknowledged_data_is_in_the_file_even_if_nobody_waited() {
    let temp = Temp::new();
    let in_file =
        || SavedRaftState::decode(&std::fs::read(temp.0.join("agreed")).unwrap()).unwrap();
    SmolRuntime::run(async {
        let store = open(&temp.0).await;
        let (mut log, mut again) = (store.clone(), store.clone());
        log.save_vote(&vote(5, "a")).await.unwrap();
        assert_eq!(in_file().vote, Some(vote(5, "a")));
        log.append([blank(5, 0)], IOFlushed::noop()).await.unwrap();
        drop(smol::future::poll_once(again.append([blank(5, 1)], IOFlushed::noop())).await);
        log.save_vote(&vote(6, "a")).await.unwrap();
        assert_eq!((in_file().vote, in_file().log.entries().len()), (Some(vote(6, "a")), 2));
    });
}

/// With a file size limit of 0, every write fails with EFBIG. Blocks the signal that would end the
/// process.
fn limit_files(size: &str) {
    let mut signal = nix::sys::signal::SigSet::empty();
    signal.add(nix::sys::signal::Signal::SIGXFSZ);
    signal.thread_block().unwrap();
    lab::sh(&format!("prlimit --pid {} --fsize={size}:unlimited", std::process::id()));
}

#[test]
#[needs(Namespaces)]
fn a_node_with_a_failing_disk_does_not_vote_until_it_works() {
    let mut world = World::new();
    world.start("abc", "abc");
    let (leader, _) = world.until_leader();
    let order = |to| hand_over(ADDRESS, to);
    world.write(&leader, order("a")).unwrap();
    limit_files("0");
    assert!(world.write(&leader, order("b")).is_err());
    world.until("nobody can write", |w| {
        ids("abc").iter().any(|id| !w.agree(id.as_str()).raft_status().is_disk_ok)
    });
    assert_eq!(world.handed_to(&leader).as_deref(), Some("a"), "what was agreed on stays known");
    limit_files("unlimited");
    world.until("all can write again", |w| {
        ids("abc").iter().all(|id| w.agree(id.as_str()).raft_status().is_disk_ok)
    });
    world.until("somebody leads", |w| w.leader().is_some());
    let (leader, _) = world.until_leader();
    world.run(Duration::from_secs(10));
    world.write(&leader, order("c")).unwrap();
}

#[test]
#[needs(Namespaces)]
fn full_and_read_only_file_systems_are_reported_at_start_and_tolerated_later() {
    let mut world = World::new();
    let mount = world.dir.0.display().to_string();
    let state = world.state_dir(&id("a"));
    lab::sh(&format!(
        "mount -t tmpfs -o size=64k none {mount}; cat /dev/zero > {mount}/fill || true"
    ));
    let refusal = || {
        SmolRuntime::run(async {
            let begun = match open_as(&state, "a").await {
                Ok(store) => store.save_all().await,
                Err(problem) => Err(problem),
            };
            begun.expect_err("it is refused").to_string()
        })
    };
    assert!(refusal().contains("free some space"));
    lab::sh(&format!("rm -r {mount}/*; mount --options-mode ignore -o remount,ro {mount}"));
    assert!(refusal().contains("remount"));
    lab::sh(&format!("mount --options-mode ignore -o remount,rw {mount}"));
    world.start("a", "a");
    world.until("it has written its list", |w| w.members("a") == "a");
    world.kill("a");
    // A memory card that has become read-only: the node starts and knows what was agreed.
    lab::sh(&format!("mount --options-mode ignore -o remount,ro {mount}"));
    world.start("a", "a");
    assert_eq!(world.members("a"), "a");
    world.until("the disk refused", |w| !w.agree("a").raft_status().is_disk_ok);
    lab::sh(&format!("mount --options-mode ignore -o remount,rw {mount}"));
    world.until_leader();
    world.kill("a");
    lab::sh(&format!("umount -l {mount}"));
}
