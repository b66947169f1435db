//! Gives messages their IDs, and finds the message that an ID names. See `state/identities.rs`.

use std::ops::RangeInclusive;

use millpond_protocol::control::{IDENTITY_RUNS_MAX, IdentityRun, StreamHistory};
use millpond_protocol::message_id::MessageId;
use millpond_protocol::{LogIndex, Offset, SessionId, SubscriptionId, Timestamp, TopicId};

use crate::queue::Queue;
use crate::record::{Identity, IdentityRecord, Record};
use crate::state::identities::Identities;

/// Makes the IDs of many messages. It reads one row for all those of a run that come in rising order.
pub struct IdMaker<'a> {
    identities: &'a Identities,
    known: Option<(RangeInclusive<(TopicId, Offset)>, Identity)>,
}

impl IdMaker<'_> {
    /// Returns the ID of the message whose body was published at `body`.
    pub fn id(&mut self, body: (TopicId, Offset)) -> MessageId {
        self.identity(body).id(body)
    }

    /// Returns the identity under which an offset was given out.
    pub fn identity(&mut self, place: (TopicId, Offset)) -> Identity {
        if let Some((places, identity)) = &self.known
            && places.contains(&place)
        {
            return *identity;
        }
        let (identity, last) = self.identities.of(place);
        self.known = Some((place..=(place.0, last), identity));
        identity
    }
}

impl Queue {
    /// Tells the queue the ID of its log. Call it before the first record is applied.
    pub fn set_store_id(&mut self, store_id: &[u8; 16]) {
        self.identities.store = Identity::of(store_id);
    }

    /// Returns whether this log may have had that store ID before a restore or a recovery. Below `Level::Tasks`, any
    /// other ID than its own may be a former one.
    #[must_use]
    pub fn may_descend_from(&self, store_id: &[u8; 16]) -> bool {
        self.identities.may_be_former_store(Identity::of(store_id))
    }

    /// Returns the record that begins an identity, which must be random.
    #[must_use]
    pub fn identity_record(&self, identity: Identity) -> Record<'static> {
        let store = self.identities.store;
        Record::Identity(IdentityRecord { identity, store })
    }

    /// Returns the identity of new messages, unless none has been logged yet.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        self.identities.current()
    }

    /// Returns the identity that the log had after an applied entry. From `Level::Holds` on, a result for the last entry
    /// stays the same for a million starts.
    #[must_use]
    pub fn identity_at(&self, index: LogIndex) -> Option<Identity> {
        self.identities.of_entry(index)
    }

    #[must_use]
    pub fn id_maker(&self) -> IdMaker<'_> {
        IdMaker { identities: &self.identities, known: None }
    }

    /// Returns the ID of the message whose body was published at `body`.
    #[must_use]
    pub fn message_id(&self, body: (TopicId, Offset)) -> MessageId {
        self.id_maker().id(body)
    }

    /// Returns where the message with this ID was published, or `None` if the ID is from another log, or from a part of
    /// this one that is lost.
    #[must_use]
    pub fn place_of(&self, id: MessageId) -> Option<(TopicId, Offset)> {
        let (identity, topic, offset) = id.parts();
        let identity = Identity(identity);
        let place = (topic, offset);
        (identity.id(place) == id && self.identities.names(identity, place)).then_some(place)
    }

    /// Returns the identities of a stream's messages, and its last commit.
    #[must_use]
    pub fn stream_history(&self, id: SubscriptionId, now: Timestamp) -> Option<StreamHistory> {
        let sub = self.subscriptions.get(&id)?;
        let topic = sub.topic;
        let identities = &self.identities;
        let replaced_by = identities.store_replaced_by();
        let mut restored_at = replaced_by.map(|_| Offset(0));
        let mut runs = Vec::new();
        let all = (topic, Offset(0))..=(topic, Offset(u64::MAX));
        for ((_, last), run) in identities.runs.range(all) {
            let end = Offset(last.0.saturating_add(1));
            if replaced_by.is_some_and(|count| run.ended_by <= count) {
                restored_at = Some(end);
            }
            runs.push(IdentityRun { identity: run.identity.0, end });
        }
        runs.drain(..runs.len().saturating_sub(IDENTITY_RUNS_MAX));
        let identity = identities.current().unwrap_or(identities.store).0;
        let committed = Offset(sub.last_commit);
        Some(StreamHistory { topic, runs, identity, restored_at, committed, now })
    }

    #[must_use]
    pub fn topic_of_subscription(&self, id: SubscriptionId) -> Option<TopicId> {
        Some(self.subscriptions.get(&id)?.topic)
    }

    /// Returns the token that the consumer of a session is to use from now on.
    ///
    /// The token of a resumed session includes the current identity. A copy of the log from before this start does not
    /// know that, and refuses the session. Its consumer may hold leases whose names now belong to other messages.
    #[must_use]
    pub fn session_token(&self, id: SessionId) -> Option<u64> {
        let predates_start = id.0 >> 32 < u64::from(self.recovery_epoch);
        let identity = self.identity().filter(|_| predates_start);
        Some(self.sessions.get(&id)?.token ^ identity.map_or(0, |it| u64::from(it.0)))
    }
}
