//! Which groups are stored, and that they are stored whole.

use millpond_protocol::SubscriptionMode;
use millpond_protocol::filter::Filter;
use millpond_protocol::message::SEND_ID_HEADER;

use super::*;
use crate::limits::GROUP_NESTING_MAX;
use crate::{AckOutput, GroupRecord, KeyCheck, Member, NOT_STORED, Parent, Wait};

impl Flows {
    /// Returns why a request is refused, and checks that it has left nothing behind.
    fn refusal(&mut self, tree: GroupMessage) -> WireError {
        let records = self.rig.log.len();
        let error = self.send(None, vec![tree]).unwrap_err();
        let mut topics = self.rig.queue.topics.values();
        assert!(topics.all(|it| it.admitted.messages == 0) && self.rig.log.len() == records);
        error
    }
}

#[test]
fn keys_and_delays_that_could_change_when_a_job_runs_are_refused() {
    let mut flows = Flows::new();
    let rules = SubscriptionRules::new().order_by_key(true);
    let ordered = flows.line("ordered", TopicConfig::default(), rules);
    let home = flows.home;
    let work = flows.work;
    let of_part = |change: fn(Message) -> Message| after(home, vec![with(job(work), change)]);
    let of_follow_up = |line, change: fn(Message) -> Message| with(after(line, vec![]), change);
    let delayed = |message| Message { delay_ms: 5, ..message };
    for (tree, reason) in [
        (of_part(|it| it.with_unique_key("k")), "unique key"),
        (of_part(|it| it.with_idempotency_key("k")), "idempotency"),
        (of_part(|it| it.with_coalesce_key("k")), "coalesce key"),
        (of_follow_up(home, |it| it.with_coalesce_key("k")), "coalesce key"),
        (of_follow_up(home, delayed), "cannot have a delay"),
        (of_follow_up(ordered, |it| it.key("k")), "ordered by key"),
        (joining(job(work)), "only a part of a group"),
    ] {
        let error = flows.refusal(tree);
        assert_eq!(error.code, ErrorCode::Malformed);
        assert!(error.message.contains(reason), "{error}");
    }
    // A part may have a key and a delay.
    let parts = vec![with(job(ordered), |it| delayed(it.key("k")))];
    flows.start(after(ordered, parts));
    flows.pass(5);
    assert_eq!(flows.work_off(ordered, &[]), [0, 1]);
}

#[test]
fn a_member_needs_a_queue_that_will_run_it() {
    let mut flows = Flows::new();
    let rules = SubscriptionRules::new().filter(Filter::new(["kind=a"]).unwrap());
    let filtered = flows.line("filtered", TopicConfig::default(), rules);
    let stream = SubscriptionConfig { mode: SubscriptionMode::Stream, ..plain() };
    let home = flows.home;
    let work = flows.work;
    flows.rig.sub_with(work.topic, "stream", stream);
    let dead = flows.rig.queue.dead_topic("work", "run").unwrap();
    flows.rig.sub(dead, "run");
    let run_by = |name: &str| {
        let mut part = job(work);
        part.subscription = Some(name.to_owned());
        after(home, vec![part])
    };
    let mut parking = after(home, vec![]);
    "work.run.dead".clone_into(&mut parking.topic);
    let missing = flows.refusal(run_by("other"));
    assert_eq!(missing.code, ErrorCode::UnknownSubscription);
    for (tree, reason) in [
        (run_by("stream"), "stream mode"),
        (after(home, vec![job(filtered)]), "filter excludes"),
        (parking, "no dead-letter topic"),
    ] {
        let error = flows.refusal(tree);
        assert!(error.message.contains(reason), "{error}");
    }
}

#[test]
fn one_full_topic_refuses_the_whole_group() {
    let mut flows = Flows::new();
    let small = flows.line("small", holding(3), SubscriptionRules::new());
    let tree = after(flows.home, vec![job(flows.work), job(small), job(small)]);
    flows.start(tree.clone());
    assert_eq!(flows.refusal(tree).code, ErrorCode::BacklogLimit);
    let backlogs = [flows.home, flows.work, small].map(|it| flows.rig.view(it.sub).backlog);
    assert_eq!(backlogs, [1, 1, 2]);
}

#[test]
fn the_key_of_a_follow_up_deduplicates_its_whole_group() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let tree = after(home, vec![job(work), after(work, vec![job(work)])]);
    let tree = with(tree, |it| it.with_idempotency_key("k"));
    let dropped = (NOT_STORED.0, true);
    let first = [(0, false), (0, false), (1, false), (2, false)];
    let second = [(0, true), dropped, dropped, dropped];
    let twice = flows.send(None, vec![tree.clone(), tree.clone()]).unwrap();
    assert_eq!(twice, [first, second].concat());
    assert_eq!(flows.send(None, vec![tree]).unwrap(), second);
    assert_eq!(flows.rig.view(work.sub).backlog, 3);
    assert_eq!(flows.counts(home, 0), "0 of 2");
}

#[test]
fn of_two_requests_with_one_key_in_a_log_entry_only_the_first_has_parts() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    let tree = with(after(home, vec![job(work)]), |it| it.with_unique_key("k"));
    let request = GroupOutputs::encode([tree]).unwrap();
    let topics = request.outputs.topics.iter();
    let topics = topics.map(|(name, n)| (flows.rig.queue.topic_id(name).unwrap(), *n));
    let topics = Vec::from_iter(topics);
    let now = flows.rig.now;
    let messages = &request.outputs.messages;
    let roles = &request.roles;
    let records = [(); 2].map(|()| {
        let queue = &mut flows.rig.queue;
        queue.admit_group(None, &topics, messages, roles, &Default::default(), now)
    });
    // The subscription of the parts goes between their admission and their record.
    let subscription = work.sub;
    flows.rig.apply(&Record::SubscriptionDelete { subscription });
    let appended = records.map(|record| flows.rig.apply(&record.unwrap()).appended().len());
    assert_eq!(appended, [2, 0]);
    assert_eq!(flows.error(home, 0), "1 of 1 part was removed");
}

#[test]
fn a_follow_up_keeps_its_unique_key_until_its_deadline() {
    let mut flows = Flows::new();
    let tree = after(flows.home, vec![job(flows.work)]);
    let tree = with(within(300 * DAY_MS, tree), |it| it.with_unique_key("k"));
    flows.start(tree.clone());
    flows.pass(299 * DAY_MS);
    assert_eq!(flows.send(None, vec![tree.clone()]).unwrap()[0], (0, true));
    flows.work_off(flows.work, &[]);
    flows.work_off(flows.home, &[]);
    assert_eq!(flows.send(None, vec![tree]).unwrap()[0], (1, false));
}

#[test]
fn nesting_has_a_limit() {
    let mut flows = Flows::on(Rig::large());
    let home = flows.home;
    let work = flows.work;
    flows.start_with(1);
    let mut levels = 1;
    let error = loop {
        let lease = flows.take(work)[0];
        let nested = joining(after(home, vec![job(work)]));
        match flows.send(Some((work, lease)), vec![nested]) {
            Ok(_) => levels += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(levels, GROUP_NESTING_MAX);
    assert!(error.message.contains("100 levels"), "{error}");
}

#[test]
fn the_bytes_of_the_records_never_change_and_a_part_needs_its_follow_up() {
    let member = |output, parent, wait| Member {
        output,
        subscription: SubscriptionId(3),
        parent,
        key: parent.map(|_| 9),
        wait,
    };
    let wait = Wait { timeout_ms: 5, is_partial: true };
    let mut group = GroupRecord {
        ack: None,
        outputs: vec![AckOutput {
            topic: TopicId(7),
            count: 2,
            bytes: 1,
            check: KeyCheck::default(),
        }],
        members: vec![member(1, None, Some(wait)), member(0, Some(Parent::Listed(0)), None)],
        messages: b"m",
    };
    let bytes_of = |record: Record<'_>| {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        bytes
    };
    let bytes = bytes_of(Record::Group(Box::new(group.clone())));
    let trailer = [0, 1, 7, 2, 1, 0, 0, 2, 1, 3, 0, 0, 1, 5, 1, 0, 3, 1, 0, 0, 1, 9, 0];
    assert_eq!(bytes[32..], [b"m", &trailer[..]].concat());
    assert!(Record::decode(98, &bytes).is_ok());
    assert_eq!(Record::decode(99, &[0]), Ok(Record::Groups(GroupsRecord::Step)));
    group.members.reverse();
    assert!(Record::decode(98, &bytes_of(Record::Group(Box::new(group)))).is_err());
}

#[test]
fn a_repeated_request_for_a_group_gets_the_first_result_for_its_follow_up() {
    let mut flows = Flows::new();
    let home = flows.home;
    let work = flows.work;
    for (id, is_repeat) in [("a", false), ("a", false), ("b", true)] {
        let tree = with(after(home, vec![job(work)]), |it| {
            it.with_unique_key("k").header(SEND_ID_HEADER, id)
        });
        assert_eq!(flows.send(None, vec![tree]).unwrap()[0], (0, is_repeat));
    }
    assert_eq!(flows.counts(home, 0), "0 of 1");
}
