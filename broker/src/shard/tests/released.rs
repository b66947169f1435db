//! Tests the adapters by which programs of earlier releases drive and administer a shard.

use millpond_protocol::call::{
    BulkActionStatus, Call, Configure, EditMessages, Edited, UnknownTags, Value,
};
use millpond_protocol::control::{Request, Response};
use millpond_protocol::rules::SubscriptionRules;
use millpond_queue::{LeaseKind, QueueChange, Settlement};

use super::*;
use crate::shard::Outbox;
use crate::shard::io::{Input, Output, ResolvedRequest, ShardResponse};
use crate::shard::operation::{Done, Operation, TakeOptions};

/// Runs an input and one round, through the released methods only.
fn ask(rig: &mut Rig, input: Input<()>) -> Vec<(StreamId, Output)> {
    let shard = &mut rig.shard;
    let mut out = Outbox::default();
    shard.input(input, &mut out);
    shard.dispatch_early(&mut out);
    shard.commit_if_due(&mut out).unwrap();
    shard.dispatch(&mut out);
    shard.commit(&mut out).unwrap();
    out.replies
}

fn request(rig: &mut Rig, request: ResolvedRequest) -> ShardResponse {
    let stream = StreamId(3);
    let id = 8;
    let input = Input::Request { stream, id, request };
    match ask(rig, input).pop() {
        Some((StreamId(3), Output::Response { id: 8, answer })) => *answer,
        other => panic!("{other:?}"),
    }
}

fn ready(rig: &mut Rig, resolved: ResolvedRequest) -> Result<Response, WireError> {
    match request(rig, resolved) {
        ShardResponse::Ready(result) => *result,
        other => panic!("{other:?}"),
    }
}

fn steer<R: Value>(rig: &mut Rig, edit: EditRequest) -> R {
    match request(rig, ResolvedRequest::Steer(Box::new(edit))) {
        ShardResponse::Reply(Ok(fields)) => R::decode(&fields, UnknownTags::Refuse).unwrap(),
        other => panic!("{other:?}"),
    }
}

fn run(rig: &mut Rig, operation: Operation) -> Result<Done, WireError> {
    let stream = StreamId(3);
    let operation = Box::new(operation);
    match ask(rig, Input::Operation { stream, operation }).pop() {
        Some((_, Output::Done(result))) => *result,
        other => panic!("{other:?}"),
    }
}

#[test]
fn released_requests_and_operations_run_as_commands() {
    let rig = &mut Rig::new();
    let orders = || "orders".to_owned();
    let billing = || "billing".to_owned();
    let name = orders();
    let config = TopicConfig::default();
    let again = ResolvedRequest::Plain(Request::TopicCreate { name, config });
    assert_eq!(ready(rig, again).unwrap_err().code, ErrorCode::AlreadyExists);

    // The resolved position takes the place of the request's own.
    let create = Call::Configure(Configure {
        request: Some(Request::SubscriptionCreate {
            topic: orders(),
            name: billing(),
            config: SubscriptionConfig::default(),
            start: StartAt::Latest,
        }),
        subscription_rules: SubscriptionRules::new().rate_per_second(10),
        ..Configure::default()
    });
    rig.publish_to("orders", 5);
    request(rig, ResolvedRequest::Call(Box::new(create), Some(StartPosition::Earliest)));
    let at = billing_target();
    let shown = rig.command(command::ShowSubscription { at });
    let shown = shown.try_recv().unwrap().unwrap();
    assert_eq!((shown.view.backlog, shown.rules.is_empty()), (5, false));
    let topic = orders();
    let name = billing();
    let to = StartAt::Latest;
    let seek = Request::SubscriptionSeek { topic, name, to };
    let sought = ready(rig, ResolvedRequest::At(seek, StartPosition::At(Offset(2))));
    assert!(matches!(sought, Ok(Response::Subscription(view)) if view.floor == Offset(2)));

    let topic = orders();
    let from = Offset(2);
    let limit = 10;
    let page = request(rig, ResolvedRequest::Plain(Request::Peek { topic, from, limit }));
    assert!(matches!(page, ShardResponse::Peek(page) if page.end == Offset(5)));

    let call = EditMessages {
        topic: orders(),
        subscription: Some(billing()),
        edit: EditAction::DeadLetter.into(),
        offsets: vec![Offset(2)],
        dry_run: false,
    };
    let operator = "ann".to_owned();
    let edited: Edited = steer(rig, EditRequest::Edit { call, operator });
    assert_eq!((edited.messages.len(), rig.billing().dead), (1, 1));
    let call = BulkEdit::new("orders", None, EditAction::RunNow, Selection::all());
    let operator = "ann".to_owned();
    let status: BulkActionStatus = steer(rig, EditRequest::StartJob { call, operator });
    assert_eq!(status.topic, "orders");

    let name = "ops".to_owned();
    let hash = [7; 32];
    ready(rig, ResolvedRequest::TokenAdd { name, hash }).unwrap();
    let name = "shop".to_owned();
    let hash = [8; 32];
    let limits = Default::default();
    ready(rig, ResolvedRequest::TokenAddLimited { name, hash, limits }).unwrap();
    assert_eq!(rig.shard.engine().tokens().len(), 2);

    let at = || Target { topic: "mail".to_owned(), subscription: "sqs".to_owned() };
    run(rig, Operation::CreateQueue(at(), QueueChange::default())).unwrap();
    run(rig, Operation::UpdateQueue(at(), QueueChange::default())).unwrap();
    let described = run(rig, Operation::DescribeQueue(at()));
    assert!(matches!(described, Ok(Done::Queue(_))), "{described:?}");
    let moves = run(rig, Operation::ListMoves(at()));
    assert!(matches!(&moves, Ok(Done::Moves(all)) if all.is_empty()), "{moves:?}");
    run(rig, Operation::DeleteQueue(at())).unwrap();
    assert!(rig.shard.engine().topic_id("mail").is_none());
}

#[test]
fn released_inputs_append_take_and_settle() {
    let rig = &mut Rig::new();
    let at = || Target { topic: "mail".to_owned(), subscription: "sqs".to_owned() };
    run(rig, Operation::CreateQueue(at(), QueueChange::default())).unwrap();

    let mut messages = BytesMut::new();
    millpond_protocol::Message::new("x").encode(millpond_protocol::Sequence(1), &mut messages);
    let append = Input::Append {
        stream: StreamId(3),
        topic: at().topic,
        count: 1,
        messages: messages.freeze(),
        keep: (),
    };
    let Some((_, Output::Done(appended))) = ask(rig, append).pop() else {
        panic!("the append has no result")
    };
    assert!(
        matches!(&*appended, Ok(Done::Appended { messages, .. }) if messages.len() == 1),
        "{appended:?}"
    );

    let options = TakeOptions {
        count: 1,
        bytes: u64::MAX,
        wait_ms: 1_000,
        lease_ms: None,
        kind: LeaseKind::Native,
    };
    let Ok(Done::Taken(Some(leased))) = run(rig, Operation::Take(at(), options)) else {
        panic!("nothing was taken")
    };
    let id = leased.subscription;
    let lease = leased.messages[0].0.lease;
    let settled = run(rig, Operation::Settle(at(), vec![(id, lease, Settlement::Ack)]));
    assert!(matches!(&settled, Ok(Done::Settled(all)) if all == &[Ok(())]), "{settled:?}");
    let extend = Settlement::Extend { lease_ms: None };
    let late = run(rig, Operation::Settle(at(), vec![(id, lease, extend)]));
    assert!(matches!(&late, Ok(Done::Settled(all)) if all[0].is_err()), "{late:?}");
}
