//! The groups of jobs: each follow-up with its parts, and the work that is due on them.
//!
//! The tables belong to the queue and not to a subscription, because a group outlasts the deletion of any of its queues.
//!
//! Invariants:
//!
//! - A group's counts are those of its rows in `parts`, whose indexes are `0..total`, unless it is being removed.
//! - Every group has one row in `agenda`. If its follow-up waits, that is due by the deadline.
//! - Every follow-up and every part has one row in `links`, at its present offset.
//! - A part's row agrees with its subscription, unless a row of `reviews` covers it.

mod rows;

use std::borrow::Cow;
use std::hash::Hasher;
use std::ops::{Range, RangeInclusive};

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use siphasher::sip128::{Hasher128, SipHasher13};

pub use self::rows::{
    Cascade, CascadeKind, Counts, Deleted, FollowUpCopy, Group, KeyHolder, Link, Moved, Part,
    PartId, PartState, QueueName, Review,
};
use crate::record::{GroupId, Rights};
use crate::state::subscription::history::JobResult;
use crate::table::{BoxedTable, Owner, Store, Table, TableId, owns_tables};

/// A message in one subscription.
pub type Place = (SubscriptionId, u64);

#[derive(Debug)]
pub struct Groups {
    pub rows: BoxedTable<GroupId, Group>,
    pub parts: Table<PartId, Part>,
    /// Copies of the parts' results, which outlast their history.
    pub results: Table<PartId, JobResult>,
    /// Keyed by [`key_in_group`].
    pub keys: Table<u128, KeyHolder>,
    pub links: Table<Place, Link>,
    /// Keyed by `Group::visit_at` and `Group::serial`.
    pub agenda: Table<(Timestamp, u64), GroupId>,
    /// By subscription, the members of which too many have changed at once.
    pub reviews: Table<u64, Review>,
    /// Keyed like the operators of `SharedHistory`. A row goes when its task ends.
    pub rights: Table<u128, Rights>,
    /// Every offset that a follow-up has had, except its first.
    pub copies: Table<(TopicId, Offset), FollowUpCopy>,
    /// By `GroupMembers::known_as`. A row goes with its last member.
    pub deleted: Table<u64, Deleted>,
    /// The rights behind the record that is being applied. `None` between records.
    pub acting: Option<Rights>,
}

owns_tables!(Groups: rows, parts, results, keys, links, agenda, reviews, rights, copies, deleted);

impl Groups {
    /// Creates the queue's tables 20 to 29.
    pub fn new(store: &Store) -> Self {
        let table = |number| TableId(Owner::Queue, number);
        Self {
            rows: Table::new(table(20), store),
            parts: Table::new(table(21), store),
            results: Table::new(table(22), store),
            keys: Table::new(table(23), store),
            links: Table::new(table(24), store),
            agenda: Table::new(table(25), store),
            reviews: Table::new(table(26), store),
            rights: Table::new(table(27), store),
            copies: Table::new(table(28), store),
            deleted: Table::new(table(29), store),
            acting: None,
        }
    }

    /// Adds a group, to be visited at its `visit_at`.
    pub fn insert(&mut self, id: GroupId, group: Group) {
        self.agenda.insert((group.visit_at, group.serial), id);
        self.rows.insert(id, Box::new(group));
    }

    /// Removes a group that has no parts left.
    pub fn remove(&mut self, id: GroupId) {
        if let Some(group) = self.rows.remove(id) {
            self.agenda.delete((group.visit_at, group.serial));
            let mut offset = Offset(group.offset(id));
            self.edit_link((group.home.id, offset.0), |link| link.is_follow_up = false);
            while let Some(copy) = self.copies.remove((id.0, offset)) {
                offset = copy.previous;
            }
        }
    }

    /// Sets the time of a group's next visit.
    pub fn schedule(&mut self, id: GroupId, at: Timestamp) {
        let replace = |it: &mut Group| (std::mem::replace(&mut it.visit_at, at), it.serial);
        if let Some((before, serial)) = self.rows.edit(id, replace) {
            self.agenda.delete((before, serial));
            self.agenda.insert_new((at, serial), id);
        }
    }

    /// Changes the link of a message, and removes it if nothing is left of it.
    pub fn edit_link(&mut self, place: Place, edit: impl FnOnce(&mut Link)) {
        let mut link = self.link(place).unwrap_or_default();
        edit(&mut link);
        if link == Link::default() {
            self.links.remove(place);
        } else {
            self.links.insert(place, link);
        }
    }

    /// Adds to the members of a subscription that must be compared with their messages.
    pub fn review(&mut self, id: SubscriptionId, review: Review) {
        let widen = |known: &mut Review| {
            known.from = known.from.min(review.from);
            known.end = known.end.max(review.end);
            known.erased_below = known.erased_below.max(review.erased_below);
        };
        if self.reviews.edit(id.0.into(), widen).is_none() {
            self.reviews.insert_new(id.0.into(), review);
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn get(&self, id: GroupId) -> Option<Cow<'_, Group>> {
        self.rows.get(id)
    }

    /// Returns the name of the group whose follow-up is, or once was, at this place. Any other place is returned as it is.
    pub fn id_at(&self, place: (TopicId, Offset)) -> GroupId {
        let copy = (!self.copies.is_empty()).then(|| self.copies.get(place));
        (place.0, copy.flatten().map_or(place.1, |it| it.origin))
    }

    /// Returns those of a subscription's `offsets` that are follow-ups.
    pub fn follow_ups(&self, id: SubscriptionId, offsets: Range<u64>) -> impl Iterator<Item = u64> {
        let links = self.links.range((id, offsets.start)..(id, offsets.end));
        links.filter_map(|((_, offset), link)| link.is_follow_up.then_some(offset))
    }

    /// Returns the deleted subscriptions of a topic that have members, whether or not another has taken those over.
    pub fn deleted_in(&self, topic: TopicId) -> impl Iterator<Item = (SubscriptionId, Deleted)> {
        let rows = self.deleted.range(..).filter(move |it| it.1.topic == topic);
        rows.map(|(id, row)| (SubscriptionId(id as u32), row.into_owned()))
    }

    /// Returns the ID under which a deleted subscription of this name has left members.
    pub fn left_by(&self, topic: TopicId, name: &str) -> Option<SubscriptionId> {
        (self.deleted_in(topic)).find_map(|(id, row)| (*row.name == *name).then_some(id))
    }

    pub fn link(&self, place: Place) -> Option<Link> {
        self.links.get(place).map(|link| *link)
    }

    /// Returns the offsets of a subscription's follow-ups and parts.
    pub fn members(&self, id: SubscriptionId) -> impl Iterator<Item = u64> {
        let places = self.links.keys((id, 0)..=(id, u64::MAX));
        places.map(|(_, offset)| offset)
    }

    /// Returns when a step will next have work, which may be in the past.
    pub fn next_due(&self) -> Option<Timestamp> {
        if self.reviews.is_empty() {
            self.agenda.first_in(..).map(|(at, _)| at)
        } else {
            Some(Timestamp(0))
        }
    }
}

/// Returns the keys of a group's parts from an index on.
pub fn parts_from(group: GroupId, index: u32) -> RangeInclusive<PartId> {
    let part = |index| PartId { group, index };
    part(index)..=part(u32::MAX)
}

/// Returns the digest of a part key. The log stores this in place of the key.
pub fn key_digest(key: &[u8]) -> u128 {
    let mut hasher = SipHasher13::new();
    hasher.write(key);
    hasher.finish128().as_u128()
}

/// Returns the row of `Groups::keys` for the digest of a part key.
pub fn key_in_group((topic, offset): GroupId, digest: u128) -> u128 {
    let mut hasher = SipHasher13::new_with_keys(topic.0.into(), offset.0);
    hasher.write(&digest.to_le_bytes());
    hasher.finish128().as_u128()
}
