//! Checks that a request does not make a topic's limit evict messages, and estimates the room that the limit leaves.
//!
//! `rules/capacity/room.rs` decides what counts towards the limit.

use millpond_protocol::control::RedriveTarget;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{ErrorCode, Offset, TopicId, WireError};

use crate::admit::check_size;
use crate::queue::Queue;
use crate::record::StartPosition;
use crate::state::offsets::mask::Mask;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

impl Queue {
    /// Refuses the edited copy of a dead letter if the topic's limit would evict a message for it. A topic that refuses
    /// publishes is left to admission.
    pub(crate) fn check_evicts_nothing(&self, id: TopicId, size: u64) -> Result<(), WireError> {
        let topic = self.topics.get(&id);
        let Some(topic) = topic.filter(|topic| topic.config.on_limit != OnLimit::RefusePublish)
        else {
            return Ok(());
        };
        check_size(topic, size)?;
        if self.has_room(topic, topic.admitted + Usage::of(1, size)) {
            return Ok(());
        }
        let text = "the topic has reached its limit, so the dead letter was kept; wait until consumers catch up, or raise the limit";
        Err(WireError::new(ErrorCode::BacklogLimit, text))
    }

    /// Checks that a new subscription can start at `start`. Finished messages that are still stored count again for it.
    ///
    /// # Errors
    /// Fails if the topic's limit would then evict the oldest messages, which other subscriptions are waiting for.
    pub fn check_start(&self, id: TopicId, start: StartPosition) -> Result<(), WireError> {
        self.check_revival(id, start, "a subscription")
    }

    /// Checks that a replay from `start` can do without losing a message.
    ///
    /// # Errors
    /// Fails like [`Self::check_start`].
    pub fn check_replay(&self, id: TopicId, start: StartPosition) -> Result<(), WireError> {
        self.check_revival(id, start, "a replay")
    }

    fn check_revival(
        &self,
        id: TopicId,
        start: StartPosition,
        subject: &str,
    ) -> Result<(), WireError> {
        let topic = self.topics.get(&id).filter(|topic| {
            topic.config.on_limit != OnLimit::RefusePublish && topic.stored().exceeds(&topic.config)
        });
        let Some(topic) = topic else {
            return Ok(());
        };
        let start = topic.start_offset(start);
        let blocks = topic.sizes.blocks(start..topic.next);
        let revived = blocks.map(|(key, block)| {
            let counted_or_gone = self.needed_mask(topic, key) | topic.reclaimed.mask(key);
            block.sum(&(Mask::starting_at(key, start) & !counted_or_gone))
        });
        let revived: Usage = revived.sum();
        if revived.messages == 0 || self.has_room(topic, revived) {
            return Ok(());
        }
        let text = format!(
            "{subject} that starts at offset {start} would make {} finished messages count again, and the limit \
             of topic {} would evict waiting ones for them; start it later, such as at `latest`, or raise the limit",
            revived.messages, topic.name
        );
        Err(WireError::new(ErrorCode::LimitReached, text))
    }

    /// Returns how many of these dead letters a redrive would find room for. If all fit, it adds how many more of their
    /// average size would. Returns `None` if no limit applies to them.
    #[must_use]
    pub fn redrive_room(
        &self,
        dead: TopicId,
        offsets: &[Offset],
        target: RedriveTarget,
    ) -> Option<u64> {
        let mut limited = None;
        let mut fitting = 0;
        let mut added = Usage::default();
        for offset in offsets {
            let letter = self.dead_letter_at(dead, *offset);
            let arrival = letter.and_then(|letter| self.arrival(dead, offset.0, &letter, target));
            let Some((topic, new)) = arrival else {
                fitting += 1;
                continue;
            };
            let (config, held) = *limited.get_or_insert_with(|| (&topic.config, self.held(topic)));
            if !(held + added + new).exceeds(config) {
                fitting += 1;
                added += new;
            }
        }
        let (config, held) = limited?;
        if fitting < offsets.len() as u64 {
            return Some(fitting);
        }
        let more = |max: Option<u64>, held: u64, added: u64| {
            let left = max?.saturating_sub(held + added);
            left.saturating_mul(fitting).checked_div(added)
        };
        let by_count = more(config.max_messages, held.messages, added.messages);
        let by_bytes = more(config.max_bytes, held.bytes, added.bytes);
        let more = by_count.into_iter().chain(by_bytes).min()?;
        Some(fitting.saturating_add(more))
    }

    /// Estimates the offset below which messages must go for the topic to fit its limit, or returns 0 if it fits. It goes
    /// by offset alone. `sums` may divide the trimmed redriven messages into parts, each with its end and its sum, so that
    /// only one part has to be read.
    pub(crate) fn eviction_end(&self, topic: &Topic, sums: &[(u64, Usage)]) -> u64 {
        let config = &topic.config;
        if !topic.stored().exceeds(config) {
            return 0;
        }
        let mut left = self.held(topic);
        let mut end = 0;
        for &(part_end, sum) in sums {
            if !(left - sum).exceeds(config) {
                break;
            }
            left -= sum;
            end = part_end;
        }
        for (offset, size) in topic.returned.messages(end..topic.first) {
            if !left.exceeds(config) {
                return end;
            }
            left -= Usage::of(1, size);
            end = offset + 1;
        }
        for (key, needed) in &self.measured(topic).blocks {
            // Pass over whole blocks while the rest is still too much; go through the last one message by message.
            let whole = self.held_in_block(topic, *key, needed);
            if (left - whole).exceeds(config) {
                left -= whole;
                continue;
            }
            for (offset, counted) in self.held_messages(topic, *key) {
                if !left.exceeds(config) {
                    break;
                }
                left -= counted;
                end = offset + 1;
            }
            break;
        }
        end
    }
}
