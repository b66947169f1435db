//! Decides which users of this machine need no token: the broker's own user, the members of its group, and root.
//!
//! A socket names its user, but no groups. So a user counts as a member while one of its processes has the group. The
//! user database could not tell: it knows nothing of the groups that systemd or a container engine gives to a service.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_protocol::{ErrorCode, WireError};
use parking_lot::Mutex;
use rustix::process::{getegid, geteuid};
use tokio::task::spawn_blocking;

use crate::config::Config;
use crate::host::platform::read_proc;
use crate::host::socket_owner::{self, Owner};

/// The most members whose process is remembered.
const MEMBERS_MAX: usize = 1_024;

/// The users that a broker admits without a token.
pub(crate) struct LocalUsers {
    user: u32,
    group: u32,
    /// For each member, the process that last had the group. Checking it again saves a search.
    members: Mutex<BTreeMap<u32, u32>>,
    /// Held during a search of all processes, so that refused clients can occupy only one thread.
    searching: Arc<tokio::sync::Mutex<()>>,
}

impl LocalUsers {
    /// Returns `None` if users do not matter, because all of them need a token or none does.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let is_checked = config.require_tokens.is_none() && !config.tokens_required();
        (is_checked && socket_owner::IS_SUPPORTED).then(|| Self {
            user: geteuid().as_raw(),
            group: getegid().as_raw(),
            members: Mutex::default(),
            searching: Arc::default(),
        })
    }

    /// Checks the owner of the socket of a client that has presented no token. Cancel-safe.
    pub(crate) async fn check(&self, owner: Option<Owner>) -> Result<(), WireError> {
        let Self { user: own, group, .. } = *self;
        let client = match owner {
            Some(Owner { user, .. }) if user == 0 || user == own => return Ok(()),
            Some(Owner { user, .. }) if self.is_member(user).await => return Ok(()),
            Some(Owner { user, .. }) => format!("user {user}"),
            None => "a client whose user it cannot determine".to_owned(),
        };
        let text = format!(
            "this broker requires a token from {client}, because it admits only user {own}, group {group} and root \
             without one; get a token from `millpond token new NAME`, join that group, or set \
             `require_tokens = false` on the broker to admit every user of this machine"
        );
        Err(WireError::new(ErrorCode::Unauthorized, text))
    }

    async fn is_member(&self, user: u32) -> bool {
        let group = self.group;
        let shows_it = move |process: &u32| {
            has_user_and_group(&read_proc(&format!("{process}/status")), user, group)
        };
        let last = self.members.lock().get(&user).copied();
        if last.as_ref().is_some_and(shows_it) {
            return true;
        }
        let searching = Arc::clone(&self.searching).lock_owned().await;
        let search = spawn_blocking(move || {
            let _searching = searching;
            let entries = std::fs::read_dir("/proc").ok()?.flatten();
            entries.filter_map(|it| it.file_name().to_str()?.parse::<u32>().ok()).find(shows_it)
        });
        let Ok(Some(process)) = search.await else {
            return false;
        };
        let mut members = self.members.lock();
        if members.len() >= MEMBERS_MAX {
            members.clear();
        }
        members.insert(user, process);
        true
    }
}

/// Returns whether the process with this `/proc/PID/status` belongs to `user` and has `group`.
///
/// A set-user-ID or set-group-ID program proves nothing about the user who runs it. So all user IDs must match, and the
/// effective group does not count.
fn has_user_and_group(status: &str, user: u32, group: u32) -> bool {
    let ids = |name: &str| -> Vec<u32> {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_default().split_whitespace().filter_map(|id| id.parse().ok()).collect()
    };
    ids("Uid:") == [user; 4]
        && (ids("Gid:").first() == Some(&group) || ids("Groups:").contains(&group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_users_own_groups_count() {
        for (users, groups, further, expected) in [
            ("7 7 7 7", "9 9 9 9", "", true),
            ("7 7 7 7", "7 7 7 7", "4 9 ", true),
            ("7 7 7 7", "7 7 7 7", "4 99 ", false),
            ("8 8 8 8", "9 9 9 9", "9 ", false),
            ("7 7 7 7", "7 9 9 9", "", false),
            ("8 7 7 7", "9 9 9 9", "", false),
            ("7 0 0 0", "9 9 9 9", "", false),
        ] {
            let status = format!("Name:\tsh\nUid:\t{users}\nGid:\t{groups}\nGroups:\t{further}\n");
            assert_eq!(has_user_and_group(&status, 7, 9), expected, "{status}");
        }
        assert!(!has_user_and_group("", 0, 0));
    }
}
