//! Finds the schedules that publish nothing: those that are paused, and those that the limit on schedules has refused.

use millpond_protocol::limits::SCHEDULES_MAX;
use millpond_protocol::{Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::topic::schedule::RefusedSchedule;

/// The number of refused schedules that are remembered. Further ones are ignored.
const REFUSED_MAX: usize = 100;
/// How long one is remembered after it was last asked for.
const REFUSED_KEPT_MS: u64 = 3_600_000;

/// A schedule that publishes nothing.
#[derive(Copy, Clone, Debug)]
pub struct SilentSchedule<'a> {
    pub name: &'a str,
    pub topic: &'a str,
    /// The time of the first slot that its pause has dropped, or of its first refusal.
    pub since: Timestamp,
}

impl Queue {
    /// Returns the paused schedules that dropped a slot more than `age_ms` ago, in name order. It reads no rows.
    pub fn paused_schedules(
        &self,
        age_ms: u64,
        now: Timestamp,
    ) -> impl Iterator<Item = SilentSchedule<'_>> {
        let paused = self.scheduler.schedules.paused.iter();
        let old = paused.filter(move |(_, since)| now.ms_since(**since) > age_ms);
        old.filter_map(|(name, &since)| {
            let topic = self.schedule_topic(name)?;
            let name = &**name;
            Some(SilentSchedule { name, topic, since })
        })
    }

    /// Returns the schedules that the limit has lately refused, and that have not been created since.
    pub fn refused_schedules(&self, now: Timestamp) -> impl Iterator<Item = SilentSchedule<'_>> {
        let refused = self.scheduler.schedules.refused.iter();
        let recent = refused.filter(move |(_, it)| now.ms_since(it.last_at) < REFUSED_KEPT_MS);
        recent.filter_map(|(name, it)| {
            let name = &**name;
            let since = it.since;
            let topic = &*self.topics.get(&it.topic)?.name;
            Some(SilentSchedule { name, topic, since })
        })
    }

    /// Returns whether the limit may be the reason why a schedule is missing.
    #[must_use]
    pub fn is_schedule_refused(&self, name: &str, now: Timestamp) -> bool {
        self.schedule_names.len() >= SCHEDULES_MAX
            || self.refused_schedules(now).any(|it| it.name == name)
    }

    pub(super) fn note_refused_schedule(&mut self, name: &str, topic: TopicId, now: Timestamp) {
        let refused = &mut self.scheduler.schedules.refused;
        refused.retain(|_, it| now.ms_since(it.last_at) < REFUSED_KEPT_MS);
        let since = refused.remove(name).map_or(now, |it| it.since);
        if refused.len() < REFUSED_MAX {
            let entry = RefusedSchedule { topic, since, last_at: now };
            refused.insert(name.into(), entry);
        }
    }
}
