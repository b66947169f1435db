//! Derives one time from the clocks of several members, so that no single clock decides.
//!
//! A member's *estimate* is the cluster's time as it has kept it since a leader last confirmed it, or, after a reboot,
//! its wall clock. When estimates conflict and no majority decides, the earlier one wins: a time that is late can be
//! corrected, while a message that has expired is gone.

use millpond_protocol::Timestamp;

use crate::cluster::peer::messages::ClockReading;
use crate::host::clock::AGREEMENT_US;

/// The time that several clocks indicate.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    pub time: Timestamp,
    /// Whether enough of them support it that one more clock need not be waited for.
    pub is_certain: bool,
    /// Whether any member has kept the time. Otherwise it rests on wall clocks alone.
    pub is_kept: bool,
}

/// Chooses the cluster's time. Returns `None` if there are fewer than two readings to compare.
pub fn choose(readings: &[ClockReading]) -> Option<Choice> {
    let estimate = |reading: &ClockReading| reading.kept.unwrap_or(reading.wall);
    let median = lower_median(readings.iter().map(estimate).collect())?;
    let (time, is_certain) = match readings {
        [] | [_] => return None,
        // Two cannot outvote each other. Elapsed time is better evidence than a wall clock after a reboot.
        [a, b] => (a.kept.xor(b.kept).unwrap_or(median), agree(estimate(a), estimate(b))),
        // The median ignores one wrong clock. It is also held back by a member that has not rebooted, and by whose wall
        // clock too no more time has passed. That member may have been paused, so the result is not certain.
        _ => {
            let is_witness = |reading: &&ClockReading| {
                reading.wall.0 <= estimate(reading).0.saturating_add(AGREEMENT_US)
            };
            let witnesses = readings.iter().filter(is_witness);
            let latest = witnesses.filter_map(|reading| reading.kept).max();
            let time = latest.map_or(median, |latest| latest.min(median));
            (time, agree(time, median))
        }
    };
    Some(Choice {
        time,
        is_certain,
        is_kept: readings.iter().any(|reading| reading.kept.is_some()),
    })
}

/// Returns the median of the wall clocks. Of two middle ones, the cluster's time `now` picks the nearer, or itself if
/// it lies between them.
pub fn common_wall(readings: &[ClockReading], now: Option<Timestamp>) -> Option<Timestamp> {
    let mut walls: Vec<_> = readings.iter().map(|reading| reading.wall).collect();
    if walls.len().is_multiple_of(2) {
        walls.push(now?);
    }
    lower_median(walls)
}

pub fn agree(a: Timestamp, b: Timestamp) -> bool {
    a.0.abs_diff(b.0) <= AGREEMENT_US
}

fn lower_median(mut times: Vec<Timestamp>) -> Option<Timestamp> {
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u64) -> Timestamp {
        Timestamp(number * 86_400_000_000)
    }

    fn rebooted(wall: u64) -> ClockReading {
        ClockReading { wall: day(wall), kept: None, is_confirmed: false }
    }

    fn running(kept: u64, wall: u64) -> ClockReading {
        ClockReading { kept: Some(day(kept)), ..rebooted(wall) }
    }

    /// Asserts the choice, in every rotation of the readings.
    #[track_caller]
    fn assert_chooses(readings: &[ClockReading], expected: u64, is_certain: bool) {
        let mut readings = readings.to_vec();
        for _ in 0..readings.len() {
            let choice = choose(&readings).unwrap();
            assert_eq!((choice.time, choice.is_certain), (day(expected), is_certain));
            readings.rotate_left(1);
        }
    }

    #[test]
    fn one_wrong_clock_of_three_changes_nothing() {
        for wrong in [0, 70, 130] {
            for wrong in [rebooted(wrong), running(100, wrong), running(wrong, wrong)] {
                for second in [rebooted(100), running(100, 100)] {
                    assert_chooses(&[wrong, second, running(100, 100)], 100, true);
                }
            }
            assert_chooses(&[rebooted(wrong), rebooted(100), rebooted(100)], 100, true);
        }
    }

    #[test]
    fn of_two_members_the_one_that_has_not_rebooted_decides_for_the_moment() {
        for wrong in [70, 130] {
            assert_chooses(&[rebooted(wrong), running(100, 100)], 100, false);
            assert_chooses(&[rebooted(100), running(100, wrong)], 100, true);
        }
    }

    #[test]
    fn of_two_rebooted_members_the_earlier_clock_decides_for_the_moment() {
        assert_chooses(&[rebooted(100), rebooted(130)], 100, false);
        assert_chooses(&[rebooted(130), rebooted(130)], 130, true);
    }

    #[test]
    fn a_member_that_saw_no_time_pass_holds_the_others_back_until_its_wall_clock_moves() {
        assert_chooses(&[rebooted(130), rebooted(130), running(100, 100)], 100, false);
        assert_chooses(&[rebooted(130), rebooted(130), running(100, 130)], 130, true);
    }

    #[test]
    fn wall_clocks_that_all_step_do_not_move_a_kept_time() {
        assert_chooses(&[running(100, 130); 3], 100, true);
    }

    #[test]
    fn the_common_wall_clock_ignores_the_odd_one() {
        let [right, ahead] = [100, 130].map(rebooted);
        assert_eq!(common_wall(&[ahead, right, right], None), Some(day(100)));
        assert_eq!(common_wall(&[ahead, right], Some(day(99))), Some(day(100)));
        assert_eq!(common_wall(&[ahead, right], None), None);
    }
}
