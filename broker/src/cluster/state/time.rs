//! The other members' clock readings, and the time that this member keeps. `leading/time/` has the rules.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use millpond_protocol::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::cluster::peer::credentials;
use crate::cluster::peer::messages::ClockReading;
use crate::host::clock::{AGREEMENT_US, Clock, KeptTime, SystemClock, anchor_path};
use crate::host::small_file::{read_if_exists, remove_if_exists};
use crate::shard::member::MemberId;

/// A reading is out of date by up to its round trip, so one that took longer is ignored.
const ROUND_TRIP_MAX: Duration = Duration::from_micros(AGREEMENT_US * 4 / 5);

/// A member's knowledge of the time.
pub struct Time {
    pub clock: SystemClock,
    pub state: Mutex<State>,
    /// The amount by which the members' median wall clock is ahead of this machine's, or 0 if they agree.
    pub wall_offset_us: watch::Sender<i64>,
}

pub struct State {
    pub kept: Option<KeptTime>,
    /// The other members' readings, each with the boot time at which it arrived.
    pub heard: BTreeMap<MemberId, (ClockReading, u64)>,
    /// The status of the time in this member's latest leader epoch.
    pub support: Support,
}

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Support {
    Unchecked,
    Provisional,
    Confirmed,
}

impl Time {
    /// Resumes the kept time, unless the machine has rebooted.
    pub fn load(data: &Path) -> Self {
        let clock = SystemClock::new();
        let saved = read_if_exists(&path(data)).ok().flatten();
        let state = State {
            kept: saved.and_then(|saved| KeptTime::resume(&saved, &clock)),
            heard: BTreeMap::new(),
            support: Support::Unchecked,
        };
        Self { clock, state: Mutex::new(state), wall_offset_us: watch::Sender::new(0) }
    }

    /// Takes note of another member's reading, which arrived `round_trip` after it was asked for.
    pub fn note(&self, member: MemberId, reading: ClockReading, round_trip: Duration) {
        if round_trip > ROUND_TRIP_MAX {
            return;
        }
        let mut state = self.state.lock();
        let heard = (reading, self.clock.boottime_us());
        state.heard.insert(member, heard);
        if let Some(now) = reading.kept.filter(|_| reading.is_confirmed) {
            state.kept = Some(KeptTime::new(now, &self.clock));
        }
    }

    /// Returns a warning if this member, as the leader, runs on a provisional time.
    pub fn warning(&self) -> Option<String> {
        let text = "the members' clocks disagree, so the cluster's time may be behind; start all members, and correct \
                    their system clocks";
        (self.state.lock().support == Support::Provisional).then(|| text.to_owned())
    }

    pub fn keep(&self, now: Option<Timestamp>) {
        if let Some(now) = now {
            self.state.lock().kept = Some(KeptTime::new(now, &self.clock));
        }
    }
}

/// Forgets the kept time if the clock's anchor is missing. An operator deletes that to have the wall clock trusted.
pub fn forget_without_anchor(data: &Path) -> io::Result<()> {
    if anchor_path(data).exists() { Ok(()) } else { remove_if_exists(&path(data)) }
}

pub fn path(data: &Path) -> PathBuf {
    credentials::directory(data).join("clock")
}
