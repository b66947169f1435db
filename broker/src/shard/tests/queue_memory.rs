//! The limit on the memory of topics and subscriptions.

use super::*;
use crate::status::finding::Kind;

fn code<T>(reply: &mpsc::Receiver<Result<T, WireError>>) -> Option<ErrorCode> {
    reply.try_recv().unwrap().err().map(|error| error.code)
}

#[test]
fn the_topics_of_one_group_count_together() {
    let mut rig = Rig::new();
    let one_topic = rig.shard.queue().fixed_bytes();
    rig.shard.limit_queue_memory(3 * one_topic);
    assert!(!rig.shard.findings().iter().any(|it| Kind::TooManyQueues.is(it)));
    let mut out = Outbox::default();
    let replies = Vec::from_iter((1..=3).map(|number| rig.submit(create(number), &mut out)));
    rig.commit_twice(out);
    let codes = Vec::from_iter(replies.iter().map(code));
    assert_eq!(codes, [None, None, Some(ErrorCode::LimitReached)]);
    assert!(rig.shard.findings().iter().any(|it| Kind::TooManyQueues.is(it)));
}

#[test]
fn a_state_beyond_the_limit_is_served_but_cannot_grow() {
    let mut rig = Rig::new();
    rig.consume(None);
    rig.shard.limit_queue_memory(0);
    rig.publish_to("orders", 1);
    rig.consume(None);
    assert_eq!(rig.billing().backlog, 1);
    let again = rig.command(new_topic("orders", TopicConfig::default()));
    assert_eq!(code(&again), Some(ErrorCode::AlreadyExists));

    let open = OpenConsumer {
        topic: "orders".to_owned(),
        subscription: "new".to_owned(),
        create: Some(CreateSubscription::default()),
        resume: None,
        consumer_name: "c".to_owned(),
    };
    let stream = StreamId(99);
    let start = StartPosition::Earliest;
    let replies = rig.ask(Input::OpenConsumer { stream, open, token: 7, start });
    assert!(replies.iter().any(|(to, output)| {
        *to == stream
            && matches!(output, Output::End(error) if error.code == ErrorCode::LimitReached)
    }));
}
