//! Remembers the processes that call in a member's name while another one responds at that member's address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::peer::caller::{Caller, ProcessId};
use crate::shard::member::MemberId;

/// A process that is displaced for this long is a clone, because a connection to a crashed one closes sooner. It is
/// forgotten once it has not called for as long.
const LASTING: Duration = Duration::from_secs(5);

/// The recent calls of displaced processes.
#[derive(Default)]
pub struct Clones(Mutex<BTreeMap<ProcessId, Calls>>);

/// How sure it is that a caller is a clone.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Suspicion {
    /// It may also be the member itself, just restarted after a crash.
    Likely,
    Certain,
}

struct Calls {
    member: MemberId,
    from: SocketAddr,
    first_at: Instant,
    last_at: Instant,
}

impl Clones {
    /// Judges a call in the name of `member`, at whose address the process `resident` responds, if any is known to.
    pub fn judge(
        &self,
        caller: &Caller,
        member: MemberId,
        resident: Option<ProcessId>,
    ) -> Option<Suspicion> {
        let mut all = self.0.lock();
        let now = Instant::now();
        all.retain(|_, calls| calls.is_recent());
        let is_displaced = match resident {
            Some(resident) => resident != caller.process,
            // A clone stays one while its member restarts.
            None => all.get(&caller.process).is_some_and(Calls::is_lasting),
        };
        if !is_displaced {
            all.remove(&caller.process);
            return None;
        }
        let calls = all.entry(caller.process).or_insert_with(|| {
            let from = caller.connection.remote_address();
            tracing::warn!(%member, %from, "refusing a second broker with a member's ID; unless that member has just restarted, this is a clone of it");
            Calls { member, from, first_at: now, last_at: now }
        });
        calls.last_at = now;
        Some(if calls.is_lasting() { Suspicion::Certain } else { Suspicion::Likely })
    }

    /// Returns the member and the address of each certain clone that is still calling.
    pub fn running(&self) -> Vec<(MemberId, SocketAddr)> {
        let all = self.0.lock();
        let running = all.values().filter(|it| it.is_lasting() && it.is_recent());
        running.map(|calls| (calls.member, calls.from)).collect()
    }
}

impl Calls {
    fn is_lasting(&self) -> bool {
        self.last_at - self.first_at >= LASTING
    }

    fn is_recent(&self) -> bool {
        self.last_at.elapsed() < LASTING
    }
}
