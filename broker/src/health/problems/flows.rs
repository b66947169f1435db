//! The rates at which messages enter and leave each subscription, counted from its ledger.
//!
//! It keeps the collections of about the last minute. That is at most 32 steps of 32 bytes for a subscription, and none
//! for an idle one.

use std::collections::{BTreeMap, VecDeque};

use millpond_protocol::{SubscriptionId, Timestamp};
use millpond_queue::Flow;

const PERIOD_MS: u64 = 60_000;
/// A minute has fewer collections, unless the broker's clock is slow or manual.
const STEPS_MAX: usize = 32;
/// A shorter time gives no rates and no trend.
const PERIOD_MS_MIN: u64 = 10_000;
/// Consumers that are faster than the arrivals by a smaller factor only keep up with them.
const LEAD_MIN: f64 = 1.02;

#[derive(Default)]
pub(crate) struct Flows {
    /// The start of the period, and the end of each collection in it.
    times: VecDeque<Timestamp>,
    /// The flows that were not empty, each with the end of its collection, oldest first.
    steps: BTreeMap<SubscriptionId, VecDeque<(Timestamp, Flow)>>,
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub(crate) struct Rates {
    pub in_per_s: f64,
    pub out_per_s: f64,
    pub dropped_per_s: f64,
    pub dropped: u64,
    /// How much faster than the arrivals the consumers have been since they were furthest behind. A burst that is being
    /// worked off therefore counts as falling, although `in_per_s` has it for the whole period.
    pub lead_per_s: Option<f64>,
}

impl Flows {
    /// Forgets everything, because the next collection does not follow on from the last.
    pub fn restart(&mut self, now: Timestamp) {
        self.times = [now].into();
        self.steps.clear();
    }

    /// Takes in a collection, and forgets those that have left the period.
    pub fn update(&mut self, flows: Vec<(SubscriptionId, Flow)>, now: Timestamp) {
        self.times.push_back(now);
        for (id, flow) in flows {
            self.steps.entry(id).or_default().push_back((now, flow));
        }
        let is_over = |end: &Timestamp| now.ms_since(*end) >= PERIOD_MS;
        while self.times.len() > STEPS_MAX + 1 || self.times.get(1).is_some_and(is_over) {
            self.times.pop_front();
        }
        let start = self.times[0];
        self.steps.retain(|_, steps| {
            steps.retain(|(end, _)| *end > start);
            !steps.is_empty()
        });
    }

    /// Returns a subscription's rates, unless too little has been collected.
    pub fn rates(&self, id: SubscriptionId) -> Option<Rates> {
        let start = *self.times.front()?;
        let end = *self.times.back()?;
        if end.ms_since(start) < PERIOD_MS_MIN {
            return None;
        }
        // Follow the arrivals less the consumers' work, and note the last time at which that was at its highest. Cancels
        // and drops shorten a backlog too, but say nothing about when the consumers will be done.
        let mut total = Flow::default();
        let mut at_peak = total;
        let mut peak_at = start;
        let behind = |flow: Flow| flow.entered - flow.finished as i64;
        let mut steps = self.steps.get(&id).into_iter().flatten().peekable();
        for &time in &self.times {
            if let Some((_, flow)) = steps.next_if(|(end, _)| *end == time) {
                total.entered += flow.entered;
                total.finished += flow.finished;
                total.dropped += flow.dropped;
            }
            if behind(total) >= behind(at_peak) {
                at_peak = total;
                peak_at = time;
            }
        }
        let per_second = |count: f64, since| count * 1_000.0 / end.ms_since(since) as f64;
        let entered = (total.entered - at_peak.entered).max(0) as f64;
        let finished = (total.finished - at_peak.finished) as f64;
        let is_falling = end.ms_since(peak_at) >= PERIOD_MS_MIN && finished > entered * LEAD_MIN;
        Some(Rates {
            in_per_s: per_second(total.entered.max(0) as f64, start),
            out_per_s: per_second(total.finished as f64, start),
            dropped_per_s: per_second(total.dropped as f64, start),
            dropped: total.dropped,
            lead_per_s: is_falling.then(|| per_second(finished - entered, peak_at)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: SubscriptionId = SubscriptionId(1);

    /// Returns the flows after collections 2 s apart, each of (entered, finished, dropped).
    fn after(steps: impl IntoIterator<Item = (i64, u64, u64)>) -> Flows {
        let mut flows = Flows::default();
        flows.restart(Timestamp(0));
        for (number, (entered, finished, dropped)) in (1..).zip(steps) {
            let flow =
                Some(Flow { entered, finished, dropped }).filter(|it| *it != Flow::default());
            let flows_now = flow.map(|flow| (ID, flow)).into_iter().collect();
            flows.update(flows_now, Timestamp(0).plus_ms(number * 2_000));
        }
        flows
    }

    fn lead(parts: &[&[(i64, u64, u64)]]) -> Option<f64> {
        after(parts.concat()).rates(ID).unwrap().lead_per_s
    }

    #[test]
    fn rates_cover_the_last_minute_and_need_ten_seconds() {
        assert_eq!(after([(40, 10, 30); 4]).rates(ID), None);
        let flows = after([&[(900, 0, 0); 5][..], &[(40, 10, 30); 30]].concat());
        let rates = flows.rates(ID).unwrap();
        assert_eq!((rates.in_per_s, rates.out_per_s, rates.dropped_per_s), (20.0, 5.0, 15.0));
        assert_eq!((rates.dropped, rates.lead_per_s), (900, None));
        assert_eq!(flows.rates(SubscriptionId(2)).unwrap().in_per_s, 0.0);
        assert!(after([&[(1, 1, 1)][..], &[(0, 0, 0); 30]].concat()).steps.is_empty());
    }

    #[test]
    fn a_backlog_falls_at_the_pace_since_its_peak() {
        assert_eq!(lead(&[&[(2_000, 0, 0)], &[(0, 40, 0); 5]]), Some(20.0));
        assert_eq!(lead(&[&[(0, 0, 0); 25], &[(10, 40, 0); 5]]), Some(15.0));
    }

    #[test]
    fn a_backlog_that_grows_in_batches_or_only_wavers_does_not_fall() {
        let batch = [(100, 10, 0), (0, 10, 0), (0, 10, 0), (0, 10, 0), (0, 10, 0)];
        assert_eq!(lead(&[&batch[..]; 6]), None);
        assert_eq!(lead(&[&[(205, 200, 0)], &[(199, 200, 0); 9]]), None);
    }
}
