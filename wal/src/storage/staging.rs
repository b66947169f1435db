//! A second set of files within the log's directory, which can replace the log's own in one crash-safe step.
//!
//! Staged files have a name prefix. A commit creates a marker file and then renames them all. If the process dies in
//! between, the next startup finishes the renaming. Without a marker the staged files stay, so that the transfer that
//! wrote them can continue. Their owner deletes them with [`Staging::clear`].

use std::io;

use super::Storage;

const PREFIX: &str = "incoming-";
const MARKER: &str = "incoming.complete";

/// A view of the staged files of a storage, under their final names.
#[derive(Clone)]
pub struct Staging<S>(pub S);

impl<S: Storage> Staging<S> {
    /// Moves the staged files into place. They must have been synced.
    pub(crate) fn commit(&self) -> io::Result<()> {
        self.0.sync_dir()?;
        self.0.create(MARKER)?;
        self.0.sync_dir()?;
        self.move_into_place()
    }

    /// Finishes an interrupted commit, if there is one.
    pub(crate) fn recover(&self) -> io::Result<()> {
        if !self.0.list()?.iter().any(|name| name == MARKER) {
            return Ok(());
        }
        // The marker may so far exist only in the page cache.
        self.0.sync_dir()?;
        self.move_into_place()
    }

    /// Deletes the files that were staged but not committed.
    pub fn clear(&self) -> io::Result<()> {
        self.recover()?;
        self.list()?.iter().try_for_each(|name| self.remove(name))
    }

    fn move_into_place(&self) -> io::Result<()> {
        for name in self.list()? {
            self.0.rename(&staged(&name), &name)?;
        }
        self.0.sync_dir()?;
        self.0.remove(MARKER)?;
        self.0.sync_dir()
    }
}

impl<S: Storage> Storage for Staging<S> {
    type File = S::File;

    fn create(&self, name: &str) -> io::Result<S::File> {
        self.0.create(&staged(name))
    }

    fn open(&self, name: &str) -> io::Result<S::File> {
        self.0.open(&staged(name))
    }

    fn open_read(&self, name: &str) -> io::Result<S::File> {
        self.0.open_read(&staged(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let names = self.0.list()?;
        let staged = names.iter().filter_map(|name| name.strip_prefix(PREFIX));
        Ok(staged.map(str::to_owned).collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(&staged(from), &staged(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(&staged(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }
}

fn staged(name: &str) -> String {
    format!("{PREFIX}{name}")
}
