//! Tests producers against a scripted broker.

use std::time::Duration;

use crate::fake::{FakeBroker, WIDE, with_timeout};
use millpond_client::{
    Error, ErrorClass, ErrorCode, Message, Offset, Producer, ProducerBuilder, Receipt, WireError,
};
use millpond_protocol::control::{Leaving, OpenProducer, ProducerOpened, PublishRefused};
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::{AckKind, Credit, Publish, PublishAck};
use millpond_protocol::{Epoch, MessageView, ProducerHandle, ProducerKey, Sequence, TopicId};

/// Opens the first producer of a stream.
const FIRST: ProducerHandle = ProducerHandle(1);

async fn open(
    client: &millpond_client::Client,
    connection: &crate::fake::FakeConnection,
) -> (Producer, crate::fake::Duplex) {
    open_with(client.producer("orders"), connection, WIDE).await
}

async fn open_with(
    producer: ProducerBuilder,
    connection: &crate::fake::FakeConnection,
    credit: Credit,
) -> (Producer, crate::fake::Duplex) {
    let (producer, (open, stream)) = tokio::join!(producer.open(), connection.producer(0, credit));
    assert_eq!(open.topic, "orders");
    (producer.unwrap(), stream)
}

/// Returns a producer with a short send timeout, and a message that the broker has received but does not ack.
async fn unacked_producer(
    client: &millpond_client::Client,
    connection: &crate::fake::FakeConnection,
) -> (Producer, crate::fake::Duplex, Receipt) {
    let limit = Duration::from_secs(1);
    let builder = client.producer("orders").send_timeout(limit);
    let (mut producer, mut stream) = open_with(builder, connection, WIDE).await;
    let sent = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    (producer, stream, sent)
}

fn refusal(previous: u64, count: u32, last: u64, code: ErrorCode) -> PublishRefused {
    PublishRefused {
        handle: FIRST,
        previous: Sequence(previous),
        count,
        last_accepted: Sequence(last),
        error: WireError::new(code, "refused").retry_after(1),
    }
}

#[tokio::test]
async fn messages_get_their_offsets() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let receipts = [
        producer.try_send(Message::new("a")).unwrap(),
        producer.try_send(Message::new("b")).unwrap(),
    ];
    let batch = stream.publish().await;
    assert_eq!((batch.previous, batch.count), (Sequence(0), 2));
    let (first, rest) = MessageView::split(&batch.messages).unwrap();
    assert_eq!(first.payload(), b"a");
    assert_eq!(first.verify(), Ok(()));
    let (second, _) = MessageView::split(rest).unwrap();
    assert_eq!((second.payload(), second.sequence()), (&b"b"[..], Sequence(2)));
    stream.ack(2, 10, 2, AckKind::Appended).await;
    for (receipt, offset) in receipts.into_iter().zip([10, 11]) {
        let done = with_timeout(receipt).await.unwrap();
        assert_eq!(done.offset, Some(Offset(offset)));
        assert!(!done.duplicate);
    }
}

/// Runs a task that sends a new message for each receipt of an acked window, and returns the size of its first frame.
async fn first_frame_after_a_window(window: u32, bytes: usize) -> u32 {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let send = |producer: &mut Producer| producer.try_send(Message::new(vec![0; bytes])).unwrap();
    let mut receipts = Vec::new();
    // The first ack tells the producer how large its window is.
    for first in [0, u64::from(window)] {
        receipts = (0..window).map(|_| send(&mut producer)).collect();
        assert_eq!(stream.publish().await.count, window);
        let last = first + u64::from(window);
        stream.ack(last, first, window, AckKind::Appended).await;
        with_timeout(producer.flush()).await.unwrap();
    }
    for receipt in receipts {
        receipt.await.unwrap();
        drop(send(&mut producer));
    }
    stream.publish().await.count
}

#[tokio::test]
async fn a_task_yields_to_the_writer_halfway_through_its_window() {
    for (window, bytes) in [(256, 800), (4_096, 32)] {
        let count = first_frame_after_a_window(window, bytes).await;
        let about_half = window * 2 / 5..=window * 3 / 5;
        assert!(about_half.contains(&count), "{count} of {window}");
    }
}

#[tokio::test]
async fn a_window_of_few_bytes_goes_out_in_one_frame() {
    assert_eq!(first_frame_after_a_window(256, 128).await, 256);
}

#[tokio::test]
async fn a_message_in_doubt_is_resent_and_not_reported_as_a_duplicate() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let doubtful = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    connection.disconnect();
    let young = producer.try_send(Message::new("b")).unwrap();

    let connection = broker.accept().await;
    let (open, mut stream) = connection.producer(1, WIDE).await;
    let resume = open.resume.unwrap();
    assert_eq!(resume.producer, ProducerKey(5));
    let again = stream.publish().await;
    assert_eq!((again.previous, again.count), (Sequence(0), 1));
    let next = stream.publish().await;
    assert_eq!((next.previous, next.count), (Sequence(1), 1));
    stream.ack(1, 40, 1, AckKind::Duplicate).await;
    stream.ack(2, 41, 1, AckKind::Appended).await;
    let done = with_timeout(doubtful).await.unwrap();
    assert_eq!((done.offset, done.duplicate), (Some(Offset(40)), false));
    assert_eq!(with_timeout(young).await.unwrap().offset, Some(Offset(41)));
}

#[tokio::test]
async fn temporarily_refused_messages_are_resent_in_order() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let first = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    let second = producer.try_send(Message::new("b")).unwrap();
    stream.publish().await;
    let low = refusal(0, 1, 0, ErrorCode::DiskLow);
    stream.write(FrameType::PublishRefused, &low).await;
    let gap = refusal(1, 1, 0, ErrorCode::SequenceGap);
    stream.write(FrameType::PublishRefused, &gap).await;
    assert_eq!(stream.publish().await.previous, Sequence(0));
    assert_eq!(producer.pressure().unwrap().reason, ErrorCode::DiskLow);
    assert_eq!(stream.publish().await.previous, Sequence(1));
    stream.ack(2, 0, 2, AckKind::Appended).await;
    assert_eq!(with_timeout(first).await.unwrap().offset, Some(Offset(0)));
    assert_eq!(with_timeout(second).await.unwrap().offset, Some(Offset(1)));
    assert_eq!(producer.pressure(), None);
}

#[tokio::test]
async fn a_fenced_producer_ends() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let pending = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    let fenced = WireError::new(ErrorCode::ProducerFenced, "another one was opened");
    stream.end_producer(FIRST, Some(fenced)).await;
    assert_eq!(with_timeout(pending).await, Err(Error::Fenced));
    let next = producer.send(Message::new("b")).await;
    assert_eq!(next, Err(Error::Fenced));
}

#[tokio::test]
async fn without_credit_a_send_waits_and_a_try_fails_at_once() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let one = Credit { max_messages: 1, ..WIDE };
    let builder = client.producer("orders");
    let (mut producer, mut stream) = open_with(builder, &connection, one).await;
    let _first = producer.try_send(Message::new("a")).unwrap();
    let full = producer.try_send(Message::new("b")).err().unwrap();
    assert_eq!(full.class(), ErrorClass::Backpressure);
    let waiting = {
        let producer = producer.clone();
        tokio::spawn(async move { producer.send(Message::new("b")).await })
    };
    stream.publish().await;
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert_eq!(stream.publish().await.previous, Sequence(1));
    stream.ack(2, 1, 1, AckKind::Appended).await;
    let done = with_timeout(waiting).await.unwrap().unwrap();
    assert_eq!(done.offset, Some(Offset(1)));
}

#[tokio::test]
async fn a_send_that_times_out_waiting_for_capacity_reports_the_brokers_reason() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let limit = Duration::from_millis(50);
    let none = Credit::default();
    let builder = client.producer("orders").send_timeout(limit);
    let (producer, mut stream) = open_with(builder, &connection, none).await;
    let pressed = PublishAck {
        handle: FIRST,
        pressure: Some(ErrorCode::Memory),
        retry_after_ms: 70,
        ..PublishAck::default()
    };
    stream.write_ack(&pressed).await;
    with_timeout(async {
        while producer.pressure().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let error = with_timeout(producer.send(Message::new("a"))).await.unwrap_err();
    let expected =
        Error::Backpressure { reason: ErrorCode::Memory, retry_after: Duration::from_millis(70) };
    assert_eq!(error, expected);
}

#[tokio::test]
async fn no_ack_within_the_timeout_is_ambiguous() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream, sent) = unacked_producer(&client, &connection).await;
    assert_eq!(with_timeout(sent).await, Err(Error::Ambiguous));
    assert_eq!(producer.flush().await, Err(Error::Ambiguous));
    // The late ack is still matched to the right batch.
    let next = producer.try_send(Message::new("b")).unwrap();
    stream.publish().await;
    stream.ack(2, 0, 2, AckKind::Appended).await;
    assert_eq!(with_timeout(next).await.unwrap().offset, Some(Offset(1)));
}

#[tokio::test]
async fn flush_prefers_an_ambiguous_error_to_other_errors() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, _stream, _sent) = unacked_producer(&client, &connection).await;
    connection.disconnect();
    let _behind = producer.try_send(Message::new("b")).unwrap();
    assert_eq!(with_timeout(producer.flush()).await, Err(Error::Ambiguous));
}

#[tokio::test]
async fn a_batch_lingers_only_while_more_messages_can_join_it() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let small = client.producer("orders").window_messages(1);
    let small = small.linger(Duration::MAX);
    let (producer, mut stream) = open_with(small, &connection, WIDE).await;
    let sending = |_| {
        let producer = producer.clone();
        tokio::spawn(async move { producer.send(Message::new("m")).await })
    };
    let sent: Vec<_> = (0..3).map(sending).collect();
    for last in 1..=3 {
        stream.publish().await;
        stream.ack(last, last - 1, 1, AckKind::Appended).await;
    }
    for one in sent {
        assert!(with_timeout(one).await.unwrap().is_ok());
    }
}

#[tokio::test]
async fn a_producer_closes_once_every_message_has_its_outcome_whatever_it_is() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (producer, _stream, sent) = unacked_producer(&client, &connection).await;
    assert_eq!(with_timeout(producer.close()).await, Err(Error::Ambiguous));
    assert_eq!(with_timeout(sent).await, Err(Error::Ambiguous));
}

#[tokio::test]
async fn messages_after_a_timed_out_numbered_message_are_not_sent() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let limit = Duration::from_millis(50);
    let numbered = client.producer("orders").first_sequence(1).send_timeout(limit);
    let (mut producer, mut stream) = open_with(numbered, &connection, WIDE).await;
    let sent = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    assert_eq!(with_timeout(sent).await, Err(Error::Ambiguous));
    let behind = with_timeout(producer.send(Message::new("b"))).await;
    assert_eq!(behind, Err(Error::SequenceBroken));
}

/// Both tasks run on this thread, where the one that resends at once would otherwise always win.
#[tokio::test]
async fn a_blocked_sender_is_not_starved_by_a_task_that_resends_at_once() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let small = client.producer("orders").window_messages(1).send_timeout(Duration::from_secs(5));
    let (producer, mut stream) = open_with(small, &connection, WIDE).await;
    let sending = |count: u32| {
        let producer = producer.clone();
        tokio::spawn(async move {
            let mut last = Sequence(0);
            for _ in 0..count {
                last = producer.send(Message::new("m")).await.unwrap().sequence;
            }
            last
        })
    };
    let busy = sending(397);
    let waiting = sending(3);
    for last in 1..=400 {
        stream.publish().await;
        stream.ack(last, last - 1, 1, AckKind::Appended).await;
    }
    with_timeout(busy).await.unwrap();
    let last = with_timeout(waiting).await.unwrap();
    assert!(last < Sequence(200), "{last} of 400");
}

#[tokio::test]
async fn a_message_beyond_the_limits_is_not_sent() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let mut wrong = Message::new("a");
    wrong.headers.push(("mp-x".into(), "y".into()));
    let error = producer.send(wrong).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::ReservedHeader));
    let _good = producer.try_send(Message::new("b")).unwrap();
    assert_eq!(stream.publish().await.count, 1);
}

#[tokio::test]
async fn a_closed_producer_has_sent_everything() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let opening = client.producer("orders").id("shop-1").linger(Duration::from_secs(3_600)).open();
    let (producer, (open, mut stream)) = tokio::join!(opening, connection.producer(3, WIDE));
    assert_eq!(open.producer_id.as_deref(), Some("shop-1"));
    let mut producer = producer.unwrap();
    assert_eq!(producer.last_sequence(), Sequence(3));
    let other = producer.clone();
    let receipt = producer.try_send(Message::new("a")).unwrap();
    let closing = tokio::spawn(producer.close());
    assert_eq!(stream.publish().await.previous, Sequence(3));
    stream.ack(4, 0, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(closing).await.unwrap(), Ok(()));
    assert!(with_timeout(receipt).await.is_ok());
    let left = stream.producer_leaves().await;
    assert_eq!((left.handle, left.leaving), (FIRST, Leaving::ForGood));
    let late = other.send(Message::new("b")).await;
    assert_eq!(late, Err(Error::Closed));
}

#[tokio::test]
async fn a_client_whose_producers_have_nothing_to_send_closes_without_its_broker() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (producer, _stream) = open(&client, &connection).await;
    let _stopped = broker.stop().await;
    with_timeout(async {
        while client.is_connected() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    // Wait until the producer tries to reopen.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let closing = tokio::time::timeout(Duration::from_secs(5), client.close()).await;
    assert!(closing.is_ok(), "the client still waits for a broker that it does not need");
    let late = with_timeout(producer.send(Message::new("a"))).await;
    assert_eq!(late, Err(Error::Closed));
}

#[tokio::test]
async fn on_broker_shutdown_acks_are_awaited_and_the_rest_uses_the_next_connection() {
    let broker = FakeBroker::start();
    let (client, mut connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let sent = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    connection.go_away().await;
    with_timeout(async {
        while client.is_connected() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(sent).await.unwrap().offset, Some(Offset(0)));
    with_timeout(connection.connection.closed()).await;
    let later = producer.try_send(Message::new("b")).unwrap();
    let connection = broker.accept().await;
    let (_, mut stream) = connection.producer(1, WIDE).await;
    assert_eq!(stream.publish().await.previous, Sequence(1));
    stream.ack(2, 1, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(later).await.unwrap().offset, Some(Offset(1)));
}

/// Returns a named producer whose connection broke with a message in flight, at its third attempt to reopen. The first
/// two got no response.
async fn after_lost_openings(
    broker: &FakeBroker,
) -> (Producer, millpond_client::Receipt, crate::fake::FakeConnection, crate::fake::Duplex) {
    let builder = broker.client().request_timeout(Duration::from_millis(500));
    let (client, connection) = broker.connected_as(builder).await;
    let named = client.producer("orders").id("shop-1");
    let (mut producer, mut stream) = open_with(named, &connection, WIDE).await;
    let sent = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    connection.disconnect();

    let connection = broker.accept().await;
    let (first, mut stream) = connection.producer_open_request().await;
    assert_eq!(first.resume.unwrap().epoch, Epoch(1));
    for _ in 0..2 {
        let left = stream.producer_leaves().await;
        assert_eq!((left.handle, left.leaving), (stream.handle, Leaving::ForNow));
        let again = stream.read(FrameType::OpenProducer).await;
        let again: OpenProducer = again.decode().unwrap();
        assert_eq!(again.resume, first.resume);
        stream.handle = again.handle;
    }
    (producer, sent, connection, stream)
}

#[tokio::test]
async fn a_producer_repeats_its_open_request_until_it_gets_a_response() {
    let broker = FakeBroker::start();
    let (_producer, sent, _connection, mut stream) = after_lost_openings(&broker).await;
    stream.opened_as(stream.handle, Epoch(2), 0, WIDE).await;
    assert_eq!(stream.publish().await.handle, stream.handle);
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(sent).await.unwrap().offset, Some(Offset(0)));
}

#[tokio::test]
async fn a_reconnecting_producer_ends_instead_of_fencing_its_successor() {
    let broker = FakeBroker::start();
    let (producer, _sent, _connection, mut stream) = after_lost_openings(&broker).await;
    let fenced = WireError::new(ErrorCode::ProducerFenced, "a newer one exists");
    stream.end_producer(stream.handle, Some(fenced)).await;
    let next = with_timeout(producer.send(Message::new("a"))).await;
    assert_eq!(next, Err(Error::Fenced));
}

#[tokio::test]
async fn a_forgotten_anonymous_producer_begins_anew() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let doubtful = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    connection.disconnect();

    let connection = broker.accept().await;
    let (open, mut stream) = connection.producer_open_request().await;
    assert!(open.resume.is_some());
    let unsent = producer.try_send(Message::new("b")).unwrap();
    let expired = WireError::new(ErrorCode::ProducerStateExpired, "forgotten");
    stream.end_producer(open.handle, Some(expired)).await;
    let again = stream.read(FrameType::OpenProducer).await;
    let open: OpenProducer = again.decode().unwrap();
    assert!(open.resume.is_none());
    stream.handle = open.handle;
    let opened = ProducerOpened {
        handle: open.handle,
        topic: TopicId(1),
        producer: ProducerKey(6),
        epoch: Epoch(1),
        last_sequence: Sequence(0),
        credit: WIDE,
    };
    stream.write(FrameType::ProducerOpened, &opened).await;
    assert_eq!(with_timeout(doubtful).await, Err(Error::Ambiguous));
    let batch = stream.publish().await;
    assert_eq!((batch.previous, batch.count), (Sequence(0), 1));
    stream.ack(2, 0, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(unsent).await.unwrap().offset, Some(Offset(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_senders_share_batches_and_each_gets_its_own_offset() {
    const SENDERS: u64 = 50;
    const EACH: u64 = 200;
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let narrow = Credit { max_messages: 64, max_bytes: 1 << 20 };
    let builder = client.producer("orders").window_messages(32);
    let (producer, mut stream) = open_with(builder, &connection, narrow).await;
    let serving = tokio::spawn(async move {
        let mut next = 0u64;
        let mut last = 0u64;
        let mut bytes = 0u64;
        let mut batches = 0u64;
        while next < SENDERS * EACH {
            let batch = stream.publish().await;
            assert_eq!(batch.previous, Sequence(last));
            bytes += batch.messages.len() as u64;
            last += u64::from(batch.count);
            assert!(last <= next + 64, "more than the credit was sent");
            let ack = PublishAck {
                handle: FIRST,
                credit: Credit { max_messages: last + 64, max_bytes: bytes + (1 << 20) },
                rows: vec![millpond_protocol::hot::AckRow {
                    last_sequence: Sequence(last),
                    offset: Offset(next),
                    count: batch.count,
                    kind: AckKind::Appended,
                }],
                ..PublishAck::default()
            };
            stream.write_ack(&ack).await;
            next = last;
            batches += 1;
        }
        batches
    });
    let mut senders = tokio::task::JoinSet::new();
    for _ in 0..SENDERS {
        let producer = producer.clone();
        senders.spawn(async move {
            for _ in 0..EACH {
                let done = producer.send(Message::new("x")).await.unwrap();
                assert_eq!(done.offset.unwrap().0 + 1, done.sequence.0);
            }
        });
    }
    while let Some(sender) = with_timeout(senders.join_next()).await {
        sender.unwrap();
    }
    assert!(with_timeout(serving).await.unwrap() < SENDERS * EACH, "batched");
}

#[tokio::test]
async fn producers_of_one_connection_share_a_stream_and_nothing_else() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut first, mut stream) = open(&client, &connection).await;
    let opening = client.producer("bills").id("b").open();
    let (second, requested) = tokio::join!(opening, stream.next_producer(7, WIDE));
    let mut second = second.unwrap();
    assert_eq!((requested.topic.as_str(), requested.handle), ("bills", ProducerHandle(2)));

    let of_first = first.try_send(Message::new("a")).unwrap();
    assert_eq!(stream.publish().await.handle, FIRST);
    let of_second = second.try_send(Message::new("b")).unwrap();
    let batch = stream.publish().await;
    assert_eq!((batch.handle, batch.previous), (requested.handle, Sequence(7)));
    stream.handle = requested.handle;
    stream.ack(8, 3, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(of_second).await.unwrap().offset, Some(Offset(3)));

    // Ending one producer does not affect the other.
    let fenced = WireError::new(ErrorCode::ProducerFenced, "another one was opened");
    stream.end_producer(FIRST, Some(fenced)).await;
    assert_eq!(with_timeout(of_first).await, Err(Error::Fenced));
    // An ack that arrives after the producer has ended is ignored.
    stream.handle = FIRST;
    stream.ack(1, 0, 1, AckKind::Appended).await;
    let more = second.try_send(Message::new("c")).unwrap();
    assert_eq!(stream.publish().await.previous, Sequence(8));
    stream.handle = requested.handle;
    stream.ack(9, 4, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(more).await.unwrap().offset, Some(Offset(4)));
}

#[tokio::test]
async fn an_overlong_name_is_refused_without_affecting_other_producers() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let name = "x".repeat(5_000);
    let openings = [
        client.producer(&name),
        client.producer("orders").id(&name),
        client.producer("x".repeat(201)),
    ];
    for opening in openings {
        let error = with_timeout(opening.open()).await.err().unwrap();
        assert!(matches!(error, Error::TooLong { .. }), "{error:?}");
        assert_eq!(error.code(), Some(ErrorCode::InvalidName));
        assert!(!error.is_retriable());
    }
    let sent = producer.try_send(Message::new("a")).unwrap();
    assert_eq!(stream.publish().await.handle, FIRST);
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert!(with_timeout(sent).await.is_ok());
}

#[tokio::test]
async fn a_dropped_producer_closes_after_its_acks_and_the_others_continue() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut first, mut stream) = open(&client, &connection).await;
    let opening = client.producer("bills").open();
    let (second, requested) = tokio::join!(opening, stream.next_producer(0, WIDE));
    let mut second = second.unwrap();
    let last_words = first.try_send(Message::new("a")).unwrap();
    drop(first);
    assert_eq!(stream.publish().await.handle, FIRST);
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert!(with_timeout(last_words).await.is_ok());
    let left = stream.producer_leaves().await;
    assert_eq!((left.handle, left.leaving), (FIRST, Leaving::ForGood));
    stream.end_producer(FIRST, None).await;
    let sent = second.try_send(Message::new("b")).unwrap();
    assert_eq!(stream.publish().await.handle, requested.handle);
    stream.handle = requested.handle;
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert!(with_timeout(sent).await.is_ok());
}

#[tokio::test]
async fn maximum_durations_are_accepted_as_settings() {
    let broker = FakeBroker::start();
    let builder = broker.client().circuit_breaker(1, Duration::MAX);
    let builder = builder.connect_timeout(Duration::MAX);
    let builder = builder.request_timeout(Duration::MAX);
    let (client, mut connection) = broker.connected_as(builder).await;
    let opening = client.producer("orders").linger(Duration::MAX);
    let opening = opening.send_timeout(Duration::MAX).open();
    let one = Credit { max_messages: 1, ..WIDE };
    let (producer, (_, mut stream)) = tokio::join!(opening, connection.producer(0, one));
    let mut producer = producer.unwrap();
    let first = producer.try_send(Message::new("a")).unwrap();
    let waiting = {
        let mut producer = producer.clone();
        tokio::spawn(async move { producer.enqueue(Message::new("b")).await })
    };
    // No message can join the first batch while the credit is exhausted.
    stream.publish().await;
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert!(with_timeout(first).await.is_ok());
    assert!(with_timeout(waiting).await.unwrap().is_ok());
    let flushing = tokio::spawn(async move { producer.flush().await });
    stream.publish().await;
    stream.ack(2, 1, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(flushing).await.unwrap(), Ok(()));

    let asking = tokio::spawn(async move { client.new_token("a").await });
    let (id, _) = connection.request().await;
    let refusal = WireError::new(ErrorCode::Unauthorized, "not allowed");
    connection.respond(id, Err(refusal)).await;
    let error = with_timeout(asking).await.unwrap().err().unwrap();
    assert_eq!(error.code(), Some(ErrorCode::Unauthorized));
}

#[tokio::test]
async fn a_producer_reopens_with_a_new_handle_on_the_same_stream() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (mut producer, mut stream) = open(&client, &connection).await;
    let doubtful = producer.try_send(Message::new("a")).unwrap();
    stream.publish().await;
    let overrun = WireError::new(ErrorCode::CreditOverrun, "too much");
    stream.end_producer(FIRST, Some(overrun)).await;
    let open = stream.next_producer(0, WIDE).await;
    assert_eq!((open.handle, open.resume.is_some()), (ProducerHandle(2), true));
    // This late ack must not be matched to a batch sent under the new handle.
    stream.ack(1, 77, 1, AckKind::Appended).await;
    let again = stream.publish().await;
    assert_eq!((again.handle, again.count), (open.handle, 1));
    stream.handle = open.handle;
    stream.ack(1, 5, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(doubtful).await.unwrap().offset, Some(Offset(5)));

    // After an invalid response, the producer closes its handle and reopens.
    let doubtful = producer.try_send(Message::new("b")).unwrap();
    stream.publish().await;
    let nonsense = PublishRefused { handle: open.handle, ..refusal(99, 1, 1, ErrorCode::DiskLow) };
    stream.write(FrameType::PublishRefused, &nonsense).await;
    let left = stream.producer_leaves().await;
    assert_eq!((left.handle, left.leaving), (open.handle, Leaving::ForNow));
    let open = stream.next_producer(1, WIDE).await;
    stream.publish().await;
    stream.handle = open.handle;
    stream.ack(2, 6, 1, AckKind::Appended).await;
    assert_eq!(with_timeout(doubtful).await.unwrap().offset, Some(Offset(6)));
}

#[tokio::test]
async fn all_producers_survive_a_broken_stream() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (first, mut stream) = open(&client, &connection).await;
    let opening = client.producer("bills").open();
    let (second, _) = tokio::join!(opening, stream.next_producer(0, WIDE));
    let mut producers = [first, second.unwrap()];
    let receipts = [0, 1].map(|n| producers[n].try_send(Message::new("a")).unwrap());
    stream.publish().await;
    stream.publish().await;
    // An ack for a producer that was never opened.
    stream.handle = ProducerHandle(9);
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert_eq!(stream.next().await, None);

    let (_, mut stream) = connection.producer(0, WIDE).await;
    let mut acked_count = 0;
    while acked_count < 2 {
        // One producer may publish before the other has reopened.
        let frame = stream.next().await.unwrap();
        if frame.kind == FrameType::OpenProducer {
            let open: OpenProducer = frame.decode().unwrap();
            stream.opened(open.handle, 0, WIDE).await;
            continue;
        }
        let publish = frame.expect(FrameType::Publish).unwrap();
        stream.handle = Publish::decode(&publish.body).unwrap().handle;
        stream.ack(1, 0, 1, AckKind::Appended).await;
        acked_count += 1;
    }
    for receipt in receipts {
        assert!(with_timeout(receipt).await.is_ok());
    }
}

/// The broker ends a stream on which any producer's frame arrives too slowly while memory is short.
#[tokio::test]
async fn a_producer_survives_any_number_of_streams_that_end_for_lack_of_memory() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let (producer, mut stream) = open(&client, &connection).await;
    let slow = WireError::new(ErrorCode::Memory, "a frame did not arrive in time");
    for _ in 0..9 {
        stream.write(FrameType::Error, &slow).await;
        (_, stream) = connection.producer(0, WIDE).await;
    }
    let sent = tokio::spawn(async move { producer.send(Message::new("a")).await });
    assert_eq!(stream.publish().await.count, 1);
    stream.ack(1, 0, 1, AckKind::Appended).await;
    assert!(with_timeout(sent).await.unwrap().is_ok());
}
