//! Backs up whichever member leads, and restores every backup.

use std::cell::RefCell;
use std::convert::Infallible;

use futures_util::future::join_all;
use millpond_protocol::WireError;
use millpond_protocol::call::{BackupBytes, BackupPlan, BeginBackup, ReadBackup};
use millpond_wal::sim::SimStorage;
use millpond_wal::storage::DirStorage;
use millpond_wal::{Capture, Log, LogIndex, Options, verify};
use tempfile::TempDir;
use tokio::sync::oneshot;

use super::disk::with_clock_held;
use super::world::{EVENTUALLY, World, until};
use super::{MS, SECOND};
use crate::backup::{Location, Moment, Repository, Source, Trust, Uploader, Verifier};
use crate::runner::thread::{ControlMessage, ShardHandle};
use crate::service::backup::plan_of;
use crate::shard::member::EntryId;

/// The backups of one cluster.
pub struct Backups {
    repository: Repository,
    /// The entries that had been acknowledged when each backup began.
    expected: Vec<Vec<EntryId>>,
    _directory: TempDir,
}

/// The log of one member.
struct MemberLog {
    shard: ShardHandle<DirStorage>,
    capture: RefCell<Option<Capture<DirStorage>>>,
}

impl Backups {
    pub fn new() -> Self {
        let directory = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap();
        let repository = Repository::create(&Location::Directory(directory.path().to_owned()));
        Self { repository: repository.unwrap(), expected: Vec::new(), _directory: directory }
    }

    /// Backs up a host that has just committed an entry.
    pub async fn create(&mut self, world: &World, host: usize, acknowledged: &[EntryId]) {
        let source = MemberLog { shard: world.shard(host), capture: RefCell::default() };
        let uploader = Uploader::new(&self.repository, source);
        let creating = Box::pin(uploader.create(Trust::PreviousBackup, &|_, _| ()));
        with_clock_held(creating).await.unwrap();
        self.expected.push(acknowledged.to_vec());
        let mut verifier = Verifier::new(&self.repository);
        with_clock_held(Box::pin(verifier.verify_newest(&|_, _| ()))).await.unwrap();
        assert_eq!(verifier.failure(), None);
    }

    /// Fails the test unless every backup restores intact, with what had been acknowledged before it.
    pub async fn restore_each(&self) {
        let numbers = self.repository.numbers().await.unwrap();
        assert_eq!(numbers.len(), self.expected.len());
        for (number, expected) in numbers.into_iter().zip(&self.expected) {
            let selected = self.repository.select(Moment::Backup(number)).await.unwrap();
            let storage = SimStorage::new(number);
            Box::pin(self.repository.download(&selected, &storage, &|_, _| ())).await.unwrap();
            assert_eq!(verify(&storage).unwrap().findings, [], "backup {number}");
            let options = Options { segment_bytes: 1 << 20, ..Options::default() };
            let mut log = Log::open(storage, options).unwrap().log;
            log.replay(|_, _| Ok::<(), Infallible>(())).unwrap();
            for entry in expected {
                let term = log.reader().entry(entry.index).map(|(term, _)| term);
                assert_eq!(term.ok(), Some(entry.term), "backup {number} lacks {entry:?}");
            }
        }
    }
}

impl Source for MemberLog {
    async fn begin(&self, call: BeginBackup) -> Result<BackupPlan, WireError> {
        let (reply, response) = oneshot::channel();
        self.shard.control(ControlMessage::Capture(reply)).await.unwrap();
        let (job, time) = response.await.unwrap();
        let capture = job.unwrap().run().unwrap();
        let plan = plan_of(&capture, LogIndex(call.previous_index), time);
        self.capture.replace(Some(capture));
        Ok(plan)
    }

    async fn read(&self, call: ReadBackup) -> Result<BackupBytes, WireError> {
        let range = call.start..call.start + u64::from(call.bytes);
        let read = self.capture.borrow().as_ref().unwrap().read(call.part as usize, range).unwrap();
        assert_eq!(read.corrupt, None);
        Ok(BackupBytes { bytes: read.bytes, warning: None })
    }

    async fn end(&self, _: u64) {}
}

#[tokio::test(start_paused = true)]
async fn members_that_have_batched_their_writes_differently_do_not_mix_their_backups() {
    let world = World::of(3).await;
    let mut backups = Backups::new();
    let mut acknowledged = Vec::new();
    world.disk(2).set_write_time(50 * MS);
    for host in [0, 1, 2, 1] {
        let leader = world.leader_among(&[0, 1, 2]).await;
        if leader != host {
            world.node(leader).successor.send_replace(Some(world.node(host).context.id));
            until(EVENTUALLY, "it leads", || world.is_serving(host)).await;
        }
        for _ in 0..5 {
            let commits = join_all((0..3).map(|_| world.try_commit(host, 20 * SECOND))).await;
            acknowledged.extend(commits.into_iter().map(Option::unwrap));
        }
        backups.create(&world, host, &acknowledged).await;
        world.commit_on_all(&[0, 1, 2]).await;
    }
    backups.restore_each().await;
}
