//! Decides which users of this machine need no token: root, the broker's own user, and the members of `trusted_group`.
//!
//! A socket names only its user. So membership is what the system's group database lists for that user, and not what
//! one of its processes was given.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{FutureExt, Shared};
use millpond_protocol::{ErrorCode, WireError};
use nix::errno::Errno;
use nix::unistd::{Group, Uid, User, geteuid};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::config::Config;
use crate::host::platform::{has_group, read_proc};
use crate::host::socket_owner::{self, Owner};

/// The most users whose groups are looked up at once. Each takes a thread.
const LOOKUPS_MAX: usize = 64;
/// The kernel's default for the ID that stands for every user whom a user namespace does not map.
const OVERFLOW_USER: u32 = 65_534;

type Lookup = Shared<oneshot::Receiver<Result<bool, String>>>;

/// The users that a broker admits without a token.
pub(crate) struct LocalUsers {
    own: u32,
    group: Option<String>,
    /// The ID that may stand for anyone, if the broker's user namespace maps only some users.
    unmapped: Option<u32>,
    /// The running lookups, by user. A directory service may take any time, so no user waits for another's.
    lookups: Arc<Mutex<BTreeMap<u32, Lookup>>>,
}

impl LocalUsers {
    /// Returns `None` if users do not matter, because all of them need a token or none does.
    pub(crate) fn of(config: &Config) -> Option<Self> {
        let is_checked = config.require_tokens.is_none() && !config.tokens_required();
        let maps_all = read_proc("self/uid_map").split_whitespace().eq(["0", "0", "4294967295"]);
        let overflow = read_proc("sys/kernel/overflowuid").trim().parse().unwrap_or(OVERFLOW_USER);
        (is_checked && socket_owner::IS_SUPPORTED).then(|| Self {
            own: geteuid().as_raw(),
            group: config.trusted_group.clone(),
            unmapped: (!maps_all).then_some(overflow),
            lookups: Arc::default(),
        })
    }

    /// Checks the owner of the socket of a client that has presented no token. Cancel-safe.
    pub(crate) async fn check(&self, owner: Option<Owner>) -> Result<(), WireError> {
        let own = self.own;
        let user = owner.map(|it| it.user).filter(|&user| Some(user) != self.unmapped);
        let client = match (user, &self.group) {
            (None, _) => "a client whose user it cannot determine".to_owned(),
            (Some(user), _) if user == 0 || user == own => return Ok(()),
            (Some(user), None) => format!("user {user}"),
            (Some(user), Some(group)) => match self.look_up(user, group).await {
                Ok(true) => return Ok(()),
                Ok(false) => format!("user {user}, who is not listed in the group {group}"),
                Err(cause) => {
                    format!("user {user}, because it cannot check the group {group}: {cause}")
                }
            },
        };
        // The client may be a proxy that adds no header, so a token is the only remedy that is always safe.
        let text = format!(
            "this broker requires a token from {client}; root or user {own} can create one with \
             `millpond token new NAME`"
        );
        Err(WireError::new(ErrorCode::Unauthorized, text))
    }

    /// Runs [`is_member`] on a thread of its own, or joins the lookup that is running for `user`.
    async fn look_up(&self, user: u32, group: &str) -> Result<bool, String> {
        let lookup = {
            let mut lookups = self.lookups.lock();
            if !lookups.contains_key(&user) {
                if lookups.len() >= LOOKUPS_MAX {
                    return Err(format!("{LOOKUPS_MAX} other lookups have not finished"));
                }
                let (sender, receiver) = oneshot::channel();
                let running = Arc::clone(&self.lookups);
                let group = group.to_owned();
                // Not in Tokio's blocking pool, for which a shutdown would wait.
                let spawned = std::thread::Builder::new().spawn(move || {
                    let found = is_member(user, &group);
                    running.lock().remove(&user);
                    let _ = sender.send(found);
                });
                spawned.map_err(|error| error.to_string())?;
                lookups.insert(user, receiver.shared());
            }
            lookups[&user].clone()
        };
        lookup.await.map_err(|error| error.to_string())?
    }
}

fn is_member(user: u32, group: &str) -> Result<bool, String> {
    let group = Group::from_name(group).map_err(Errno::desc)?.ok_or("there is no such group")?;
    let user = User::from_uid(Uid::from_raw(user)).map_err(Errno::desc)?;
    // `has_group` waits for every directory service, but some of those leave a group's own list empty.
    Ok(user.is_some_and(|user| group.mem.contains(&user.name) || has_group(&user, group.gid)))
}
