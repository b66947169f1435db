//! The model's rules for creating, updating, pausing and seeking subscriptions, opening sessions, and committing stream
//! offsets.

use millpond_protocol::control::MessageState;
use millpond_protocol::name::{check_subscription, default_dead_letter};
use millpond_protocol::policy::{SubscriptionMode, SubscriptionPatch};
use millpond_protocol::{
    ErrorCode, Offset, SessionId, SubscriptionConfig, SubscriptionId, Timestamp, TopicId,
};
use millpond_queue::{Applied, Effect, Keep, StartPosition};

use crate::rules::apply::{Observed, reasons};
use crate::state::*;

impl Model {
    pub fn unknown_sub(&self, id: SubscriptionId) -> Vec<ErrorCode> {
        reasons(&[(!self.subs.contains_key(&id), ErrorCode::UnknownSubscription)])
    }

    pub fn sub_create(
        &mut self,
        topic: TopicId,
        name: &str,
        config: &SubscriptionConfig,
        start: StartPosition,
        applied: &Observed<'_>,
    ) {
        let Some(known) = self.topics.get(&topic) else {
            applied.accepted(&[
                ErrorCode::UnknownTopic,
                ErrorCode::InvalidName,
                ErrorCode::InvalidPolicy,
            ]);
            return;
        };
        let first = known.first;
        let next = known.next();
        let mut dead_topic = String::new();
        let parks = self.is_dead_letter_topic(topic) && config.dead_letter.is_none();
        if config.mode == SubscriptionMode::Queue && !parks {
            let default = default_dead_letter(&known.name, name);
            dead_topic = config.dead_letter.clone().unwrap_or(default);
        }
        let beyond = matches!(start, StartPosition::At(at) if at.0 > next);
        if beyond && applied.code() == Some(ErrorCode::OffsetOutOfRange) {
            return;
        }
        let cycle = self.cycle(topic, &dead_topic);
        let is_stream = config.mode == SubscriptionMode::Stream;
        if is_stream && config.dead_letter.is_some() && applied.code() == Some(ErrorCode::WrongMode)
        {
            return;
        }
        if !applied.accepted(&reasons(&[
            (check_subscription(name).is_err(), ErrorCode::InvalidName),
            (config.check().is_err(), ErrorCode::InvalidPolicy),
            (self.sub_named(topic, name).is_some(), ErrorCode::AlreadyExists),
            (cycle, ErrorCode::DeadLetterCycle),
        ])) {
            return;
        }
        self.make_readers_park(config.dead_letter.as_deref());
        let Applied::SubscriptionCreated(id) = *applied.outcome else {
            panic!("a created subscription has an id: {:?}", applied.outcome);
        };
        self.add_sub(id, topic, name, config, clamp(start, first, next), applied);
        if !dead_topic.is_empty() {
            self.dead_topic(&dead_topic, applied.core);
        }
        self.subs.get_mut(&id).unwrap().dead_topic = dead_topic;
    }

    /// Adds a subscription that has no dead-letter topic yet.
    pub fn add_sub(
        &mut self,
        id: SubscriptionId,
        topic: TopicId,
        name: &str,
        config: &SubscriptionConfig,
        start: u64,
        applied: &Observed<'_>,
    ) {
        self.fresh_id(2, u64::from(id.0));
        let next = self.topics[&topic].next();
        let mut items = vec![Item::default(); next as usize];
        items.iter_mut().take(start as usize).for_each(|item| item.state = State::Gone);
        let gone = self.topics[&topic].gone.clone();
        let cancelled = &self.topics[&topic].cancelled;
        for offset in gone.range(start..).chain(cancelled.range(start..)) {
            items[*offset as usize].state = State::Acked;
        }
        for offset in (start..next)
            .filter(|at| self.topics[&topic].config.retention_ms == 0 && !self.is_held(topic, *at))
        {
            items[offset as usize].state = State::Gone;
        }
        if config.mode == SubscriptionMode::Stream {
            items.clear();
        }
        let sub = Sub {
            id,
            topic,
            name: name.to_owned(),
            config: config.clone(),
            dead_topic: String::new(),
            paused: false,
            start,
            items,
            awaited: Default::default(),
            floor: start,
            committed: start,
            gone: match config.mode {
                SubscriptionMode::Stream => gone,
                SubscriptionMode::Queue => Default::default(),
            },
            line: Vec::new(),
            was_moved: false,
            labels: Default::default(),
            created_at: applied.stamp,
            changed_at: applied.stamp,
            drops_expired: false,
            has_parked: false,
            moves: Vec::new(),
            rules: Default::default(),
            breaker: Default::default(),
            spending: Default::default(),
            last_take_at: None,
        };
        self.subs.insert(id, sub);
    }

    /// Takes the unused default dead-letter topics from the subscriptions of a topic that is named as a target.
    fn make_readers_park(&mut self, target: Option<&str>) {
        let topic = target.and_then(|name| self.topic_named(name));
        let with_letters = Vec::from_iter(self.letters().map(|(.., letter)| letter.sub));
        for sub in self.subs.values_mut().filter(|sub| Some(sub.topic) == topic) {
            if sub.config.dead_letter.is_none() && !with_letters.contains(&sub.id) {
                sub.dead_topic.clear();
            }
        }
    }

    /// Returns whether this topic is a dead-letter topic.
    fn is_dead_letter_topic(&self, id: TopicId) -> bool {
        let topic = &self.topics[&id];
        topic.is_dead || self.subs.values().any(|sub| sub.dead_topic == topic.name)
    }

    /// Returns whether dead letters sent from `topic` to `dead` could end up back in `topic`.
    pub fn cycle(&self, topic: TopicId, dead: &str) -> bool {
        let mut seen = vec![self.topics[&topic].name.clone()];
        let mut ahead = vec![dead.to_owned()];
        while let Some(name) = ahead.pop() {
            if name == seen[0] {
                return true;
            }
            if seen.contains(&name) {
                continue;
            }
            if let Some(id) = self.topic_named(&name) {
                let subs = self.subs.values().filter(|sub| sub.topic == id);
                ahead.extend(subs.map(|sub| sub.dead_topic.clone()));
            }
            seen.push(name);
        }
        false
    }

    pub fn sub_update(
        &mut self,
        id: SubscriptionId,
        patch: &SubscriptionPatch,
        applied: &Observed<'_>,
    ) {
        let Some(sub) = self.subs.get(&id) else {
            applied.accepted(&[ErrorCode::UnknownSubscription]);
            return;
        };
        let new = sub.config.patched(patch);
        let dead_topic = patch.dead_letter.clone().unwrap_or(sub.dead_topic.clone());
        if !sub.is_queue() && patch.dead_letter.is_some() && applied.code().is_some() {
            return;
        }
        let cycle = self.cycle(sub.topic, &dead_topic);
        let has_letters = self.letters().any(|(.., letter)| letter.sub == id);
        let moves = has_letters && dead_topic != sub.dead_topic;
        if applied.accepted(&reasons(&[
            (new.check().is_err(), ErrorCode::InvalidPolicy),
            (cycle, ErrorCode::DeadLetterCycle),
            (moves, ErrorCode::NotEmpty),
        ])) {
            self.make_readers_park(patch.dead_letter.as_deref());
            let sub = self.subs.get_mut(&id).unwrap();
            sub.config = new;
            let old = std::mem::replace(&mut sub.dead_topic, dead_topic.clone());
            let topic = sub.topic;
            let name = sub.name.clone();
            if !dead_topic.is_empty() {
                self.dead_topic(&dead_topic, applied.core);
            }
            let topic = self.topics[&topic].name.clone();
            self.drop_unused(&old, &topic, &name, applied);
        }
    }

    pub fn pause(&mut self, id: SubscriptionId, paused: bool, applied: &Observed<'_>) {
        if applied.accepted(&self.unknown_sub(id)) {
            self.subs.get_mut(&id).unwrap().paused = paused;
            if !paused {
                self.reset_breaker(id);
            }
        }
    }

    pub fn seek(
        &mut self,
        id: SubscriptionId,
        target: StartPosition,
        keep: Keep,
        applied: &Observed<'_>,
    ) {
        let Some(sub) = self.subs.get(&id) else {
            applied.accepted(&[ErrorCode::UnknownSubscription]);
            return;
        };
        let topic = &self.topics[&sub.topic];
        let beyond = matches!(target, StartPosition::At(at) if at.0 > topic.next());
        if beyond && applied.code() == Some(ErrorCode::OffsetOutOfRange) {
            return;
        }
        assert!(applied.accepted(&[]));
        let is_to_latest = target == StartPosition::Latest && keep == Keep::Nothing;
        let target = clamp(target, topic.first, topic.next());
        if !sub.is_queue() {
            let end = if keep == Keep::All { sub.committed } else { target };
            self.move_stream(id, target.min(end), applied);
            return;
        }
        let proposed = self.proposed_of(id).into_iter();
        for lease in proposed {
            self.invalidated.insert((id, lease));
            for session in self.sessions.values_mut().filter(|session| session.sub == id) {
                session.started_at.remove(&lease);
            }
        }
        let passed = &self.subs[&id].items[..target as usize];
        let is_forward = passed.iter().any(|item| !item.is_finished() && !item.has_returned());
        for offset in 0..target {
            let is_kept = match keep {
                Keep::Nothing => false,
                Keep::DueFrom(time) => self.is_due_from(id, offset, time, applied),
                Keep::All => true,
            };
            let item = self.item(id, offset);
            let is_passed =
                is_to_latest || !item.has_returned() || is_forward && item.redriven_before < target;
            if is_passed && !is_kept && !item.is_finished() {
                item.was_moved = true;
                self.revoke(id, offset, Ending::Revoked);
                self.item(id, offset).state = State::Acked;
            }
        }
        let unclaimed = self.unclaimed_from(self.subs[&id].topic, target);
        let sub = self.subs.get_mut(&id).unwrap();
        let topic = &self.topics[&sub.topic];
        for (offset, item) in (0..).zip(&mut sub.items).skip(target as usize) {
            let is_replayed = offset < sub.start
                || unclaimed.contains(&offset)
                || item.state == State::Acked
                || item.state == State::Dead && item.is_parked;
            if is_replayed && !topic.gone.contains(&offset) && !topic.cancelled.contains(&offset) {
                let leases = std::mem::take(&mut item.leases);
                *item = Item {
                    leases_before_seek: leases.len(),
                    leases,
                    was_moved: true,
                    ..Item::default()
                };
            }
        }
        sub.was_moved = true;
        sub.start = sub.start.min(target);
        sub.floor = sub.floor.min(sub.unfinished_after(target));
    }

    /// Returns whether a message became due at or after `time`, or is not due yet. Where the model does not know the due
    /// time, it follows the core.
    fn is_due_from(
        &self,
        id: SubscriptionId,
        offset: u64,
        time: Timestamp,
        applied: &Observed<'_>,
    ) -> bool {
        let sub = &self.subs[&id];
        let item = &sub.items[offset as usize];
        let message = self.message(sub, offset);
        let is_delayed =
            (message.delay_ms > 0 || message.moved_to.is_some()) && message.ready_at() >= time;
        let is_untouched = item.leases.is_empty() && !item.is_rescheduled && !item.has_returned();
        match item.state {
            _ if item.is_finished() => false,
            State::Ready if is_untouched => is_delayed,
            State::Scheduled { from, .. } if from >= time => true,
            State::Scheduled { to, .. } if to < time && !is_delayed => false,
            _ => {
                let status = applied.core.message_status(id, Offset(offset), applied.stamp);
                status.unwrap().state != Some(MessageState::Acked)
            }
        }
    }

    fn move_stream(&mut self, id: SubscriptionId, target: u64, applied: &Observed<'_>) {
        let gone = self.topics[&self.subs[&id].topic].gone.clone();
        let unclaimed = self.unclaimed_from(self.subs[&id].topic, target);
        let sub = self.subs.get_mut(&id).unwrap();
        sub.gone.extend(gone);
        sub.gone.retain(|at| !unclaimed.contains(at));
        sub.start = sub.start.min(target);
        let target = (target..).find(|at| !sub.gone.contains(at)).unwrap_or(target);
        sub.committed = target;
        sub.was_moved = true;
        if let Some(&session) = sub.line.first() {
            let reported = Effect::Active { session, from: Offset(target) };
            assert!(
                applied.effects.contains(&reported),
                "{reported:?} is missing in {:?}",
                applied.effects
            );
            self.sessions.get_mut(&session).unwrap().read = None;
        }
    }

    pub fn session_open(
        &mut self,
        id: SubscriptionId,
        session: SessionId,
        token: u64,
        applied: &Observed<'_>,
    ) {
        if !applied.accepted(&self.unknown_sub(id)) {
            return;
        }
        let sub = self.subs.get_mut(&id).unwrap();
        if !sub.is_queue() {
            sub.line.push(session);
        }
        let is_active = sub.is_queue() || sub.line[0] == session;
        let Applied::SessionOpened {
            session: opened,
            topic,
            subscription,
            mode,
            lease_ms,
            position,
            active,
        } = *applied.outcome
        else {
            panic!("expected a SessionOpened outcome: {:?}", applied.outcome);
        };
        assert_eq!((opened, topic, subscription), (session, sub.topic, id));
        assert_eq!((mode, lease_ms, active), (sub.config.mode, sub.config.lease_ms, is_active));
        if !sub.is_queue() {
            assert_eq!(position.0, sub.committed);
        }
        let opened = Session {
            sub: id,
            token,
            attached: true,
            since: applied.stamp,
            alive: applied.stamp,
            delivered_at: applied.stamp,
            resumed: Timestamp(0),
            taken_back: 0,
            held_max: None,
            max_messages: 0,
            max_bytes: 0,
            sent: Vec::new(),
            begun: 0,
            started_at: Default::default(),
            read: None,
        };
        self.sessions.insert(session, opened);
    }

    /// Applies a stream commit. By I7, the committed offset never moves back except by a seek.
    pub fn commit(
        &mut self,
        id: SubscriptionId,
        session: SessionId,
        next: Offset,
        applied: &Observed<'_>,
    ) {
        let Some(sub) = self.subs.get_mut(&id) else {
            applied.accepted(&[
                ErrorCode::UnknownSubscription,
                ErrorCode::Deleted,
                ErrorCode::SessionEnded,
            ]);
            return;
        };
        let is_queue = sub.is_queue();
        let known = self.sessions.get(&session).is_some_and(|session| session.sub == id);
        let end = self.topics[&sub.topic].next();
        let beyond = next.0 > end;
        if beyond && known && sub.line.first() == Some(&session) && applied.code().is_none() {
            let clamped = Applied::Committed { next: Offset(end) };
            assert_eq!(
                *applied.outcome, clamped,
                "a commit beyond the end must be refused or clamped"
            );
            sub.committed = end;
            return;
        }
        if applied.accepted(&reasons(&[
            (is_queue, ErrorCode::WrongMode),
            (!known, ErrorCode::SessionEnded),
            (known && sub.line.first() != Some(&session), ErrorCode::NotActive),
            (known && beyond, ErrorCode::OffsetOutOfRange),
        ])) {
            sub.committed = sub.committed.max(next.0);
            while sub.gone.contains(&sub.committed) {
                sub.committed += 1;
            }
            assert_eq!(*applied.outcome, Applied::Committed { next: Offset(sub.committed) });
        }
    }
}

fn clamp(position: StartPosition, first: u64, next: u64) -> u64 {
    match position {
        StartPosition::Earliest => first,
        StartPosition::Latest => next,
        StartPosition::At(at) => at.0.clamp(first, next),
    }
}
