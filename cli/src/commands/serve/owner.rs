//! Keeps root from leaving files that the broker's usual user cannot use, and finds those that it cannot read.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use millpond_broker::Config;
use millpond_broker::internal::{LOG_FOLDER, named_files};
use nix::unistd::{Gid, Uid, User, geteuid, setgid, setuid};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::failure::Failure;

/// Refuses to run as root on another user's store, unless `process.user` is set.
pub fn check_start(config: &Config) -> Result<(), Failure> {
    if !geteuid().is_root() || config.process.user.is_some() {
        return Ok(());
    }
    let data = config.data.display();
    let log = config.data.join(LOG_FOLDER);
    let other_owner = |path: &Path| path.metadata().ok().map(|it| it.uid()).filter(|&it| it != 0);
    let Some(owner) = other_owner(&log.join("manifest")).or(other_owner(&log)) else {
        if let Some(owner) = other_owner(&config.data).filter(|_| !log.exists()) {
            tracing::warn!(
                "{data} belongs to user {owner}, who can use root's new store in it only after `chown -R`"
            );
        }
        return Ok(());
    };
    // Some file systems give every file one owner, whoever has made it.
    if tempfile::tempfile_in(&log).and_then(|it| it.metadata()).is_ok_and(|it| it.uid() == owner) {
        return Ok(());
    }
    let user = User::from_uid(Uid::from_raw(owner)).ok().flatten();
    let name = user.map_or_else(|| format!("'#{owner}'"), |user| user.name);
    Err(Failure::Refused(format!(
        "the store in {data} belongs to user {owner}, who could not use the files that root would add; start the \
         broker with `sudo -u {name}`, or set `process.user = \"0:0\"` if it is always to run as root"
    )))
}

/// If this process is root's, makes it that of `process.user` or of the data directory's owner, for good. Returns a
/// sentence that names the files which that user cannot read, if there are any.
pub fn find_unreadable(config: &Config, file: Option<&Path>) -> Result<Option<String>, nix::Error> {
    let chosen = config.process.user_ids().ok().flatten();
    let owner = config.data.metadata().ok().map(|it| (it.uid(), it.gid()));
    let Some((user, group)) =
        chosen.or(owner).filter(|(user, _)| *user != 0 && geteuid().is_root())
    else {
        return Ok(None);
    };
    let mut paths: Vec<PathBuf> =
        file.into_iter().chain(named_files(config)).map(Path::to_owned).collect();
    let account = if chosen.is_some() {
        // `process.user` gets the data directory at the start, and has no further groups.
        paths.retain(|path| !path.starts_with(&config.data));
        None
    } else {
        for name in [LOG_FOLDER, "tls"] {
            let entries = fs::read_dir(config.data.join(name)).into_iter().flatten();
            paths.extend(entries.flatten().map(|it| it.path()));
        }
        User::from_uid(Uid::from_raw(user))?
    };
    let group = account.as_ref().map_or(Gid::from_raw(group), |it| it.gid);
    #[cfg(target_os = "linux")]
    match account.and_then(|it| std::ffi::CString::new(it.name).ok()) {
        Some(name) => nix::unistd::initgroups(&name, group)?,
        None => nix::unistd::setgroups(&[])?,
    }
    setgid(group)?;
    setuid(Uid::from_raw(user))?;
    paths.retain(|path| access(path, Access::READ_OK) == Err(Errno::ACCESS));
    let names: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    Ok((!names.is_empty()).then(|| {
        format!(
            "user {user} cannot read {}; give that user access with `chown` or `chmod`",
            names.join(", ")
        )
    }))
}
