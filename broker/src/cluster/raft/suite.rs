//! Runs openraft's storage test suite on the real log store, shard thread and log.
//!
//! The suite numbers entries from 0, skips indexes, and purges and applies entries that were never appended. Raft
//! itself does none of that here, and the shard asserts so. [`Adapter`] therefore shifts the indexes by one, fills gaps
//! with blank entries, and applies entries before it purges them. For the same reason the suite gets a state machine
//! in memory: the real one applies only what is in the log.

use std::fmt::Debug;
use std::io;
use std::net::UdpSocket;
use std::ops::RangeBounds;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use millpond_wal::Payload;
use millpond_wal::storage::{DirStorage, Mapping};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use openraft::{
    Entry, EntryPayload, LogId, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot,
    StorageError, StoredMembership,
};
use tempfile::TempDir;

use super::log_store::to_range;
use super::{Context, Group, LogStore, Recovered, StateMachine, Types};
use crate::bodies::Bodies;
use crate::cluster::peer::credentials::{Authority, AuthorityPem};
use crate::cluster::peer::transport::Transport;
use crate::host::clock::SystemClock;
use crate::observe::metrics::BrokerMetrics;
use crate::runner::thread::ShardThread;
use crate::shard::member::{Addresses, ClusterId, EntryId, MemberId, MemberState};
use crate::shard::{Shard, ShardOptions, create_member_log};

/// The suite sleeps for a second after each purge, which the paused clock skips.
#[tokio::test(start_paused = true)]
async fn the_log_store_passes_the_storage_suite_from_memory_and_from_disk() {
    for reads_disk in [false, true] {
        Box::pin(Suite::test_all(Builder { reads_disk })).await.unwrap();
    }
}

#[tokio::test]
async fn the_entries_that_raft_collects_for_applying_hold_no_groups() {
    let (_data, Adapter { mut store, .. }, _) =
        Builder { reads_disk: false }.build().await.unwrap();
    let other = TempDir::new().unwrap();
    let storage = DirStorage::open(other.path().join("log"), Mapping::Off).unwrap();
    let options = ShardOptions { log: log_options(), snapshot_every_bytes: u64::MAX };
    let (shard, _) = Shard::open(storage, SystemClock::new(), None, options).unwrap();
    let mut group = shard.log().new_group();
    group.push(0, 0, &[b"a record"]);
    let entry = Entry {
        log_id: LogId::new(1.into(), 1),
        payload: EntryPayload::Normal(Group::Loaded(Payload::from_group(group))),
    };
    let (done, written) = <Types as openraft::type_config::TypeConfigExt>::oneshot();
    store.append([entry], IOFlushed::signal(done)).await.unwrap();
    written.await.unwrap().unwrap();
    let applied: Vec<_> = store.entries_stream(1..2).await.try_collect().await.unwrap();
    assert!(matches!(applied[0].payload, EntryPayload::Normal(Group::InLog)));
    let sent = store.try_get_log_entries(1..2).await.unwrap();
    assert!(matches!(sent[0].payload, EntryPayload::Normal(Group::Loaded(_))));
}

impl From<u64> for MemberId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

fn log_options() -> millpond_wal::Options {
    millpond_wal::Options {
        segment_bytes: 64 << 10,
        spare_segments: 0,
        manifest_bytes: 64 << 10,
        ..Default::default()
    }
}

struct Builder {
    reads_disk: bool,
}

impl StoreBuilder<Types, Adapter, InMemory, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Adapter, InMemory), StorageError<Types>> {
        let data = TempDir::new().unwrap();
        let storage = DirStorage::open(data.path().join("log"), Mapping::Off).unwrap();
        let log = log_options();
        let state = MemberState::new(ClusterId(1), MemberId(0), Addresses::default());
        create_member_log(storage.clone(), log.clone(), &state).unwrap();
        let options = ShardOptions { log, snapshot_every_bytes: u64::MAX };
        let (shard, _) = Shard::open(storage, SystemClock::new(), None, options).unwrap();
        let recovered = Recovered::of(&shard).unwrap().unwrap();
        let cache = Bodies::new(shard.log().reader(), 0, 1).cache();
        let thread = ShardThread::start(shard, cache, Arc::new(BrokerMetrics::new())).unwrap();
        AuthorityPem::generate().unwrap().save_for_peers(data.path()).unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let authority = Authority::load(data.path()).unwrap();
        let transport = Transport::new(socket, &authority, state.id).unwrap();
        let context = Context::new(recovered, thread.handle, thread.replica_status, transport);
        let adapter =
            Adapter { store: LogStore(context), reads_disk: self.reads_disk, applied: None };
        Ok((data, adapter, InMemory::default()))
    }
}

/// See the module.
#[derive(Clone)]
struct Adapter {
    store: LogStore,
    /// Whether the tail is emptied after every append.
    reads_disk: bool,
    applied: Option<EntryId>,
}

fn up(id: LogIdOf<Types>) -> LogIdOf<Types> {
    LogId::new(id.leader_id, id.index + 1)
}

fn down(id: LogIdOf<Types>) -> LogIdOf<Types> {
    LogId::new(id.leader_id, id.index - 1)
}

impl Adapter {
    /// Appends blank entries of `id`'s term up to `last`, and waits until the whole log is on disk.
    async fn fill(&mut self, id: LogIdOf<Types>, last: u64) -> io::Result<()> {
        let next = self.store.0.last_entry().map_or(0, |id| id.index.0) + 1;
        let blank =
            |index| Entry { log_id: LogId::new(id.leader_id, index), payload: EntryPayload::Blank };
        let (done, written) = <Types as openraft::type_config::TypeConfigExt>::oneshot();
        let blanks: Vec<_> = (next..=last).map(blank).collect();
        self.store.append(blanks, IOFlushed::signal(done)).await?;
        written.await.map_err(io::Error::other)?
    }
}

impl RaftLogReader<Types> for Adapter {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let range = to_range(&range);
        let mut entries =
            self.store.try_get_log_entries(range.start + 1..range.end.saturating_add(1)).await?;
        entries.iter_mut().for_each(|entry| entry.log_id = down(entry.log_id));
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        self.store.read_vote().await
    }
}

impl RaftLogStorage<Types> for Adapter {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.store.get_log_state().await?;
        Ok(LogState {
            last_purged_log_id: state.last_purged_log_id.map(down),
            last_log_id: state.last_log_id.map(down),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.store.save_vote(vote).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        let mut entries: Vec<_> = entries.into_iter().collect();
        entries.iter_mut().for_each(|entry| entry.log_id = up(entry.log_id));
        let first = entries[0].log_id;
        self.fill(first, first.index - 1).await?;
        self.store.append(entries, flushed).await?;
        if self.reads_disk {
            self.fill(first, 0).await?;
            self.store.0.tail.lock().forget_entries();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.store.truncate_after(last.map(up)).await
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        let upto = up(upto);
        self.fill(upto, upto.index).await?;
        let entries = self
            .store
            .try_get_log_entries(self.applied.map_or(0, |id| id.index.0) + 1..=upto.index)
            .await?;
        let entries =
            futures_util::stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
        let mut machine = StateMachine::new(self.store.0.clone());
        machine.applied = self.applied;
        machine.apply(entries).await?;
        self.applied = machine.applied;
        self.store.purge(upto).await
    }
}

/// A state machine whose only state is the last applied entry and the membership.
#[derive(Clone, Default)]
struct InMemory {
    state: SnapshotMetaOf<Types>,
    snapshot: Arc<parking_lot::Mutex<Option<SnapshotMetaOf<Types>>>>,
}

impl RaftStateMachine<Types> for InMemory {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, openraft::type_config::alias::StoredMembershipOf<Types>)>
    {
        Ok((self.state.last_log_id, self.state.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, _)) = entries.try_next().await? {
            self.state.last_log_id = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.state.last_membership = StoredMembership::new(Some(entry.log_id), membership);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        self.state = meta.clone();
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(self.snapshot.lock().clone().map(|meta| Snapshot { meta, snapshot: () }))
    }
}

impl RaftSnapshotBuilder<Types> for InMemory {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        let meta = self.snapshot.lock().insert(self.state.clone()).clone();
        Ok(Snapshot { meta, snapshot: () })
    }
}
