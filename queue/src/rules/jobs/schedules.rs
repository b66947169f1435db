//! Finds and indexes schedules, and decides whether the job of a slot is unfinished.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::borrow::Cow;

use millpond_protocol::{Offset, TopicId};

use crate::queue::Queue;
use crate::state::topic::schedule::ScheduleRow;

impl Queue {
    /// Returns whether a subscription has yet to finish a message. Without subscriptions, it is unfinished while kept.
    /// `apply` decides by this too.
    pub(crate) fn is_unfinished(&self, topic: TopicId, Offset(offset): Offset) -> bool {
        let Some(topic) = self.topics.get(&topic) else {
            return false;
        };
        if topic.subscriptions.is_empty() {
            offset >= topic.first && !topic.reclaimed.contains(offset)
        } else {
            self.subscriptions_of(topic).any(|sub| !sub.is_finished(offset))
        }
    }

    pub(crate) fn schedule_row(&self, name: &str) -> Option<(TopicId, Cow<'_, ScheduleRow>)> {
        let (topic, id) = *self.schedule_names.get(name)?;
        Some((topic, self.topics.get(&topic)?.schedules.rows.get(id)?))
    }

    /// Rebuilds the indexes of names and of last offsets from the tables. Returns false if they contradict each other.
    pub(crate) fn index_schedules(&mut self) -> bool {
        self.topics.values_mut().all(|topic| {
            let tables = &mut topic.schedules;
            tables.rows.len() == tables.messages.len()
                && tables.rows.range(..).all(|(id, row)| {
                    let last = row.last_offset.map(|offset| (offset.0, id));
                    tables.last_offsets.extend(last);
                    let name = row.name.as_str().into();
                    self.schedule_names.insert(name, (topic.id, id)).is_none()
                })
        })
    }
}
