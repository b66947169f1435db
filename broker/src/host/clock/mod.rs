//! The broker's clock, and the timestamps derived from it.
//!
//! [`Timestamper`] maintains these invariants:
//!
//! ```text
//! timestamp = max(last + 1, anchor + elapsed CLOCK_BOOTTIME, slewed toward the wall clock by at most 500 ppm)
//! last durable timestamp < every timestamp issued after a restart
//! ```
//!
//! Wall clocks are unreliable: they get set by hand or synchronized late. So within one boot only elapsed time counts,
//! even across broker restarts, and the wall clock is trusted only when the boot ID has changed. Even then, if the last
//! durable timestamp is later, time continues from there. A machine that boots into 1970 still runs its retries on
//! time.
//!
//! `CLOCK_BOOTTIME` can also jump without a new boot ID. [`SystemClock`] removes the offset of a time namespace, and
//! intervals of a second or more are checked against the wall clock (see `Anchor::elapsed_us`).
//!
//! All of the shard's deadlines and timers use this clock.

mod anchor;
mod boot_time;
mod kept;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millpond_protocol::Timestamp;
use parking_lot::Mutex;
use rustix::time::{ClockId, Timespec, clock_gettime};

pub use self::anchor::ANCHOR_BYTES;
use self::anchor::Anchor;
pub(crate) use self::boot_time::BootTime;
pub(crate) use self::kept::KeptTime;
use crate::host::platform::{BOOT_CLOCK, read_proc};
use crate::host::small_file::{Readers, read_if_exists, replace};

/// A source of time.
pub trait Clock: Send + Sync + 'static {
    /// Returns the microseconds since boot, including time spent suspended. Never decreases.
    fn boottime_us(&self) -> u64;
    /// Returns the wall clock in microseconds since the Unix epoch. It may jump in either direction.
    fn wall_us(&self) -> u64;
    /// Returns an ID that changes on every boot. All zeros means unknown, and never matches another boot.
    fn boot_id(&self) -> [u8; 16];

    /// Returns the broker time at startup, if it is to stand still until [`Timestamper::advance_to`] moves it.
    fn stopped_at(&self) -> Option<Timestamp> {
        None
    }
}

/// The machine's clocks.
#[derive(Clone, Debug)]
pub struct SystemClock {
    boot_id: [u8; 16],
    /// The amount that this process's time namespace adds to `CLOCK_BOOTTIME`.
    namespace_offset_us: i64,
    stopped_at: Option<Timestamp>,
}

impl SystemClock {
    /// Reads the boot ID. Without one, every broker restart is treated as a reboot.
    #[must_use]
    pub fn new() -> Self {
        let text = read_proc("sys/kernel/random/boot_id");
        let offsets = read_proc("self/timens_offsets");
        Self {
            boot_id: parse_boot_id(&text).unwrap_or(BOOT_ID_UNKNOWN),
            namespace_offset_us: parse_boottime_offset_us(&offsets).unwrap_or(0),
            stopped_at: None,
        }
    }

    /// Returns the machine's clocks for a broker whose own time is moved by hand, if `stopped_at` is set.
    pub(crate) fn with_manual_time(stopped_at: Option<Timestamp>) -> Self {
        Self { stopped_at, ..Self::new() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    fn boottime_us(&self) -> u64 {
        micros(clock_gettime(BOOT_CLOCK)).saturating_sub_signed(self.namespace_offset_us)
    }

    fn wall_us(&self) -> u64 {
        micros(clock_gettime(ClockId::Realtime))
    }

    fn boot_id(&self) -> [u8; 16] {
        self.boot_id
    }

    fn stopped_at(&self) -> Option<Timestamp> {
        self.stopped_at
    }
}

fn micros(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000) + nanos / 1_000
}

/// Parses 32 hexadecimal digits, ignoring dashes.
fn parse_boot_id(text: &str) -> Option<[u8; 16]> {
    let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
    let number = u128::from_str_radix(&digits, 16).ok()?;
    (digits.len() == 32).then(|| number.to_be_bytes())
}

/// Parses the line `boottime SECONDS NANOSECONDS`. Only the seconds can be negative.
fn parse_boottime_offset_us(offsets: &str) -> Option<i64> {
    let line = offsets.lines().find_map(|line| line.strip_prefix("boottime"))?;
    let mut numbers = line.split_whitespace().map(|number| number.parse::<i64>().ok());
    let seconds = numbers.next()??;
    let nanos = numbers.next()??;
    seconds.checked_mul(1_000_000)?.checked_add(nanos / 1_000)
}

/// A clock for tests that advances only on request. Clones share the same time.
#[derive(Clone, Debug)]
pub struct ManualClock(Arc<Manual>);

#[derive(Debug)]
struct Manual {
    boottime_us: AtomicU64,
    wall_us: AtomicU64,
    boot_id: Mutex<[u8; 16]>,
}

impl ManualClock {
    /// Creates a clock for a machine that booted one second ago.
    #[must_use]
    pub fn new(wall_us: u64) -> Self {
        Self(Arc::new(Manual {
            boottime_us: AtomicU64::new(1_000_000),
            wall_us: AtomicU64::new(wall_us),
            boot_id: Mutex::new([1; 16]),
        }))
    }

    /// Advances both the boot clock and the wall clock.
    pub fn advance_us(&self, us: u64) {
        self.0.boottime_us.fetch_add(us, Ordering::SeqCst);
        self.0.wall_us.fetch_add(us, Ordering::SeqCst);
    }

    /// Sets only the wall clock.
    pub fn set_wall_us(&self, us: u64) {
        self.0.wall_us.store(us, Ordering::SeqCst);
    }

    /// Simulates a reboot: changes the boot ID and resets the boot clock to zero.
    pub fn reboot(&self) {
        let mut id = self.0.boot_id.lock();
        *id = (u128::from_be_bytes(*id) + 1).to_be_bytes();
        self.0.boottime_us.store(0, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn boottime_us(&self) -> u64 {
        self.0.boottime_us.load(Ordering::SeqCst)
    }

    fn wall_us(&self) -> u64 {
        self.0.wall_us.load(Ordering::SeqCst)
    }

    fn boot_id(&self) -> [u8; 16] {
        *self.0.boot_id.lock()
    }
}

/// Issues strictly increasing timestamps.
#[derive(Debug)]
pub struct Timestamper<C> {
    clock: C,
    anchor: Anchor,
    /// How far the wall clock was ahead when the anchor was set. The difference is corrected at up to [`SLEW_PPM`].
    ahead_us: i64,
    /// The correction of the wall clock, which a cluster member learns from the others.
    wall_offset_us: i64,
    last: Timestamp,
    /// The latest time returned so far. A later check against the wall clock must not go below it.
    read_us: AtomicU64,
    /// The broker time, if it is moved by hand. Commit deadlines and maintenance still follow the real clock.
    manual: Option<Timestamp>,
}

impl<C: Clock> Timestamper<C> {
    /// Resumes from the `saved` anchor, after `last`, the last durable timestamp. A missing or corrupt anchor is
    /// treated as a reboot.
    #[must_use]
    pub fn restore(clock: C, saved: Option<&[u8]>, last: Timestamp) -> Self {
        let boottime_us = clock.boottime_us();
        let wall_us = clock.wall_us();
        let boot_id = clock.boot_id();
        let resume = |saved: Anchor| {
            saved.log_jump(boottime_us, wall_us);
            let elapsed_us = saved.elapsed_us(boottime_us, wall_us);
            saved.stamp_us.saturating_add(elapsed_us)
        };
        let stamp_us = saved
            .and_then(Anchor::decode)
            .filter(|saved| saved.is_of_boot(boot_id) && saved.boottime_us <= boottime_us)
            .map_or(wall_us, resume)
            .max(last.0);
        let anchor = Anchor { boot_id, stamp_us, boottime_us, wall_us };
        Self {
            manual: clock.stopped_at(),
            clock,
            anchor,
            ahead_us: ahead_us(wall_us, stamp_us),
            wall_offset_us: 0,
            last,
            read_us: AtomicU64::new(stamp_us),
        }
    }

    /// Issues a timestamp that is later than all previous ones.
    #[expect(
        clippy::should_implement_trait,
        reason = "the sequence never ends, so `Option` would be noise"
    )]
    pub fn next(&mut self) -> Timestamp {
        self.last = self.now().max(self.last.next());
        self.last
    }

    /// Returns the current time without issuing a timestamp. [`Self::next`] never returns an earlier one.
    pub fn now(&mut self) -> Timestamp {
        let (now_us, next_anchor) = self.read();
        if let Some(anchor) = next_anchor {
            self.anchor.log_jump(anchor.boottime_us, anchor.wall_us);
            self.set_anchor(anchor);
        }
        Timestamp(now_us).max(self.last)
    }

    /// Returns the current time like [`Self::now`], but without updating the anchor.
    #[must_use]
    pub fn peek(&self) -> Timestamp {
        Timestamp(self.read().0).max(self.last)
    }

    /// Continues from `now`, which may be earlier than the timestamps issued so far. A cluster member adopts its
    /// leader's time this way, and must not issue a timestamp before it has passed all committed ones.
    pub fn set(&mut self, now: Timestamp) {
        self.set_anchor(Anchor {
            stamp_us: now.0,
            boottime_us: self.clock.boottime_us(),
            wall_us: self.clock.wall_us(),
            ..self.anchor
        });
        self.last = now;
        *self.read_us.get_mut() = now.0;
    }

    /// Slews toward the wall clock plus `offset_us`, from the next anchor on.
    pub(crate) fn correct_wall_clock(&mut self, offset_us: i64) {
        self.wall_offset_us = offset_us;
    }

    /// Returns whether the time stands still unless it is advanced.
    #[must_use]
    pub fn is_manual(&self) -> bool {
        self.manual.is_some()
    }

    /// Makes the time a manual one from here on.
    #[cfg(test)]
    pub(crate) fn stop(&mut self) {
        self.manual = Some(self.now());
    }

    /// Moves a manual time forward. Does nothing to a real one.
    pub fn advance_to(&mut self, to: Timestamp) {
        self.manual = self.manual.map(|now| now.max(to));
    }

    /// Returns the underlying clock.
    #[must_use]
    pub fn clock(&self) -> &C {
        &self.clock
    }

    /// Reads the boot clock.
    pub(crate) fn boot_time(&self) -> BootTime {
        BootTime(self.clock.boottime_us())
    }

    /// Returns the anchor that [`Self::restore`] needs after a restart. Save it at startup and at shutdown.
    #[must_use]
    pub fn anchor(&self) -> [u8; ANCHOR_BYTES] {
        self.anchor.encode()
    }

    fn set_anchor(&mut self, anchor: Anchor) {
        let target_us = anchor.wall_us.saturating_add_signed(self.wall_offset_us);
        self.anchor = anchor;
        self.ahead_us = ahead_us(target_us, anchor.stamp_us);
    }

    /// Returns the current time, and a new anchor if the current one is old enough to be checked against the wall
    /// clock.
    fn read(&self) -> (u64, Option<Anchor>) {
        if let Some(now) = self.manual {
            return (now.0, None);
        }
        let time_after = |elapsed_us| {
            let now_us = self.after(elapsed_us);
            now_us.max(self.read_us.fetch_max(now_us, Ordering::Relaxed))
        };
        let boottime_us = self.clock.boottime_us();
        let age_us = boottime_us.checked_sub(self.anchor.boottime_us);
        if let Some(age_us @ ..ANCHOR_EVERY_US) = age_us {
            return (time_after(age_us), None);
        }
        let wall_us = self.clock.wall_us();
        let anchor = Anchor {
            stamp_us: time_after(self.anchor.elapsed_us(boottime_us, wall_us)),
            boottime_us,
            wall_us,
            ..self.anchor
        };
        (anchor.stamp_us, Some(anchor))
    }

    /// Returns the broker time `elapsed_us` after the anchor, slewed toward the wall clock. The result is continuous
    /// and monotonic, and the correction never overshoots.
    fn after(&self, elapsed_us: u64) -> u64 {
        let slew_us = (elapsed_us / 1_000_000)
            .saturating_mul(SLEW_PPM)
            .saturating_add(elapsed_us % 1_000_000 * SLEW_PPM / 1_000_000)
            .min(self.ahead_us.unsigned_abs());
        let plain_us = self.anchor.stamp_us.saturating_add(elapsed_us);
        if self.ahead_us < 0 {
            plain_us.saturating_sub(slew_us)
        } else {
            plain_us.saturating_add(slew_us)
        }
    }
}

/// Returns the path of the anchor file in the data directory.
#[must_use]
pub fn anchor_path(data: &Path) -> PathBuf {
    data.join("clock")
}

/// Reads the saved anchor, if there is one.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn load_anchor(data: &Path) -> io::Result<Option<Vec<u8>>> {
    read_if_exists(&anchor_path(data))
}

/// Atomically and durably replaces the saved anchor.
///
/// # Errors
/// Fails if the file cannot be written. The old anchor is then kept.
pub fn save_anchor(data: &Path, anchor: &[u8; ANCHOR_BYTES]) -> io::Result<()> {
    replace(&anchor_path(data), anchor, Readers::Everyone)
}

/// Returns the time that the `saved` anchor shows to have passed. Within the same boot, that is all of it.
pub(crate) fn known_until(saved: Option<&[u8]>, clock: &impl Clock) -> Timestamp {
    let kept = saved.and_then(|saved| KeptTime::resume(saved, clock));
    let saved_us = saved.and_then(Anchor::decode).map_or(0, |it| it.stamp_us);
    kept.map_or(Timestamp(saved_us), |kept| kept.now(clock))
}

/// Returns how far broker time is behind the machine's wall clock, in microseconds. Negative if it is ahead.
#[must_use]
pub fn behind_us(now: Timestamp) -> i64 {
    ahead_us(SystemClock::new().wall_us(), now.0)
}

/// Returns a warning if broker time differs from the machine's wall clock by a minute or more.
#[must_use]
pub fn warning(now: Timestamp) -> Option<String> {
    let behind_us = behind_us(now);
    let (side, advice) = if behind_us > 0 {
        (
            "behind",
            "if the machine's clock is right, stop the broker, delete `clock` in its data directory, \
             and start it",
        )
    } else {
        (
            "ahead of",
            "if the machine's clock is right, see \"The clock was wrong\" in docs/operate/troubleshooting.md",
        )
    };
    let minutes = behind_us.unsigned_abs() / MINUTE_US;
    let text = format!("the broker's clock is {minutes} min {side} the machine's; {advice}");
    (minutes > 0).then_some(text)
}

fn ahead_us(wall_us: u64, stamp_us: u64) -> i64 {
    i64::try_from(i128::from(wall_us) - i128::from(stamp_us)).unwrap_or(0)
}

/// The clocks of two cluster members agree if they differ by at most this much, in microseconds.
pub(crate) const AGREEMENT_US: u64 = 5_000_000;
const BOOT_ID_UNKNOWN: [u8; 16] = [0; 16];
/// The maximum rate at which broker time converges on the wall clock, in parts per million. It is in the range of
/// ordinary clock drift, so it goes unnoticed.
const SLEW_PPM: u64 = 500;
/// Interval between checks against the wall clock, in microseconds.
const ANCHOR_EVERY_US: u64 = 1_000_000;
const MINUTE_US: u64 = 60_000_000;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const WALL: u64 = 1_767_225_600_000_000;
    const SECOND: u64 = 1_000_000;
    const DAY: u64 = 24 * 3_600 * SECOND;

    fn fresh() -> (ManualClock, Timestamper<ManualClock>) {
        let clock = ManualClock::new(WALL);
        let timestamper = Timestamper::restore(clock.clone(), None, Timestamp(0));
        (clock, timestamper)
    }

    #[test]
    fn a_fresh_store_starts_at_the_wall_clock() {
        let (_, mut timestamper) = fresh();
        assert_eq!(timestamper.peek(), Timestamp(WALL));
        assert_eq!(timestamper.next(), Timestamp(WALL));
        assert_eq!(timestamper.next(), Timestamp(WALL + 1), "timestamps are unique");
        assert_eq!(timestamper.now(), Timestamp(WALL + 1), "reading the time issues no timestamp");
    }

    #[test]
    fn a_wall_clock_whose_error_is_known_does_not_change_the_pace() {
        let (clock, mut timestamper) = fresh();
        clock.set_wall_us(WALL + DAY);
        timestamper.correct_wall_clock(-(DAY as i64));
        for seconds in 1..=10 {
            clock.advance_us(SECOND);
            assert_eq!(timestamper.now(), Timestamp(WALL + seconds * SECOND));
        }
    }

    #[test]
    fn a_wall_clock_that_jumps_changes_the_pace_by_500_ppm_at_most() {
        for wall in [0, WALL - DAY, WALL + DAY, u64::MAX] {
            let (clock, mut timestamper) = fresh();
            clock.set_wall_us(wall);
            let mut last = timestamper.next();
            for _ in 0..1_000 {
                clock.advance_us(SECOND);
                let timestamp = timestamper.next();
                let step = timestamp.0 - last.0;
                assert!((SECOND - 500..=SECOND + 500).contains(&step), "{wall}: {step}");
                last = timestamp;
            }
        }
    }

    #[test]
    fn a_small_offset_is_corrected_without_overshooting() {
        let (clock, mut timestamper) = fresh();
        clock.set_wall_us(WALL + 2_000);
        timestamper.next();
        for _ in 0..10 {
            clock.advance_us(SECOND);
            timestamper.next();
        }
        assert_eq!(timestamper.now(), Timestamp(clock.wall_us()));
        clock.advance_us(30 * DAY);
        assert_eq!(timestamper.now(), Timestamp(clock.wall_us()));
    }

    #[test]
    fn a_restart_in_the_same_boot_ignores_the_wall_clock() {
        let (clock, mut timestamper) = fresh();
        let last = timestamper.next();
        let saved = timestamper.anchor();
        clock.advance_us(60 * SECOND);
        clock.set_wall_us(5);
        let timestamper = Timestamper::restore(clock, Some(&saved), last);
        assert_eq!(timestamper.peek(), Timestamp(WALL + 60 * SECOND));
    }

    #[test]
    fn a_reboot_trusts_the_wall_clock() {
        let (clock, mut timestamper) = fresh();
        let last = timestamper.next();
        let saved = timestamper.anchor();
        clock.reboot();
        clock.set_wall_us(WALL + DAY);
        let timestamper = Timestamper::restore(clock, Some(&saved), last);
        assert_eq!(timestamper.peek(), Timestamp(WALL + DAY));
    }

    #[test]
    fn after_a_reboot_into_1970_time_continues_from_the_last_durable_timestamp() {
        let clock = ManualClock::new(WALL);
        clock.reboot();
        clock.set_wall_us(0);
        let mut timestamper = Timestamper::restore(clock.clone(), None, Timestamp(WALL));
        assert_eq!(timestamper.next(), Timestamp(WALL + 1));
        clock.advance_us(100 * SECOND);
        let elapsed = timestamper.next().0 - WALL;
        assert!(elapsed >= 100 * SECOND - 100 * 500, "{elapsed}");
    }

    #[test]
    fn a_boot_clock_behind_the_anchor_counts_as_a_reboot() {
        let (clock, mut timestamper) = fresh();
        clock.advance_us(DAY);
        timestamper.now();
        let saved = timestamper.anchor();
        let (other, _) = fresh();
        assert_eq!(clock.boot_id(), other.boot_id());
        let timestamper = Timestamper::restore(other, Some(&saved), Timestamp(0));
        assert_eq!(timestamper.peek(), Timestamp(WALL));
    }

    fn jump_boottime(clock: &ManualClock, by_us: i64) {
        let to = clock.boottime_us().saturating_add_signed(by_us);
        clock.0.boottime_us.store(to, Ordering::SeqCst);
    }

    #[test]
    fn a_boot_clock_jump_between_two_runs_is_not_counted_as_elapsed_time() {
        // The broker's time may be far from the wall clock when the anchor is saved.
        for wall in [WALL, WALL - 5 * DAY, WALL + 5 * DAY] {
            let (clock, mut timestamper) = fresh();
            clock.set_wall_us(wall);
            clock.advance_us(SECOND);
            let last = timestamper.next();
            let saved = timestamper.anchor();
            clock.advance_us(60 * SECOND);
            jump_boottime(&clock, DAY.cast_signed());
            let timestamper = Timestamper::restore(clock, Some(&saved), last);
            assert_eq!(timestamper.peek(), Timestamp(last.0 + 60 * SECOND), "{wall}");
        }
    }

    #[test]
    fn a_boot_clock_jump_in_a_running_broker_neither_skips_nor_stops_time() {
        for by_us in [DAY.cast_signed(), -DAY.cast_signed()] {
            let (clock, mut timestamper) = fresh();
            clock.advance_us(2 * DAY);
            timestamper.now();
            jump_boottime(&clock, by_us);
            for _ in 0..3 {
                clock.advance_us(SECOND / 2);
                assert_eq!(timestamper.peek(), Timestamp(clock.wall_us()), "{by_us}");
                assert_eq!(timestamper.now(), Timestamp(clock.wall_us()), "{by_us}");
            }
        }
    }

    #[test]
    fn setting_the_wall_clock_back_does_not_undo_a_reading() {
        let (clock, mut timestamper) = fresh();
        clock.advance_us(DAY);
        let now = timestamper.peek();
        clock.set_wall_us(WALL + SECOND);
        assert_eq!(timestamper.now(), now);
    }

    #[test]
    fn an_anchor_without_a_wall_clock_reading_is_still_used_and_checked() {
        let (clock, timestamper) = fresh();
        let old = &timestamper.anchor()[..44];
        let resumed = || Timestamper::restore(clock.clone(), Some(old), Timestamp(0)).peek();
        clock.advance_us(60 * SECOND);
        for wall in [WALL - 400 * DAY, WALL + 400 * DAY, WALL + 60 * SECOND] {
            clock.set_wall_us(wall);
            assert_eq!(resumed(), Timestamp(WALL + 60 * SECOND), "{wall}");
        }
        jump_boottime(&clock, DAY.cast_signed());
        assert_eq!(resumed(), Timestamp(WALL + 60 * SECOND));
    }

    #[test]
    fn the_offset_of_a_time_namespace_may_be_negative() {
        let offsets = "monotonic 7 0\nboottime      -2 500000000\n";
        assert_eq!(parse_boottime_offset_us(offsets), Some(-1_500_000));
        assert_eq!(parse_boottime_offset_us(""), None);
    }

    #[test]
    fn a_corrupt_anchor_is_rejected() {
        let (_, timestamper) = fresh();
        let good = timestamper.anchor();
        assert_eq!(Anchor::decode(&good).unwrap().encode(), good);
        for bit in 0..ANCHOR_BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Anchor::decode(&bad), None, "bit {bit}");
        }
        assert_eq!(Anchor::decode(&good[..43]), None);
        assert_eq!(Anchor::decode(&[]), None);
    }

    #[test]
    fn the_anchor_survives_in_its_file() {
        let data = tempfile::tempdir().unwrap();
        let (_, timestamper) = fresh();
        assert_eq!(load_anchor(data.path()).unwrap(), None);
        save_anchor(data.path(), &timestamper.anchor()).unwrap();
        assert_eq!(load_anchor(data.path()).unwrap().unwrap(), timestamper.anchor());
    }

    #[test]
    fn the_machine_has_a_boot_id_and_two_clocks() {
        let clock = SystemClock::new();
        assert_ne!(clock.boot_id(), BOOT_ID_UNKNOWN);
        assert!(clock.boottime_us() > 0);
        assert!(clock.wall_us() > WALL - 3 * 365 * DAY);
    }

    #[test]
    fn a_clock_that_is_off_by_minutes_gets_a_warning() {
        let wall_us = SystemClock::new().wall_us();
        assert_eq!(warning(Timestamp(wall_us)), None);
        let hour = 60 * MINUTE_US;
        let late = warning(Timestamp(wall_us - hour)).unwrap();
        assert!(late.contains("60 min behind"), "{late}");
        assert!(late.contains("if the machine's clock is right"), "{late}");
        let early = warning(Timestamp(wall_us + hour)).unwrap();
        assert!(early.contains("min ahead"), "{early}");
    }

    #[test]
    fn a_boot_id_is_32_digits_or_nothing() {
        let text = "8a5b6c7d-0000-1111-2222-333344445555\n";
        assert_eq!(parse_boot_id(text).unwrap()[..2], [0x8a, 0x5b]);
        for bad in ["", "8a5b", "zz5b6c7d-0000-1111-2222-333344445555"] {
            assert_eq!(parse_boot_id(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn timestamps_increase_despite_clock_jumps_and_restarts(
            steps in proptest::collection::vec((0u8..7, 0u64..10 * DAY), 1..200)
        ) {
            let (clock, mut timestamper) = fresh();
            let mut saved = timestamper.anchor();
            let mut last = timestamper.next();
            for (step, us) in steps {
                match step {
                    0 => clock.advance_us(us),
                    1 => clock.set_wall_us(us * 1_000),
                    2 => clock.reboot(),
                    3 => saved = timestamper.anchor(),
                    4 => jump_boottime(&clock, us.cast_signed()),
                    5 => jump_boottime(&clock, -us.cast_signed()),
                    _ => timestamper = Timestamper::restore(clock.clone(), Some(&saved), last),
                }
                let now = timestamper.peek();
                prop_assert!(now >= last);
                prop_assert!(timestamper.now() >= now);
                let timestamp = timestamper.next();
                prop_assert!(timestamp > last && timestamp >= now);
                last = timestamp;
            }
        }
    }
}
