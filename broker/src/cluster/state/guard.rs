//! The results of comparing a member's history with those of the others. `watching/guard.rs` has the rules.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::clones::Clones;
use crate::shard::member::{EntryId, MemberId, Vote};

/// The state of the checks.
#[derive(Default)]
pub struct Guard {
    pub clones: Clones,
    /// The last comparison with each member, whichever end has dialled: its term at that time, or its dispute.
    pub compared: watch::Sender<BTreeMap<MemberId, Result<u64, Dispute>>>,
    /// The disputes in the members' last replies.
    pub disputes: Mutex<BTreeMap<MemberId, Dispute>>,
    /// The last leader whose lineage was found to agree with this member's.
    pub accepted: Mutex<Option<Vote>>,
    pub has_diverged: AtomicBool,
}

/// The way in which another member's history cannot be this one's. It does not show which of them is at fault.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Dispute {
    /// It lacks or contradicts this committed entry.
    #[error("the two have different histories at entry {}", .0.index)]
    Contradicts(EntryId),
    /// It says that this member has confirmed an entry past the end of its log.
    #[error(
        "one of the two is a clone or an old copy: a log that should reach entry {confirmed} ends at {found}"
    )]
    ExpectsMore { found: u64, confirmed: u64 },
}

impl Guard {
    /// Drops the dispute of a member that is about to reply anew, or has failed to.
    pub fn forget_reply(&self, member: MemberId) {
        self.disputes.lock().remove(&member);
    }

    /// Fails if `member` disputed this one's history when they were last compared.
    pub fn check_undisputed(&self, member: MemberId) -> io::Result<()> {
        match self.compared.borrow().get(&member) {
            Some(&Err(dispute)) => Err(io::Error::other(dispute)),
            _ => Ok(()),
        }
    }
}
