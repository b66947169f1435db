//! Checks a caller's rights over the members of groups, and answers the queries about groups that `apply` does not need.

use millpond_protocol::call::TokenLimits;
use millpond_protocol::{ErrorCode, Offset, Timestamp, WireError};

use crate::queue::Queue;
use crate::record::{
    BulkRecord, Change, Collection, EditRecord, GroupId, GroupsRecord, Record, Rights,
};
use crate::rules::jobs::groups::{may_edit, needs_whole_reach};
use crate::state::groups::Group;
use crate::state::subscription::Subscription;
use crate::state::subscription::redelivery::NEVER;

impl Queue {
    /// Returns the record to log before a caller's `record` and its `Operator` record, if it may cancel or redrive a
    /// follow-up. Without that, it leaves every follow-up with parts alone.
    #[must_use]
    pub fn rights_record(
        &self,
        record: &Record<'_>,
        limits: &TokenLimits,
    ) -> Option<Record<'static>> {
        let may_cascade = match record {
            Record::Redrive { .. } | Record::Bulk(BulkRecord::Redrive(_)) => true,
            Record::Edit(edit) => match &**edit {
                EditRecord::Edit { change, .. } => self.cascade_of(change).is_some(),
                EditRecord::Resent { .. } => true,
                EditRecord::StartBulkAction(plan) | EditRecord::StartCounted(plan, _) => {
                    self.cascade_of(&plan.change).is_some()
                }
                _ => false,
            },
            _ => false,
        };
        (may_cascade && !self.groups.is_empty()).then(|| {
            let mut scopes = TokenLimits::default();
            scopes.allow.clone_from(&limits.allow);
            Record::Groups(GroupsRecord::Rights(Rights(scopes)))
        })
    }

    /// Checks that a caller may make a change to the parts of the follow-ups among these offsets.
    ///
    /// # Errors
    /// Names a topic of those parts that the caller may not administer.
    pub fn check_reach(
        &self,
        collection: &Collection,
        change: &Change,
        offsets: &[Offset],
        limits: &TokenLimits,
    ) -> Result<(), WireError> {
        for offset in offsets.iter().filter(|_| needs_whole_reach(change)) {
            let reached = self.cascade_from(collection, change, offset.0);
            let group = reached.and_then(|(id, _)| self.groups.get(id));
            let mut queues = group.iter().flat_map(|group| &group.queues);
            if let Some(queue) = queues.find(|queue| !may_edit(limits, &queue.name)) {
                let text = format!(
                    "this job runs after parts in topic {:?}, and the action would reach them too; \
                     use a token that has admin:{0}",
                    queue.name.topic
                );
                return Err(WireError::new(ErrorCode::Unauthorized, text));
            }
        }
        Ok(())
    }

    /// Returns whether a group is in use, or may have a dead part that can be retried.
    pub(crate) fn is_kept(&self, id: GroupId, group: &Group) -> bool {
        !group.is_forgotten() && (group.first_dead.is_some() || self.is_in_use(id, group))
    }

    /// Returns the due time to show for a message. That of a waiting follow-up is its deadline.
    pub(crate) fn shown_due(
        &self,
        sub: &Subscription,
        offset: u64,
        due: Option<Timestamp>,
    ) -> Option<Timestamp> {
        match due {
            Some(NEVER) => {
                Some(self.groups.get(self.groups.id_at((sub.topic, Offset(offset))))?.deadline)
            }
            other => other,
        }
    }
}
