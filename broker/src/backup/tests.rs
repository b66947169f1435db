//! Writers and pruners that meet in one directory, and the stored format.

use std::cell::{Cell, RefCell};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use millpond_protocol::call::{BackupBytes, BackupPart, BackupPlan, BeginBackup, ReadBackup};
use millpond_protocol::{Timestamp, WireError};
use tempfile::TempDir;

use super::*;
use crate::service::backup::ALLOWS_COMPRESSION;

/// A log whose parts have ten bytes each.
#[derive(Default)]
struct Fake<'a> {
    keys: Vec<&'static str>,
    index: u64,
    losses: Vec<String>,
    /// The identity of all its entries.
    identity: Option<u32>,
    /// Runs while the last part is being read.
    meanwhile: RefCell<Option<LocalBoxFuture<'a, ()>>>,
    reads: Cell<u32>,
}

impl Source for &Fake<'_> {
    async fn begin(&self, _: BeginBackup) -> Result<BackupPlan, WireError> {
        let part = |key: &&str| BackupPart {
            file: format!("file-{key}"),
            key: (*key).to_owned(),
            start: 0,
            end: 10,
        };
        Ok(BackupPlan {
            store_id: Bytes::from_static(&[7]),
            index: self.index,
            time: Timestamp(self.index * 100),
            description: "manifest".into(),
            parts: self.keys.iter().map(part).collect(),
            identity: self.identity,
            previous_identity: self.identity,
            losses: self.losses.clone(),
            ..BackupPlan::default()
        })
    }

    async fn read(&self, call: ReadBackup) -> Result<BackupBytes, WireError> {
        self.reads.set(self.reads.get() + 1);
        if call.part as usize + 1 == self.keys.len()
            && let Some(meanwhile) = self.meanwhile.take()
        {
            meanwhile.await;
        }
        Ok(BackupBytes { bytes: "0123456789".into(), warning: None })
    }

    async fn end(&self, _: u64) {}
}

fn fake<'a>(index: u64, keys: &[&'static str]) -> Fake<'a> {
    Fake { keys: keys.to_vec(), index, ..Fake::default() }
}

fn repository() -> (TempDir, Repository) {
    let directory = TempDir::new().unwrap();
    let repository = Repository::create(&Location::Directory(directory.path().to_owned()));
    (directory, repository.unwrap())
}

async fn create(repository: &Repository, source: &Fake<'_>) -> Result<u64, BackupError> {
    let uploader = Uploader::new(repository, source);
    let created = uploader.create(Trust::Listing, &|_, _| ()).await?;
    Ok(created.backup.number)
}

async fn prune(repository: &Repository, keep: Keep) -> Result<Pruned, BackupError> {
    let (_, kept) = repository.plan_prune(keep).await?;
    let verified = Verifier::new(repository).newest_verified(&|_, _| ()).await?;
    repository.prune(&kept, verified, &|_, _| ()).await
}

async fn problems(repository: &Repository) -> Vec<String> {
    repository.verify(None, &|_, _| ()).await.unwrap().problems
}

#[tokio::test]
async fn pruning_spares_the_pieces_that_a_running_backup_reuses_or_has_uploaded() {
    let (_directory, repository) = repository();
    create(&repository, &fake(1, &["reused", "old"])).await.unwrap();
    create(&repository, &fake(2, &["kept"])).await.unwrap();
    let source = fake(3, &["reused", "uploaded", "last"]);
    source.meanwhile.replace(Some(Box::pin(async {
        let pruned = prune(&repository, Keep::Newest(1)).await.unwrap();
        assert_eq!((pruned.removed_backups, pruned.removed_objects), (1, 1));
    })));
    assert_eq!(create(&repository, &source).await.unwrap(), 3);
    assert_eq!(source.reads.get(), 2);
    assert_eq!(repository.numbers().await.unwrap(), [2, 3]);
    assert_eq!(problems(&repository).await, [""; 0]);
}

#[tokio::test]
async fn a_writer_waits_for_a_pruner_of_an_older_release_until_its_marker_has_expired() {
    let (directory, repository) = repository();
    let marker = "pruning/0123456789abcdef";
    repository.write(marker, &()).await.unwrap();
    let refused = create(&repository, &fake(1, &["a"])).await;
    assert!(matches!(refused, Err(BackupError::Pruning { .. })));
    let file = std::fs::File::open(directory.path().join(marker)).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(660)).unwrap();
    assert_eq!(create(&repository, &fake(1, &["a"])).await.unwrap(), 1);
}

#[tokio::test]
async fn a_killed_pruner_holds_up_only_a_writer_that_needs_a_marked_key() {
    let (_directory, repository) = repository();
    let marker = "pruning/0123456789abcdef";
    repository.write(marker, &["old"]).await.unwrap();
    assert_eq!(create(&repository, &fake(1, &["a"])).await.unwrap(), 1);
    let refused = create(&repository, &fake(2, &["a", "old"])).await;
    assert!(matches!(refused, Err(BackupError::Pruning { .. })));
}

#[tokio::test]
async fn a_jump_of_the_time_costs_at_most_a_quarter_of_the_kept_period() {
    let (_directory, repository) = repository();
    let oldest_kept = async |period_us| {
        let keep = Keep::Period(Duration::from_micros(period_us));
        repository.plan_prune(keep).await.unwrap().1[0]
    };
    // Backup N has the time 100 N.
    for index in 1..=12 {
        create(&repository, &fake(index, &["a"])).await.unwrap();
    }
    assert_eq!(oldest_kept(800).await, 4);
    assert_eq!(oldest_kept(750).await, 4);
    assert_eq!(oldest_kept(5_000).await, 1);
    create(&repository, &fake(1_000_000, &["a"])).await.unwrap();
    assert_eq!(oldest_kept(800).await, 6);
}

#[tokio::test]
async fn a_writer_that_is_overtaken_by_a_backup_of_the_same_log_returns_that_backup() {
    let (_directory, repository) = repository();
    let source = fake(1, &["a"]);
    source.meanwhile.replace(Some(Box::pin(async {
        create(&repository, &fake(1, &["b"])).await.unwrap();
    })));
    assert_eq!(create(&repository, &source).await.unwrap(), 1);
    assert_eq!(repository.numbers().await.unwrap(), [1]);

    // One that has less than this writer has captured does not count.
    let source = fake(3, &["c"]);
    source.meanwhile.replace(Some(Box::pin(async {
        create(&repository, &fake(2, &["d"])).await.unwrap();
    })));
    assert_eq!(create(&repository, &source).await.unwrap(), 3);
    assert_eq!(problems(&repository).await, [""; 0]);
}

#[tokio::test]
async fn pruning_stops_at_an_unreadable_backup() {
    let (directory, repository) = repository();
    for (index, key) in (1..).zip(["a", "b", "c", "d"]) {
        create(&repository, &fake(index, &[key])).await.unwrap();
    }
    let third = directory.path().join("backups/000000000003");
    std::fs::write(&third, "garbage").unwrap();
    assert!(prune(&repository, Keep::Newest(2)).await.unwrap_err().is_corruption());
    assert!(directory.path().join("data/a").exists());

    std::fs::remove_file(third).unwrap();
    assert!(problems(&repository).await[0].ends_with("000000000003 is missing"));
    let between = repository.select(Moment::At(Timestamp(350))).await;
    assert!(matches!(between, Err(BackupError::Missing { .. })));
}

#[tokio::test]
async fn a_new_loss_holds_the_backups_until_it_is_accepted() {
    let (_directory, repository) = repository();
    let create_with = async |index, losses: &[&str]| {
        let losses = losses.iter().map(ToString::to_string).collect();
        create(&repository, &Fake { losses, ..fake(index, &["a"]) }).await.unwrap();
        repository.hold().await.unwrap().map(|hold| hold.backup)
    };
    // No backup here can have what was lost before the first one.
    assert_eq!(create_with(1, &["1..=1"]).await, None);
    assert_eq!(create_with(2, &["1..=1"]).await, None);
    assert_eq!(create_with(3, &["1..=1", "2..=2"]).await, Some(2));
    assert_eq!(create_with(4, &["3..=3"]).await, Some(2));
    let refused = prune(&repository, Keep::Newest(1)).await;
    assert!(matches!(refused, Err(BackupError::Held(_))));
    assert_eq!(repository.numbers().await.unwrap(), [1, 2, 3, 4]);

    let pruned = repository.prune_accepting_loss(&[4], None, &|_, _| ()).await.unwrap();
    assert_eq!(pruned.removed_backups, 3);
    // Another member leads, and then the one that remembers the losses again.
    assert_eq!(create_with(5, &[]).await, None);
    assert_eq!(create_with(6, &["2..=2", "3..=3"]).await, None);
    assert_eq!(create_with(7, &["4..=4"]).await, Some(6));
}

#[tokio::test]
async fn a_writer_needs_the_identity_of_the_previous_backup_if_that_has_one() {
    let (_directory, repository) = repository();
    let create_as = async |index, identity| {
        create(&repository, &Fake { identity, ..fake(index, &["a"]) }).await
    };
    assert_eq!(create_as(1, None).await.unwrap(), 1);
    assert_eq!(create_as(2, Some(7)).await.unwrap(), 2);
    for other in [None, Some(8)] {
        assert!(matches!(create_as(3, other).await, Err(BackupError::OtherWriter { .. })));
    }
    assert_eq!(create_as(3, Some(7)).await.unwrap(), 3);
}

#[tokio::test]
async fn pruning_deletes_the_files_of_killed_uploads_and_no_others() {
    let (directory, repository) = repository();
    create(&repository, &fake(1, &["a"])).await.unwrap();
    let at = |name: &str| directory.path().join(name);
    std::fs::create_dir(at("data/b")).unwrap();
    let abandoned = ["data/a/piece#1", "data/b/piece#2", "backups/000000000002#1", "latest#1"];
    let foreign = ["notes#1", "data/a/piece#one"];
    for name in abandoned.into_iter().chain(foreign) {
        std::fs::write(at(name), "12345").unwrap();
        let file = std::fs::File::open(at(name)).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(660)).unwrap();
    }
    std::fs::write(at("data/a/running#1"), "12345").unwrap();
    assert_eq!(prune(&repository, Keep::Newest(1)).await.unwrap().removed_bytes, 20);
    assert!(abandoned.iter().chain(&["data/b"]).all(|name| !at(name).exists()));
    assert!(foreign.iter().chain(&["data/a/running#1"]).all(|name| at(name).exists()));
    assert_eq!(problems(&repository).await, [""; 0]);
}

#[tokio::test]
async fn the_stored_names_and_bytes_never_change() {
    let (directory, repository) = repository();
    create(&repository, &fake(1, &["a"])).await.unwrap();
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).unwrap();
    let json = r#"{"number":1,"time":100,"store_id":"07","index":1,"fingerprint":null,"description":"bWFuaWZlc3Q=","parts":[{"file":"file-a","key":"a","start":0,"end":10}],"keys":{}}"#;
    let digest = xxhash_rust::xxh3::xxh3_128(format!("{json}\n").as_bytes());
    assert_eq!(read("backups/000000000001"), format!("millpond-backup 1 {digest:032x}\n{json}\n"));
    let digest = xxhash_rust::xxh3::xxh3_128(b"a\x00\x00\x00\x00\x00\x00\x00\x000123456789");
    assert_eq!(read(&format!("data/a/000000000000-00000000000a-{digest:032x}")), "0123456789");
}

/// A log with one growing part of repeated bytes.
struct Growing {
    end: u64,
    is_upgraded: bool,
}

impl Source for Growing {
    async fn begin(&self, call: BeginBackup) -> Result<BackupPlan, WireError> {
        let mut plan = (&fake(self.end, &["a"])).begin(call).await?;
        plan.parts[0].end = self.end;
        if self.is_upgraded {
            plan.description = [&plan.description, ALLOWS_COMPRESSION].concat().into();
        }
        Ok(plan)
    }

    async fn read(&self, call: ReadBackup) -> Result<BackupBytes, WireError> {
        let positions = call.start..call.start + u64::from(call.bytes);
        Ok(BackupBytes {
            bytes: positions.map(|position| (position % 7) as u8).collect(),
            warning: None,
        })
    }

    async fn end(&self, _: u64) {}
}

#[tokio::test]
async fn a_series_is_plain_until_the_upgrade_and_then_mixes_both_kinds_of_pieces() {
    let (directory, repository) = repository();
    let mut uploaded = Vec::new();
    for (end, is_upgraded) in [(10_000, false), (20_000, true)] {
        let uploader = Uploader::new(&repository, Growing { end, is_upgraded });
        let created = uploader.create(Trust::Listing, &|_, _| ()).await.unwrap();
        uploaded.push(created.uploaded_bytes);
    }
    assert!(matches!(uploaded[..], [10_000, 1..100]), "{uploaded:?}");
    for number in [1, 2] {
        let file = directory.path().join(format!("backups/{number:012}"));
        let text = std::fs::read_to_string(file).unwrap();
        assert!(text.starts_with(&format!("millpond-backup {number} ")));
    }
    assert_eq!(problems(&repository).await, [""; 0]);
    let mut bytes = Vec::new();
    for tile in repository.tiles("a", 0..20_000).await.unwrap() {
        bytes.extend(repository.read_tile("a", tile).await.unwrap().1);
    }
    assert!(bytes.into_iter().eq((0..7).cycle().take(20_000)));

    create(&repository, &fake(30_000, &["b"])).await.unwrap();
    let pruned = prune(&repository, Keep::Newest(1)).await.unwrap();
    assert_eq!(pruned.removed_bytes, uploaded.iter().sum::<u64>());
}

#[tokio::test]
async fn a_former_leader_needs_no_backup_once_its_successor_has_written_one() {
    let (_directory, repository) = repository();
    create(&repository, &fake(9, &["a"])).await.unwrap();
    let last = async |applied, served_until| {
        let source = fake(applied, &["b"]);
        let uploader = Uploader::new(&repository, &source).content_with(served_until);
        let created = uploader.create(Trust::PreviousBackup, &|_, _| ()).await;
        created.map(|created| created.backup.number)
    };
    assert_eq!(last(8, Some(7)).await.unwrap(), 1);
    // A single broker has no successor, so its directory is an old copy.
    let refused = last(8, None).await;
    assert!(matches!(refused, Err(BackupError::OtherWriter { .. })));
    assert_eq!(last(11, Some(10)).await.unwrap(), 2);
}

/// Overwrites every piece of the newest backup's first part.
async fn spoil_newest(directory: &TempDir, repository: &Repository) {
    let key = repository.select(Moment::Newest).await.unwrap().base.parts.remove(0).key;
    for piece in directory.path().join("data").join(key).read_dir().unwrap() {
        std::fs::write(piece.unwrap().path(), "9876543210").unwrap();
    }
}

#[tokio::test]
async fn pruning_keeps_the_newest_verified_backup_until_a_later_one_passes() {
    let (directory, repository) = repository();
    create(&repository, &fake(1, &["a"])).await.unwrap();
    create(&repository, &fake(2, &["b"])).await.unwrap();
    for index in [3, 4] {
        create(&repository, &fake(index, &["c"])).await.unwrap();
    }
    spoil_newest(&directory, &repository).await;
    // None is verified yet, so the prune looks for one.
    let pruned = prune(&repository, Keep::Newest(1)).await.unwrap();
    assert_eq!((pruned.removed_backups, pruned.kept_backups, pruned.spared), (2, 2, Some(2)));
    assert_eq!(repository.numbers().await.unwrap(), [2, 4]);
    let found = problems(&repository).await;
    assert!(matches!(&found[..], [only] if only.contains("data/c/")), "{found:?}");
    let between = repository.select(Moment::At(Timestamp(300))).await.err().unwrap();
    assert!(between.to_string().contains("were pruned"), "{between}");

    create(&repository, &fake(5, &["c"])).await.unwrap();
    assert_eq!(prune(&repository, Keep::Newest(1)).await.unwrap().spared, None);
    assert_eq!(repository.numbers().await.unwrap(), [5]);
    assert_eq!(problems(&repository).await, [""; 0]);
    assert!(!repository.is_spared(2).await);
}

#[tokio::test]
async fn a_failed_verification_starts_the_backup_afresh_at_most_once_an_hour() {
    const HOUR: u64 = 3_600_000_000 / 100;
    let (directory, repository) = repository();
    let mut verifier = Verifier::new(&repository);
    // The index, whether the upload is then spoilt, the pieces that it needs, and whether it passes.
    let steps = [
        (1, true, 2, false),
        (2, true, 2, false),
        (HOUR, false, 0, false),
        (HOUR + 2, false, 2, true),
        (3 * HOUR, false, 0, true),
    ];
    for (index, is_spoilt, reads, passes) in steps {
        let source = fake(index, &["a", "b"]);
        create(&repository, &source).await.unwrap();
        if is_spoilt {
            spoil_newest(&directory, &repository).await;
        }
        verifier.verify_newest(&|_, _| ()).await.unwrap();
        assert_eq!((source.reads.get(), verifier.failure().is_none()), (reads, passes), "{index}");
    }
}

#[tokio::test]
async fn a_verification_reads_only_what_was_added_since_the_last() {
    let (directory, repository) = repository();
    create(&repository, &fake(1, &["a"])).await.unwrap();
    Verifier::new(&repository).verify_newest(&|_, _| ()).await.unwrap();
    spoil_newest(&directory, &repository).await;
    create(&repository, &fake(2, &["a", "b"])).await.unwrap();
    let verified = Verifier::new(&repository).newest_verified(&|_, _| ()).await;
    assert_eq!(verified.unwrap(), Some(2));
}
