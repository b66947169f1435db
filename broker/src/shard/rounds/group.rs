//! The open commit group: its limits, its deadline, and adding records to it.

use millpond_protocol::limits::{BATCH_BYTES_TARGET, SETTLE_OFFSETS_MAX};
use millpond_protocol::{ProducerKey, Timestamp};
use millpond_queue::{PublishRecord, Record};
use millpond_wal::storage::Storage;

use super::scale::SCALE_MAX;
use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::planted::{self, Bug};
use crate::shard::respond::Origin;

/// The open group is full, and is committed even if more input is waiting, once it has this many bytes. Slow syncs raise
/// the limit (see `scale`).
pub const GROUP_BYTES_TARGET: usize = 1 << 20;
/// A group of this size takes no further input, however small. With more, a member of 0.6.0 could refuse its entry.
pub const GROUP_BYTES_MAX: usize = (4 << 20) + (512 << 10);
const _: () = assert!(GROUP_BYTES_TARGET * (SCALE_MAX as usize) < GROUP_BYTES_MAX);
/// The open group is full once it has this many records.
pub const GROUP_RECORDS_MAX: usize = 8_192;
/// The open group is full once its acks cover this many offsets. Each offset is looked up even if it is not leased, so
/// applying this many takes about 30 ms.
pub const GROUP_OFFSETS_MAX: u64 = 4 * SETTLE_OFFSETS_MAX;
/// Maximum commit delay for records that no client waits for, such as leases, in microseconds.
pub const LEASE_COMMIT_US: u64 = 5_000;
/// Maximum commit delay for a batch that much more data follows, in microseconds. That data usually fills the group
/// sooner.
///
/// Larger groups need fewer syncs. The batch itself must say that more follows, because a producer with a small window
/// would stall if the broker guessed.
pub const PUBLISH_COMMIT_US: u64 = 2_500;

/// The metadata of one record in the open group.
pub(in crate::shard) struct Pending {
    pub origin: Origin,
    pub kind: u8,
    pub stamp: Timestamp,
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Returns whether the open group should be committed before more input is added.
    #[must_use]
    pub fn is_group_full(&self) -> bool {
        self.is_group_at_size_limit() || self.is_group_full_of_inputs()
    }

    /// Returns whether a small input may still join the open group, even if that is full.
    pub(crate) fn has_room_for_small_input(&self) -> bool {
        self.group.bytes() < GROUP_BYTES_MAX && self.group_offsets < GROUP_OFFSETS_MAX
    }

    pub(crate) fn group_bytes(&self) -> usize {
        self.group.bytes()
    }

    /// Returns whether the open group is full by its size, whatever its work.
    pub(crate) fn is_group_at_size_limit(&self) -> bool {
        self.group_capacity_left() == 0
            || self.pending.len() >= GROUP_RECORDS_MAX
            || self.group_offsets >= GROUP_OFFSETS_MAX
    }

    /// Returns whether a record is in the open group or in flight, whether to the disk or to the cluster.
    #[must_use]
    pub fn has_unapplied_records(&self) -> bool {
        !self.pending.is_empty() || !self.pipeline.is_empty() || self.is_waiting()
    }

    /// Returns how many more bytes fit in the open group.
    #[must_use]
    pub fn group_capacity_left(&self) -> usize {
        let target = GROUP_BYTES_TARGET * self.group_scale.factor() as usize;
        target.saturating_sub(self.group.bytes())
    }

    /// Reserves buffer space for `bytes` more, up to the group's remaining capacity plus the batch that overfills it.
    pub fn reserve_group(&mut self, bytes: usize) {
        self.group.reserve(bytes.min(self.group_capacity_left() + BATCH_BYTES_TARGET));
    }

    /// Reserves buffer space for a full group. Otherwise the buffer would be reallocated twice as it grows.
    pub(in crate::shard) fn reserve_whole_group(&mut self) {
        self.reserve_group(usize::MAX);
    }

    pub(in crate::shard) fn reset_group_flags(&mut self) {
        self.awaited = false;
        self.invalidates_leases = false;
        self.commit_by_us = u64::MAX;
        self.group_offsets = 0;
        self.group_queue_bytes = 0;
        self.group_work = Default::default();
        self.opened.clear();
        self.group_acks = Default::default();
        self.pipeline.is_roll_wanted = false;
    }

    /// Returns the metadata of the group that has just been closed.
    pub(super) fn take_pending(&mut self) -> Vec<Pending> {
        // The next group is usually about as large.
        let next = Vec::with_capacity(self.pending.len());
        std::mem::replace(&mut self.pending, next)
    }

    /// Adds a record that a client is waiting for. The group is committed in this round.
    pub(in crate::shard) fn push(&mut self, record: &Record<'_>, origin: Origin) {
        self.awaited = true;
        let is_overlooked = planted::is(Bug::LeaseBehindEdit) && matches!(record, Record::Edit(_));
        self.invalidates_leases |= !is_overlooked
            && !matches!(
                record,
                Record::Admitted(_)
                    | Record::Append(_)
                    | Record::Keyed(_)
                    | Record::AckAndPublish(_)
                    | Record::Group(_)
                    | Record::Settle { .. }
                    | Record::SettleGroups(_)
                    | Record::Commit { .. }
                    | Record::Lease { .. }
                    | Record::Take(_)
                    | Record::WorkerTake(_)
                    | Record::Schedule(_)
                    | Record::SettleTaken(_)
                    | Record::Reports(_)
                    | Record::Save(_)
                    | Record::Named(_)
            );
        self.put(record, origin);
    }

    /// Adds a record that no client is waiting for.
    pub(in crate::shard) fn push_unawaited(&mut self, record: &Record<'_>) {
        self.push_within(record, Origin::Own, LEASE_COMMIT_US);
    }

    /// Adds a record, and makes sure that the group is committed within `us` microseconds.
    pub(in crate::shard) fn push_within(&mut self, record: &Record<'_>, origin: Origin, us: u64) {
        self.commit_within(us);
        self.put(record, origin);
    }

    pub(in crate::shard) fn commit_within(&mut self, us: u64) {
        let now = self.timestamper.clock().boottime_us();
        self.commit_by_us = self.commit_by_us.min(now.saturating_add(us));
    }

    /// Adds a record to the open group, and returns its expected work.
    pub(in crate::shard) fn put(&mut self, record: &Record<'_>, origin: Origin) -> u64 {
        let stamp = self.timestamper.next();
        let kind = record.kind();
        self.scratch.clear();
        match record {
            Record::Admitted(publish) | Record::Append(publish) => {
                self.group.push(stamp.0, kind, &[&publish.header(), publish.messages]);
            }
            Record::Keyed(keyed) => {
                let header = keyed.frame(&mut self.scratch);
                self.group.push(stamp.0, kind, &[&header, keyed.publish.messages, &self.scratch]);
            }
            Record::AckAndPublish(acking) => {
                let header = acking.frame(&mut self.scratch);
                self.group.push(stamp.0, kind, &[&header, acking.messages, &self.scratch]);
            }
            Record::Group(jobs) => {
                let header = jobs.frame(&mut self.scratch);
                self.group.push(stamp.0, kind, &[&header, jobs.messages, &self.scratch]);
            }
            other => {
                if matches!(other.without_rules(), Record::TopicUpdate { .. }) {
                    self.queue.expect_topic_update(stamp);
                }
                other.encode(&mut self.scratch);
                self.group.push(stamp.0, kind, &[&self.scratch]);
            }
        }
        self.forecast_record(record, &origin);
        self.pending.push(Pending { origin, kind, stamp });
        let work = self.queue.expected_work(record);
        self.group_work.total += work;
        self.group_queue_bytes += self.queue.fixed_bytes_of(record);
        self.touch(record);
        self.group_acks.note(record);
        self.queue.expect(record, stamp);
        work
    }

    /// Notes whether `record` makes the group need a recovery hint, and which producer the hint must include.
    fn touch(&mut self, record: &Record<'_>) {
        if let Some(PublishRecord { topic, producer, .. }) = record.as_publish() {
            let touched = self.touched.get_or_insert_default();
            if touched.last() != Some(&(topic, producer)) {
                touched.push((topic, producer));
            }
            return;
        }
        let outputs = match record.without_rules() {
            Record::AckAndPublish(acking) => &acking.outputs[..],
            Record::Group(jobs) => &jobs.outputs[..],
            Record::TopicCreate { .. }
            | Record::SubscriptionCreate { .. }
            | Record::SqsQueue(_)
            | Record::OpenProducer { .. } => &[],
            _ => return,
        };
        let topics = outputs.iter().map(|output| (output.topic, ProducerKey(0)));
        self.touched.get_or_insert_default().extend(topics);
    }

    /// Ends the open group with a recovery hint, which records counters from the state before the group. If earlier
    /// entries are ever lost, salvage uses the hint to work out their effects.
    pub(in crate::shard) fn add_recovery_hint(&mut self) {
        let Some(touched) = self.touched.take() else {
            return;
        };
        let mut hint = std::mem::take(&mut self.scratch);
        hint.clear();
        let mut record = self.queue.recovery_hint(&touched);
        if let Record::Hint(counters) | Record::IdentifiedHint(counters, _) = &mut record {
            self.pipeline.advance_hint(counters);
        }
        let kind = record.kind();
        record.encode(&mut hint);
        let stamp = self.timestamper.next();
        self.group.push(stamp.0, kind, &[&hint]);
        self.scratch = hint;
        self.pending.push(Pending { origin: Origin::Own, kind, stamp });
    }
}
