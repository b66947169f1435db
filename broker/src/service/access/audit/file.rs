//! A file of lines with a bounded size on disk.
//!
//! When `NAME` would grow past its limit it is renamed to `NAME.1`, the older files move up by one, and the oldest is
//! deleted. The file is opened for each write, so an operator may move or delete it at any time.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::PathBuf;

/// See the module's documentation.
pub struct RotatingFile {
    pub directory: PathBuf,
    pub name: &'static str,
    /// The maximum size of each file.
    pub bytes_max: u64,
    /// The number of renamed files that are kept.
    pub old_files: u32,
}

impl RotatingFile {
    /// Appends a line, which ends with a line feed.
    pub fn append(&self, line: &str) -> io::Result<()> {
        let mut file = self.open()?;
        let length = file.metadata()?.len();
        if length + line.len() as u64 > self.bytes_max {
            self.rotate()?;
            file = self.open()?;
        } else if length > 0 {
            // A full disk or a power failure may have cut the last line short. Do not let it spoil this one.
            let mut last = [0];
            file.read_exact_at(&mut last, length - 1)?;
            if last != *b"\n" {
                file.write_all(b"\n")?;
            }
        }
        file.write_all(line.as_bytes())
    }

    fn open(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).append(true).create(true).mode(0o600);
        match options.open(self.path(0)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DirBuilder::new().mode(0o700).create(&self.directory)?;
                options.open(self.path(0))
            }
            opened => opened,
        }
    }

    fn rotate(&self) -> io::Result<()> {
        for age in (0..self.old_files).rev() {
            match std::fs::rename(self.path(age), self.path(age + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn path(&self, age: u32) -> PathBuf {
        match age {
            0 => self.directory.join(self.name),
            _ => self.directory.join(format!("{}.{age}", self.name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_in(data: &tempfile::TempDir) -> RotatingFile {
        RotatingFile { directory: data.path().join("audit"), name: "a", bytes_max: 6, old_files: 2 }
    }

    #[test]
    fn only_the_newest_lines_are_kept() {
        let data = tempfile::tempdir().unwrap();
        let file = file_in(&data);
        for number in 10..19 {
            file.append(&format!("{number}\n")).unwrap();
        }
        let texts = [2, 1, 0].map(|age| std::fs::read_to_string(file.path(age)).unwrap());
        assert_eq!(texts, ["14\n15\n", "16\n17\n", "18\n"]);
        assert_eq!(file.directory.read_dir().unwrap().count(), 3);
    }

    #[test]
    fn a_line_after_a_torn_one_starts_on_its_own() {
        let data = tempfile::tempdir().unwrap();
        let file = file_in(&data);
        file.append("1").unwrap();
        file.append("22\n").unwrap();
        assert_eq!(std::fs::read_to_string(file.path(0)).unwrap(), "1\n22\n");
    }
}
