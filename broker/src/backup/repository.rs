//! The objects under one prefix: their names, and checked reads and writes.

use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, future, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio_util::task::TaskTracker;

use super::piece::{Piece, Tile, tile};
use super::record::{self, Backup};
use super::{BackupError, Location, directory};

pub(super) const BACKUPS: &str = "backups";
pub(super) const DATA: &str = "data";
pub(super) const LATEST: &str = "latest";
pub(super) const PENDING: &str = "pending";
pub(super) const PRUNING: &str = "pruning";
/// The most downloads in flight. Each holds one piece in memory.
pub(super) const DOWNLOADS_MAX: usize = 8;

/// The backups at one location.
pub struct Repository {
    store: Box<dyn ObjectStore>,
    prefix: Path,
    place: Location,
    pub(super) location: String,
    /// Counts the prunes that may have a marker. It is closed to make them stop.
    pub(super) sweeps: TaskTracker,
}

impl Repository {
    /// Opens a location. It sends no request.
    pub fn open(location: &Location) -> Result<Self, BackupError> {
        let (store, prefix) = location.open()?;
        Ok(Self {
            store,
            prefix,
            place: location.clone(),
            location: location.to_string(),
            sweeps: TaskTracker::new(),
        })
    }

    /// Opens a location, and first creates it if it is a missing directory.
    pub fn create(location: &Location) -> Result<Self, BackupError> {
        location.create()?;
        Self::open(location)
    }

    /// Returns the URL of the location.
    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    /// Returns the numbers of all backups, oldest first.
    pub async fn numbers(&self) -> Result<Vec<u64>, BackupError> {
        self.numbers_after(0).await
    }

    /// Reads the backups with these numbers, in this order.
    pub fn backups<'a>(
        &'a self,
        numbers: &'a [u64],
    ) -> impl Stream<Item = Result<Backup, BackupError>> + 'a {
        stream::iter(numbers).map(|&number| self.backup(number)).buffered(DOWNLOADS_MAX)
    }

    /// Returns whether the store shows the object of this backup.
    pub(crate) async fn shows_backup(&self, number: u64) -> bool {
        self.head(&backup_name(number)).await.is_ok()
    }

    /// Returns whether the store has given the object of this backup a version. If so, it keeps what is deleted.
    ///
    /// This needs no further permission. A bucket whose versioning is suspended calls the version `null`.
    pub async fn is_versioned(&self, number: u64) -> bool {
        let version = self.head(&backup_name(number)).await.map(|it| it.version);
        matches!(version, Ok(Some(version)) if version != "null")
    }

    pub(crate) async fn backup(&self, number: u64) -> Result<Backup, BackupError> {
        let name = backup_name(number);
        let backup: Backup = self.read(&name).await?;
        if backup.number == number {
            Ok(backup)
        } else {
            Err(BackupError::Corrupt { object: self.url(&name) })
        }
    }

    async fn numbers_after(&self, after: u64) -> Result<Vec<u64>, BackupError> {
        let prefix = self.path(BACKUPS);
        let offset = self.path(&backup_name(after));
        let number = |object: ObjectMeta| {
            let number = object.location.filename().and_then(|name| name.parse().ok());
            future::ok(number.filter(|&number| object.location == self.path(&backup_name(number))))
        };
        let listed = self.store.list_with_offset(Some(&prefix), &offset);
        let numbers = listed.try_filter_map(number).try_collect().await;
        let mut numbers: Vec<u64> = numbers.map_err(self.failed("list", BACKUPS))?;
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns the numbers of all backups, and fails if there is none.
    pub(super) async fn some_numbers(&self) -> Result<Vec<u64>, BackupError> {
        let numbers = self.numbers().await?;
        if numbers.is_empty() {
            Err(BackupError::Empty { location: self.location.clone() })
        } else {
            Ok(numbers)
        }
    }

    /// Returns the number of the newest backup, or 0 if there is none. `known` is one that has existed, or 0.
    pub(super) async fn newest_number(&self, known: u64) -> Result<u64, BackupError> {
        let after = known.saturating_sub(1);
        let mut numbers = self.numbers_after(after).await?;
        if numbers.is_empty() && after > 0 {
            numbers = self.numbers().await?;
        }
        Ok(numbers.last().copied().unwrap_or(0))
    }

    /// Lists the pieces of a part, and covers `range` with them.
    pub(super) async fn tiles(
        &self,
        key: &str,
        range: Range<u64>,
    ) -> Result<Vec<Tile>, BackupError> {
        let directory = format!("{DATA}/{key}");
        let piece =
            |(name, object): (String, ObjectMeta)| future::ok(Piece::parse(&name, object.size));
        let pieces = self.list(&directory).try_filter_map(piece).try_collect().await?;
        Ok(tile(pieces, range))
    }

    /// Downloads and checks the bytes of a tile, and returns them with their position.
    pub(super) async fn read_tile(
        &self,
        key: &str,
        tile: Tile,
    ) -> Result<(u64, Bytes), BackupError> {
        let (piece, range) = match tile {
            Tile::Stored(piece, range) => (piece, range),
            Tile::Gap(range, claimant) => {
                return Err(self.gap_error(key, range.start, claimant.as_ref()));
            }
        };
        let name = piece_name(key, &piece);
        let object = self.get(&name).await?;
        if (object.len() as u64) < piece.object_bytes() {
            return Err(self.truncated(key, &piece, object.len() as u64));
        }
        let bytes = piece
            .unpack(key, object)
            .ok_or_else(|| BackupError::Corrupt { object: self.url(&name) })?;
        let within = |position: u64| (position - piece.range.start) as usize;
        Ok((range.start, bytes.slice(within(range.start)..within(range.end))))
    }

    /// Names the object that should have a part's bytes from `start` on. `claimant` is the truncated one, if any.
    pub(super) fn gap_error(&self, key: &str, start: u64, claimant: Option<&Piece>) -> BackupError {
        match claimant {
            Some(piece) => self.truncated(key, piece, piece.stored_bytes),
            None => {
                BackupError::Missing { object: self.url(&format!("{DATA}/{key}/{start:012x}-*")) }
            }
        }
    }

    pub(super) async fn write_piece(
        &self,
        key: &str,
        piece: &Piece,
        object: Bytes,
    ) -> Result<(), BackupError> {
        let name = piece_name(key, piece);
        let written = self.store.put(&self.path(&name), object.into()).await;
        written.map(drop).map_err(self.failed("write", &name))
    }

    pub(super) async fn read<T: DeserializeOwned>(&self, name: &str) -> Result<T, BackupError> {
        record::decode(&self.get(name).await?, self.url(name))
    }

    pub(super) async fn write(
        &self,
        name: &str,
        value: &impl Serialize,
    ) -> Result<(), BackupError> {
        let written = self.store.put(&self.path(name), record::encode(value).into()).await;
        written.map(drop).map_err(self.failed("write", name))
    }

    /// Writes an object without bytes, for which a full disk has room.
    pub(super) async fn write_empty(&self, name: &str) -> Result<(), BackupError> {
        let written = self.store.put(&self.path(name), Bytes::new().into()).await;
        written.map(drop).map_err(self.failed("write", name))
    }

    /// Writes a backup's object. Returns false if its number is taken.
    pub(super) async fn commit(&self, backup: &Backup) -> Result<bool, BackupError> {
        let name = backup_name(backup.number);
        let path = self.path(&name);
        let bytes = Bytes::from(backup.encode());
        let put = |mode: PutMode| self.store.put_opts(&path, bytes.clone().into(), mode.into());
        let written = match put(PutMode::Create).await {
            // Conditional writes are turned off.
            Err(object_store::Error::NotImplemented { .. }) => put(PutMode::Overwrite).await,
            written => written,
        };
        match (written, &self.place) {
            (Ok(_) | Err(object_store::Error::AlreadyExists { .. }), _) => {}
            (Err(error), Location::Directory(root)) if directory::lacks_hard_links(&error) => {
                let file = root.join(&name);
                let bytes = bytes.clone();
                let written = spawn_blocking(move || directory::write_new(&file, &bytes)).await;
                written.map_err(std::io::Error::other).flatten().map_err(|error| {
                    self.place.unusable(format!(
                        "its file system refuses both a hard link and a rename that does not replace ({error}); choose \
                         another file system, or an s3:// location"
                    ))
                })?;
            }
            (Err(error), _) => return Err(self.failed("write", &name)(error)),
        }
        // Reading it back settles both a repeated request that had succeeded and a store that ignores the condition.
        match self.get(&name).await {
            // S3 also refuses the write while another one is still in progress.
            Err(BackupError::Missing { .. }) => Ok(false),
            stored => Ok(stored? == bytes),
        }
    }

    pub(super) async fn head(&self, name: &str) -> Result<ObjectMeta, BackupError> {
        let found = self.store.head(&self.path(name)).await;
        found.map_err(self.failed("read", name))
    }

    /// Lists a directory at any depth, a page at a time. The names are relative to it.
    pub(super) fn list<'a>(
        &'a self,
        directory: &'a str,
    ) -> impl Stream<Item = Result<(String, ObjectMeta), BackupError>> + Unpin + 'a {
        let path = self.path(directory);
        let listed = self.store.list(Some(&path));
        listed.map(move |object| {
            let object = object.map_err(self.failed("list", directory))?;
            let name = object.location.as_ref().get(path.as_ref().len() + 1..);
            Ok((name.unwrap_or_default().to_owned(), object))
        })
    }

    /// Deletes objects, in any order. The library sends up to 1,000 in one request, as S3 allows.
    pub(super) async fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        self.delete_while(names, || true).await
    }

    /// Like [`delete`](Self::delete), but begins no request once `goes_on` is false. It still awaits those in flight.
    pub(super) async fn delete_while(
        &self,
        names: &[String],
        goes_on: impl Fn() -> bool + Send + 'static,
    ) -> Result<(), BackupError> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let paths = paths.into_iter().take_while(move |_| goes_on());
        let mut deleted = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete in", "")(error)),
            }
        }
        Ok(())
    }

    /// Deletes the temporary files of uploads that were last written before a time, and returns their size. Only a
    /// directory has them.
    pub(super) async fn remove_staged(&self, before: SystemTime) -> Result<u64, BackupError> {
        let Location::Directory(root) = self.place.clone() else {
            return Ok(0);
        };
        let removed = spawn_blocking(move || directory::remove_staged(&root, before)).await;
        let removed = removed.map_err(std::io::Error::other).flatten();
        removed.map_err(|error| self.place.unusable(error))
    }

    /// Returns the URL of the pieces of a part.
    pub(super) fn part_url(&self, key: &str) -> String {
        self.url(&format!("{DATA}/{key}"))
    }

    pub(super) fn url(&self, name: &str) -> String {
        format!("{}/{name}", self.location)
    }

    async fn get(&self, name: &str) -> Result<Bytes, BackupError> {
        let read = async { self.store.get(&self.path(name)).await?.bytes().await };
        read.await.map_err(|error| match error {
            object_store::Error::NotFound { .. } => BackupError::Missing { object: self.url(name) },
            error => self.failed("read", name)(error),
        })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    fn truncated(&self, key: &str, piece: &Piece, bytes: u64) -> BackupError {
        BackupError::Truncated {
            object: self.url(&piece_name(key, piece)),
            bytes,
            expected: piece.object_bytes(),
        }
    }

    fn failed(
        &self,
        doing: &'static str,
        name: &str,
    ) -> impl FnOnce(object_store::Error) -> BackupError {
        move |source| BackupError::Store { doing, object: self.url(name), source: Box::new(source) }
    }
}

/// Returns the name of a backup's object. The names sort as their numbers do.
pub(super) fn backup_name(number: u64) -> String {
    format!("{BACKUPS}/{number:012}")
}

/// Returns the name of the object that excuses the gap after a backup. It needs no directory, which a full disk could refuse.
pub(super) fn spared_name(number: u64) -> String {
    format!("spared-{number:012}")
}

fn piece_name(key: &str, piece: &Piece) -> String {
    format!("{DATA}/{key}/{}", piece.name())
}
