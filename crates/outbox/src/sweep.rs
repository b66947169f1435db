//! Gives other topics and keys a turn while the oldest rows fill every round.
//!
//! A *sweep* is a series of rounds, each of which passes over the topics and keys that filled the earlier ones. It ends
//! with the first round that is not full, which has reached the newest rows. A round still takes the oldest rows of each
//! key, so their order is kept.
//!
//! The table has no index by topic, so a sweep reads the whole backlog. The pause after it is a multiple of that cost,
//! and draining a backlog therefore stays linear in its size.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{SWEEP_KEYS_MAX, SWEEP_PAUSE_FACTOR, SWEEP_SKIPS_MAX};
use crate::round::Skips;
use crate::row::Row;

pub struct Sweep {
    /// The topics that have had their turn. If one has lanes, only those keys have had it.
    served: BTreeMap<String, Vec<String>>,
    /// The time that this sweep's fetches have taken.
    cost: Duration,
    next_at: Instant,
}

impl Sweep {
    pub const fn new(now: Instant) -> Self {
        Self { served: BTreeMap::new(), cost: Duration::ZERO, next_at: now }
    }

    pub fn is_running(&self) -> bool {
        !self.served.is_empty()
    }

    /// Returns the topics and keys that the next round must pass over.
    pub fn skips(&self) -> Skips<'_> {
        let mut skips = Skips::default();
        for (topic, lanes) in &self.served {
            if lanes.is_empty() {
                skips.topics.push(topic)
            } else {
                skips.lanes.extend(lanes.iter().map(String::as_str))
            }
        }
        skips
    }

    /// Records a fetch that `took` this long. `full` has its rows if it reached a limit.
    pub fn advance(&mut self, full: Option<&[Row]>, took: Duration, now: Instant) {
        if self.is_running() {
            self.cost += took;
        } else if now < self.next_at {
            return;
        }
        match full {
            Some(rows) if self.served.len() < SWEEP_SKIPS_MAX => self.serve(rows),
            _ => *self = Self::new(now + self.cost * SWEEP_PAUSE_FACTOR),
        }
    }

    /// Ends the turn of each topic that has at least the average share of `rows`. If it has busy keys, only their
    /// turn ends.
    fn serve(&mut self, rows: &[Row]) {
        let mut topics: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
        for row in rows {
            topics.entry(&row.topic).or_default().push(row);
        }
        let average = rows.len().div_ceil(topics.len().max(1));
        for (topic, mut rows) in topics.into_iter().filter(|(_, rows)| rows.len() >= average) {
            rows.sort_unstable_by(|a, b| a.key.cmp(&b.key));
            let keys = rows.chunk_by(|a, b| a.key == b.key);
            let busy = keys.filter(|key| key.len() > 1 && key.len() * SWEEP_KEYS_MAX >= rows.len());
            let lanes = self.served.entry(topic.to_owned()).or_default();
            let before = lanes.len();
            lanes.extend(busy.filter_map(|key| key[0].lane()));
            if lanes.len() == before || lanes.len() > SWEEP_KEYS_MAX {
                lanes.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::Columns;

    const TOOK: Duration = Duration::from_millis(10);

    fn rows(names: &[(&str, &str)]) -> Vec<Row> {
        let row =
            |&(topic, key)| Columns { topic, key: Some(key), ..Columns::default() }.into_row(0, 0);
        names.iter().map(row).collect()
    }

    fn skips(sweep: &Sweep) -> String {
        let Skips { topics, lanes } = sweep.skips();
        [topics, lanes].concat().join(",")
    }

    #[test]
    fn busy_keys_are_passed_over_first_and_then_their_topic() {
        let now = Instant::now();
        let mut sweep = Sweep::new(now);
        for (round, expected) in [
            (rows(&[("a", "1"), ("a", "2"), ("quiet", ""), ("a", "1")]), "a 1"),
            (rows(&[("a", "2"), ("a", "3"), ("a", "2"), ("a", "3")]), "a 1,a 2,a 3"),
            (rows(&[("a", "4"), ("a", "5")]), "a"),
            (rows(&[("b", ""), ("b", "")]), "a,b"),
            (rows(&[("c", "1"), ("c", "2")]), "a,b,c"),
        ] {
            sweep.advance(Some(&round), TOOK, now);
            assert_eq!(skips(&sweep), expected);
        }
    }

    #[test]
    fn the_pause_after_a_sweep_grows_with_its_cost() {
        let now = Instant::now();
        let round = rows(&[("a", "")]);
        let mut sweep = Sweep::new(now);
        sweep.advance(Some(&round), TOOK, now);
        sweep.advance(None, TOOK, now);
        for (later, runs) in [(TOOK, false), (TOOK * SWEEP_PAUSE_FACTOR, true)] {
            sweep.advance(Some(&round), TOOK, now + later);
            assert_eq!(sweep.is_running(), runs);
        }
    }
}
