//! Compares each response with the text of its documented type.

use bytes::{Bytes, BytesMut};
use millpond_api::json::{
    BatchResult, BatchResults, Content, ReceivedMessage, Settled, SubscriptionTaken, Taken,
    WorkerTaken,
};
use millpond_protocol::message::put_header;
use millpond_protocol::{ErrorCode, Message, Offset, Sequence, Timestamp, TopicId};
use millpond_queue::AttemptFlags;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::http::native::delivery::consume;
use crate::service::consuming::take::NotSettled;
use crate::shard::io::Stored;

#[track_caller]
fn assert_same(direct: &impl Serialize, documented: &impl Serialize) {
    let text = serde_json::to_string(direct).unwrap();
    assert_eq!(text, json::value(documented).to_string());
}

fn message_id(offset: u64) -> MessageId {
    MessageId::new(&[7; 16], TopicId(3), Offset(offset))
}

fn error() -> WireError {
    WireError::new(ErrorCode::Busy, "\"busy\"").retry_after(5)
}

fn leased(message: Bytes, extra: Bytes, is_last: bool) -> service::TakenMessage {
    let mut flags = AttemptFlags::default();
    flags.is_last = is_last;
    flags.is_suspect = !is_last;
    flags.misfit_wait_ms = is_last.then_some(4_000);
    flags.strict_fields_from = is_last.then_some(Timestamp(7));
    service::TakenMessage {
        offset: Offset(u64::MAX),
        delivery: Default::default(),
        attempt: 2,
        receives: 3,
        flags,
        first_received_at: Timestamp(9),
        published_at: Timestamp(7),
        id: message_id(5),
        receipt: service::ReceiptText::of(b"receipt"),
        message,
        extra,
        source: None,
        group: None,
        saved: None,
    }
}

fn encoded(message: &Message) -> Bytes {
    let mut bytes = BytesMut::new();
    message.encode(Sequence(1), &mut bytes);
    bytes.freeze()
}

fn documented_message(taken: &service::TakenMessage) -> json::TakenMessage<'_> {
    let view = MessageView::split(&taken.message).ok().map(|it| it.0);
    let own = view.iter().flat_map(MessageView::headers);
    let mut content = Content::new(
        view.map_or(&[], |it| it.key()),
        Headers::new(&taken.extra).chain(own).flatten().collect(),
        view.map_or(&[], |it| it.payload()),
    );
    content.limit_escapes();
    json::TakenMessage {
        message: ReceivedMessage {
            offset: taken.offset.0,
            attempt: taken.attempt,
            published_at: Time(taken.published_at),
            content,
        },
        receipt: &taken.receipt,
        id: taken.id.to_string(),
        deliveries: taken.receives,
        last_attempt: taken.flags.is_last,
        strict_fields: taken.flags.has_strict_fields(taken.published_at),
        suspect: taken.flags.is_suspect,
        damaged: view.is_none(),
        misfit_wait_ms: taken.flags.misfit_wait_ms,
        parts: taken.parts().map(Into::into),
        part_of: taken.part_of().map(Into::into),
    }
}

fn documented_taken(taken: &service::Taken) -> Taken<'_> {
    Taken {
        messages: taken.messages.iter().map(documented_message).collect(),
        lease_ms: taken.lease_ms,
        processing_timeout_ms: taken.processing_timeout_ms,
    }
}

/// Returns a corrupt message, and one whose payload is sent in base64 although it is text.
fn unusual_messages() -> service::Taken {
    let escaped = encoded(&Message::new(vec![1_u8; 70_000]));
    let messages = [Bytes::new(), escaped].map(|it| leased(it, Bytes::new(), true));
    service::Taken {
        messages: messages.into(),
        lease_ms: Some(30_000),
        processing_timeout_ms: Some(0),
        ..service::Taken::default()
    }
}

fn results() -> Vec<SettlementResult> {
    let mut dead = consume::result(Ok(()));
    dead.state = Some(Some(Word(MessageState::Dead)));
    let lost = consume::result(Err(NotSettled::LeaseLost(MessageState::Acked)));
    vec![
        consume::result(Ok(())),
        dead,
        lost,
        consume::failure(error(), None),
        consume::result(Ok(())),
    ]
}

proptest! {
    #[test]
    fn a_message_has_its_documented_text(
        headers in vec((r#"[a!A"\\\né]{0,2}(_base64)?"#, vec(any::<u8>(), 0..2)), 0..10),
        [key, payload] in [vec(any::<u8>(), 0..3), vec(any::<u8>(), 0..4)],
        is_last: bool,
    ) {
        let mut headers = headers.into_iter().map(|(name, value)| (name, Bytes::from(value)));
        let mut extra = BytesMut::new();
        if let Some((name, value)) = headers.next() {
            put_header(&mut extra, &name, &value);
        }
        let message = Message {
            key: key.into(),
            headers: headers.collect(),
            ..Message::new(payload)
        };
        let taken = leased(encoded(&message), extra.freeze(), is_last);
        assert_same(&TakenMessage::of(&taken), &documented_message(&taken));
    }
}

#[test]
fn a_taken_message_omits_its_send_id() {
    let message = Message::new("x").header(SEND_ID_HEADER, "a");
    let taken = leased(encoded(&message.header("b", "c")), Bytes::new(), false);
    let written = json::value(&TakenMessage::of(&taken));
    assert_eq!(written["headers"], serde_json::json!({"b": "c"}));
    assert_same(&TakenMessage::of(&taken), &documented_message(&taken));
}

#[test]
fn takes_have_their_documented_text() {
    let none = service::Taken::default();
    for one in [&none, &unusual_messages()] {
        assert_same(&taken(one), &documented_taken(one));
    }
    let target = Target { topic: "tasks".to_owned(), subscription: "run".to_owned() };
    let all = [(target.clone(), Ok(unusual_messages())), (target, Err(error()))];
    for is_unregistered in [false, true] {
        let subscriptions = all.iter().map(|(target, taken)| {
            let refusal = taken.as_ref().err().cloned().map(Refusal::from);
            SubscriptionTaken {
                topic: &target.topic,
                subscription: &target.subscription,
                taken: documented_taken(taken.as_ref().unwrap_or(&none)),
                status: refusal.as_ref().map(|it| it.status.as_u16()),
                error: refusal.map(|it| it.error.into()),
            }
        });
        let documented = WorkerTaken {
            subscriptions: subscriptions.collect(),
            results: results(),
            unregistered: is_unregistered.then_some(true),
        };
        assert_same(&worker_taken(&all, &results(), is_unregistered), &documented);
    }
}

#[test]
fn a_follow_up_that_is_also_a_part_has_its_documented_text() {
    let mut taken = leased(encoded(&Message::new("x")), Bytes::new(), false);
    taken.group = Some(std::sync::Arc::new(service::Membership {
        parts: Some(Default::default()),
        part_of: Some(Default::default()),
    }));
    assert_same(&TakenMessage::of(&taken), &documented_message(&taken));
}

#[test]
fn settlements_have_their_documented_text() {
    let documented = Settled { settled: 3, failed: 2, results: results() };
    assert_same(&settled(&results()), &documented);
}

#[test]
fn publishes_have_their_documented_text() {
    let outcomes = [(8, false), (2, true)];
    let at = Timestamp(1_700_000_000_000_001);
    let stored = outcomes.map(|(offset, is_repeat)| Stored { offset: Offset(offset), is_repeat });
    let durable = Published::new(stored.into(), at, vec![message_id(8), message_id(2)]);
    let messages = || {
        Vec::from(outcomes.map(|(offset, duplicate)| json::Published {
            offset,
            duplicate,
            published_at: (!duplicate).then_some(Time(at)),
            id: message_id(offset).to_string(),
        }))
    };
    assert_same(&published(&durable, 1), &messages()[1]);
    let documented = json::PublishedBatch { messages: messages() };
    assert_same(&batch(Ok(&durable)), &documented);

    let refusal = Refusal::from(error());
    let succeeded = BatchResult { messages: Some(messages()), ..BatchResult::default() };
    let failed = BatchResult {
        messages: None,
        status: Some(refusal.status.as_u16()),
        error: Some(error().into()),
    };
    let documented = BatchResults { batches: vec![succeeded, failed] };
    assert_same(&batches(&[Ok(durable), Err(refusal)]), &documented);
}
