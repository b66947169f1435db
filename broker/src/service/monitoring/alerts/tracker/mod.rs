//! Decides which problems are news: those that have lasted, and those that have stayed away.
//!
//! ```text
//! Suspected ──has lasted──▶ Begun ──posted──▶ Open ──has stayed away──▶ Ended ──posted──▶ Closed
//!     ▲                       └───────────────has stayed away─────────────┘                 │
//!     └──────────────────────────────────────has returned───────────────────────────────────┘
//! ```
//!
//! A consequence stays `Suspected` while its cause is there, and keeps that cause from ending. An open problem begins
//! again when it has grown tenfold, or when it returns after a consequence has stood for it.
//!
//! Only an accepted post counts, so a problem that lasts is never dropped. An alert from before a restart or a failover
//! starts as `Suspected` too. It is posted again if it lasts, and otherwise its end is. Time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_protocol::Timestamp;

use super::alert::{Alert, Check};
use crate::status::cluster_state::{AlertKey, OpenAlert};

/// The most alerts about queues and other members that are tracked. Further ones wait for room.
const ENTRIES_MAX: usize = 10_000;
/// The most alerts whose end is still posted after a restart or a failover.
const OPEN_MAX: usize = 200;
/// The most remedies for which one alert is posted.
const REMEDIES_MAX: usize = 10;
/// The factor by which an open problem must grow to be news again.
const GROWTH: u64 = 10;
/// How long the end of a problem waits for the receiver.
const ENDED_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

// These times are multiples of `alerts.delay_ms`.

/// How long a problem must stay away before it has ended. That doubles with each return, up to the maximum.
const QUIET: u32 = 2;
const QUIET_MAX: u32 = 60;
/// The same after a time in which it could not be seen. Some problems take a minute to show again.
const QUIET_AFTER_GAP: u32 = 6;
/// How long after its end a problem counts as returning.
const REMEMBERED: u32 = 120;
/// How long a routine problem must last, and one whose cause has ended. A backlog needs time to empty.
const ROUTINE_PATIENCE: u32 = 30;

pub(super) struct Tracker {
    delay: Duration,
    entries: BTreeMap<AlertKey, Entry>,
}

/// An alert that the receiver has yet to hear.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct News {
    pub alert: Alert,
    /// When the broker first saw the problem.
    pub began_at: Timestamp,
    /// When it first missed a problem that has ended.
    pub ended_at: Option<Timestamp>,
    /// Whether the receiver knows the problem, but not that it has grown tenfold.
    pub has_grown: bool,
}

struct Entry {
    alert: Alert,
    phase: Phase,
    /// Whether the receiver has heard of its beginning, and not of its end.
    is_announced: bool,
    /// The remedies that were posted. Another one is news, unlike the text, which may change with every check.
    remedies: BTreeSet<String>,
    /// The size that was posted, or less if it has since shrunk by more than [`GROWTH`].
    posted_size: Option<u64>,
    /// Whether it is from before a restart or a failover, and has not been seen since.
    is_inherited: bool,
    /// Whether the receiver has heard of a cause of it.
    had_cause: bool,
    began_at: Timestamp,
    /// The start of its current absence.
    missed_at: Option<Timestamp>,
    /// The sum of the times for which it was present without a cause.
    present: Duration,
    absent: Duration,
    /// The absence after which it has ended.
    quiet: Duration,
    /// Its place in the last check that had it.
    rank: usize,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Phase {
    Suspected,
    Begun,
    Open,
    Ended,
    Closed,
}

impl Tracker {
    /// Creates a tracker that owes the receiver the end of these alerts.
    pub fn new(delay: Duration, open: Vec<OpenAlert>) -> Self {
        let mut tracker = Self { delay, entries: BTreeMap::new() };
        tracker.inherit(open);
        tracker
    }

    /// Takes the leader's word for what is open beyond this broker, so that this one can go on if it is elected.
    pub fn follow(&mut self, mut of_leader: Vec<OpenAlert>) {
        // The leader cannot know of a problem that came and went unannounced while this broker led.
        let is_only_here = |entry: &Entry| entry.phase == Phase::Ended && !entry.is_announced;
        self.entries.retain(|key, entry| key.is_own || is_only_here(entry));
        of_leader.retain(|open| !open.key.is_own);
        self.inherit(of_leader);
    }

    /// Takes in a check, which stands for the time `step`. Returns the number of alerts that were dropped unposted.
    pub fn update(&mut self, check: Check, step: Duration, now: Timestamp) -> u64 {
        let delay = self.delay;
        let mut present = BTreeSet::new();
        for (rank, alert) in check.alerts.into_iter().enumerate() {
            let key = alert.key.clone();
            let has_room = key.is_own || self.entries.len() < ENTRIES_MAX;
            if has_room && !self.entries.contains_key(&key) {
                let entry = Entry::new(alert.clone(), now, delay * QUIET);
                self.entries.insert(key.clone(), entry);
            }
            let Some(entry) = self.entries.get_mut(&key) else {
                continue;
            };
            // Of several findings with one key, the first whose remedy is news speaks.
            let is_first = present.insert(key);
            if is_first || entry.remedies.contains(&entry.alert.remedy) {
                entry.alert = alert;
                entry.rank = rank;
            }
        }
        let undecided = BTreeSet::from_iter(check.undecided);
        // The alerts that have a cause, each with whether the receiver has heard of that.
        let mut explained = BTreeMap::new();
        let mut causes = BTreeSet::new();
        for key in &present {
            if let Some((cause, entry)) = self.cause_of(key)
                && (present.contains(cause) || entry.is_announced && !entry.has_ended())
            {
                explained.insert(key, entry.is_announced);
                causes.insert(cause.clone());
            }
        }
        let mut dropped = 0;
        self.entries.retain(|key, entry| {
            let would_be_listed = check.is_complete
                && !check.cut_codes.contains(&key.code)
                && !undecided.contains(key);
            if let Some(is_cause_announced) = explained.get(key) {
                entry.notice(delay, now);
                entry.had_cause |= is_cause_announced;
            } else if present.contains(key) {
                entry.notice(delay, now);
                entry.last(step, delay);
            } else if causes.contains(key) {
                // Only its consequence is left, so its return is news.
                entry.remedies.clear();
                entry.stay_open(delay);
            } else if key.is_own || would_be_listed || entry.has_ended() {
                entry.miss(step, now);
            } else {
                entry.stay_open(delay);
            }
            let kept_for = match entry.phase {
                Phase::Suspected => entry.quiet,
                Phase::Begun | Phase::Open => return true,
                Phase::Ended => ENDED_WAIT_MAX,
                Phase::Closed => delay * REMEMBERED,
            };
            let is_kept = entry.absent < kept_for;
            dropped += u64::from(!is_kept && entry.phase == Phase::Ended);
            is_kept
        });
        dropped
    }

    /// Notes that the receiver has accepted this news.
    pub fn posted(&mut self, news: &[News]) {
        for one in news {
            let Some(entry) = self.entries.get_mut(&one.alert.key) else {
                continue;
            };
            entry.is_announced = one.ended_at.is_none();
            if entry.is_announced {
                entry.phase = Phase::Open;
                entry.remedies.insert(one.alert.remedy.clone());
                entry.posted_size = Some(one.alert.size);
            } else {
                entry.phase = Phase::Closed;
                entry.remedies.clear();
                entry.posted_size = None;
            }
        }
    }

    /// Returns what waits to be posted: the beginnings by urgency, and then the ends.
    pub fn news(&self) -> Vec<News> {
        let is_news = |entry: &&Entry| matches!(entry.phase, Phase::Begun | Phase::Ended);
        let mut entries = Vec::from_iter(self.entries.values().filter(is_news));
        entries.sort_by_key(|it| (it.has_ended(), !it.alert.is_critical, it.rank));
        let news = entries.into_iter().map(|entry| News {
            alert: entry.alert.clone(),
            began_at: entry.began_at,
            ended_at: entry.missed_at.filter(|_| entry.has_ended()),
            has_grown: entry.has_grown() && !entry.has_ended(),
        });
        news.collect()
    }

    /// Returns the alerts whose end the receiver is owed.
    pub fn open(&self) -> Vec<OpenAlert> {
        let announced = self.entries.iter().filter(|(_, it)| it.is_announced);
        let open = announced.map(|(key, entry)| OpenAlert {
            key: key.clone(),
            is_critical: entry.alert.is_critical,
            began_at: entry.began_at,
        });
        open.take(OPEN_MAX).collect()
    }

    /// Returns the alerts from before a restart or a failover that this broker has not seen itself.
    pub fn inherited(&self) -> Vec<AlertKey> {
        let entries = self.entries.iter();
        let unseen = entries.filter(|(_, it)| it.is_inherited && !it.has_ended());
        unseen.map(|(key, _)| key.clone()).collect()
    }

    fn cause_of(&self, key: &AlertKey) -> Option<(&AlertKey, &Entry)> {
        let cause = self.entries.get(key)?.alert.cause.as_ref()?;
        self.entries.get_key_value(cause)
    }

    fn inherit(&mut self, open: Vec<OpenAlert>) {
        for one in open.into_iter().take(OPEN_MAX) {
            let mut alert = Alert::of_key(one.key.clone());
            alert.is_critical = one.is_critical;
            let mut entry = Entry::new(alert, one.began_at, self.delay * QUIET_AFTER_GAP);
            entry.is_announced = true;
            entry.is_inherited = true;
            self.entries.insert(one.key, entry);
        }
    }
}

impl Entry {
    fn new(alert: Alert, began_at: Timestamp, quiet: Duration) -> Self {
        Self {
            alert,
            phase: Phase::Suspected,
            is_announced: false,
            remedies: BTreeSet::new(),
            posted_size: None,
            is_inherited: false,
            had_cause: false,
            began_at,
            missed_at: None,
            present: Duration::ZERO,
            absent: Duration::ZERO,
            quiet,
            rank: 0,
        }
    }

    /// Notes that a check has it.
    fn notice(&mut self, delay: Duration, now: Timestamp) {
        if self.phase == Phase::Closed {
            let quiet = (self.quiet * 2).min(delay * QUIET_MAX);
            *self = Self::new(self.alert.clone(), now, quiet);
        } else if self.phase == Phase::Ended {
            self.phase = Phase::Begun;
        }
        self.absent = Duration::ZERO;
        self.missed_at = None;
        self.is_inherited = false;
    }

    /// Notes that it has lasted for `step` without a cause, which may make it news.
    fn last(&mut self, step: Duration, delay: Duration) {
        self.present += step;
        let limit = self.alert.size.saturating_mul(GROWTH);
        self.posted_size = self.posted_size.map(|size| size.min(limit));
        let patience =
            if self.alert.is_routine || self.had_cause { delay * ROUTINE_PATIENCE } else { delay };
        let has_new_remedy =
            self.remedies.len() < REMEDIES_MAX && !self.remedies.contains(&self.alert.remedy);
        let is_news = match self.phase {
            Phase::Suspected => self.present >= patience,
            _ => has_new_remedy || self.has_grown(),
        };
        if is_news {
            self.phase = Phase::Begun;
        }
    }

    /// Notes that a check lacks it, but does not show that it has ended.
    fn stay_open(&mut self, delay: Duration) {
        self.absent = Duration::ZERO;
        self.missed_at = None;
        self.quiet = self.quiet.max(delay * QUIET_AFTER_GAP);
    }

    fn miss(&mut self, step: Duration, now: Timestamp) {
        self.absent += step;
        self.missed_at.get_or_insert(now);
        let has_lasted = self.is_announced || self.phase == Phase::Begun;
        if has_lasted && self.absent >= self.quiet {
            self.phase = Phase::Ended;
        }
    }

    fn has_grown(&self) -> bool {
        self.posted_size.is_some_and(|size| self.alert.size / GROWTH >= size)
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended | Phase::Closed)
    }
}

#[cfg(test)]
mod tests;
