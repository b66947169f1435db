//! Tests producers whose broker has lost or forgotten them, over QUIC and over HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use millpond_client::internal::{Listener, PostError, connect_over_http};
use millpond_client::{Client, Error, ErrorCode, Message, Offset, Producer, WireError};
use millpond_protocol::control::{OpenProducer, ProducerOpened, Welcome};
use millpond_protocol::frame::{self, Frame, FrameType};
use millpond_protocol::hot::{AckKind, AckRow, Publish, PublishAck};
use millpond_protocol::{Epoch, MessageView, ProducerKey, Sequence, TopicId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::embedded::until;
use crate::fake::{FakeBroker, WIDE, accept_stream, with_timeout};

/// The part of a broker's state that concerns one producer.
#[derive(Copy, Clone, Debug)]
struct Store {
    id: u8,
    topic: Option<u32>,
    producer: u64,
    last: u64,
}

const NEW: Store = Store { id: 1, topic: Some(1), producer: 5, last: 0 };
// These states can follow the second message.
const RESTORED: Store = Store { id: 2, last: 1, ..NEW };
const RESTORED_TO_BEFORE_THE_PRODUCER: Store = Store { id: 2, ..FORGOTTEN };
const RESTORED_WITHOUT_LOSS: Store = Store { last: 2, ..RESTORED };
const OLD_COPY: Store = Store { last: 1, ..NEW };
const FORGOTTEN: Store = Store { producer: 6, ..NEW };
const DELETED: Store = Store { topic: None, ..NEW };
const CREATED_AGAIN: Store = Store { topic: Some(2), ..FORGOTTEN };

impl Store {
    fn welcome(&self) -> Welcome {
        Welcome {
            version: 2,
            store_id: [self.id; 16],
            recovery_epoch: 1,
            broker_version: "fake".to_owned(),
        }
    }

    fn open(&self, open: &OpenProducer) -> Result<ProducerOpened, WireError> {
        let unknown = WireError::new(ErrorCode::UnknownTopic, "no such topic");
        let topic = TopicId(self.topic.ok_or(unknown)?);
        if open.resume.is_some_and(|it| it.last_known.0 > self.last) {
            return Err(WireError::new(ErrorCode::ProducerStateExpired, "unknown"));
        }
        Ok(ProducerOpened {
            handle: open.handle,
            topic,
            producer: ProducerKey(self.producer),
            epoch: Epoch(1),
            last_sequence: Sequence(self.last),
            credit: WIDE,
        })
    }

    /// Stores a frame of one message, and returns its ack.
    fn publish(&mut self, frame: &Frame) -> BytesMut {
        let publish = Publish::decode(&frame.body).unwrap();
        assert_eq!((publish.count, publish.previous.0), (1, self.last));
        let (message, _) = MessageView::split(&publish.messages).unwrap();
        self.last = message.sequence().0;
        let ack = PublishAck {
            handle: publish.handle,
            credit: WIDE,
            rows: vec![AckRow {
                last_sequence: message.sequence(),
                offset: Offset(self.last),
                count: 1,
                kind: AckKind::Appended,
            }],
            ..PublishAck::default()
        };
        let mut out = BytesMut::new();
        ack.encode(&mut out);
        out
    }

    fn respond(&mut self, frames: &[u8]) -> Result<BytesMut, WireError> {
        let mut frames = BytesMut::from(frames);
        let first = frame::decode(&mut frames).unwrap().unwrap();
        let response = if first.kind == FrameType::Hello {
            frame::encode(FrameType::Welcome, &self.welcome())
        } else {
            let opened = self.open(&first.decode().unwrap())?;
            if let Some(publish) = frame::decode(&mut frames).unwrap() {
                return Ok(self.publish(&publish));
            }
            frame::encode(FrameType::ProducerOpened, &opened)
        };
        Ok(BytesMut::from(&response.unwrap()[..]))
    }
}

struct Server {
    store: Mutex<Store>,
    disconnect: Notify,
    was_asked_to_open: AtomicBool,
}

impl Server {
    async fn serve_quic(self: Arc<Self>, broker: FakeBroker) {
        loop {
            let (connection, _, mut control) = broker.hello().await;
            let welcome = self.store.lock().welcome();
            control.write(FrameType::Welcome, &welcome).await;
            let (mut frame, mut stream) = accept_stream(&connection).await.unwrap();
            loop {
                if frame.kind == FrameType::OpenProducer {
                    let open: OpenProducer = frame.decode().unwrap();
                    self.was_asked_to_open.store(true, SeqCst);
                    let opened = self.store.lock().open(&open);
                    match opened {
                        Ok(opened) => stream.write(FrameType::ProducerOpened, &opened).await,
                        Err(error) => stream.end_producer(open.handle, Some(error)).await,
                    }
                } else if frame.kind == FrameType::Publish {
                    let ack = self.store.lock().publish(&frame);
                    stream.write_bytes(ack.freeze()).await;
                }
                tokio::select! {
                    () = self.disconnect.notified() => break,
                    Some(next) = stream.next() => frame = next,
                }
            }
            connection.close(0u32.into(), b"replaced");
        }
    }
}

struct HttpListener(Arc<Server>);

impl Listener for HttpListener {
    fn url(&self) -> &str {
        "the test's listener"
    }

    fn post<'a>(
        &'a self,
        _: Option<&'a str>,
        frames: Bytes,
    ) -> BoxFuture<'a, Result<BytesMut, PostError>> {
        Box::pin(async move { Ok(self.0.store.lock().respond(&frames)?) })
    }
}

struct Rig {
    server: Arc<Server>,
    client: Client,
    /// Empty over HTTP.
    quic: JoinSet<()>,
}

impl Rig {
    /// Returns one for each transport.
    async fn both() -> [Self; 2] {
        let server = || {
            Arc::new(Server {
                store: Mutex::new(NEW),
                disconnect: Notify::new(),
                was_asked_to_open: AtomicBool::new(false),
            })
        };
        let over_quic = server();
        let broker = FakeBroker::start();
        let mut quic = JoinSet::new();
        let builder = broker.client();
        let url = broker.url();
        quic.spawn(Arc::clone(&over_quic).serve_quic(broker));
        let over_http = server();
        let listener = Box::new(HttpListener(Arc::clone(&over_http)));
        let http = connect_over_http(Client::builder(), vec![listener]);
        [
            Self { server: over_quic, client: builder.connect(&url).await.unwrap(), quic },
            Self { server: over_http, client: http.await.unwrap(), quic: JoinSet::new() },
        ]
    }

    /// Opens a producer, sends two messages, and then replaces the broker's state.
    async fn producer_before(&self, first: Option<u64>, next: Store) -> Producer {
        let mut builder = self.client.producer("orders").id("import");
        if let Some(first) = first {
            builder = builder.first_sequence(first);
        }
        let producer = builder.open().await.unwrap();
        assert_eq!([send(&producer).await, send(&producer).await], [Ok(1), Ok(2)]);
        *self.server.store.lock() = next;
        if !self.quic.is_empty() {
            self.server.was_asked_to_open.store(false, SeqCst);
            self.server.disconnect.notify_one();
            until(async || self.server.was_asked_to_open.load(SeqCst)).await;
        }
        producer
    }
}

async fn send(producer: &Producer) -> Result<u64, Error> {
    let sent = with_timeout(producer.send(Message::new("m"))).await;
    sent.map(|receipt| receipt.sequence.0)
}

#[tokio::test]
async fn a_numbered_producer_fails_if_the_broker_has_lost_its_messages() {
    for next in [RESTORED, RESTORED_TO_BEFORE_THE_PRODUCER, OLD_COPY, CREATED_AGAIN] {
        for rig in Rig::both().await {
            let mut producer = rig.producer_before(Some(1), next).await;
            assert_eq!(send(&producer).await, Err(Error::SequenceExpired), "{next:?}");
            for _ in 0..2 {
                assert_eq!(producer.flush().await, Err(Error::SequenceExpired));
            }
            assert_eq!(rig.server.store.lock().last, next.last);
        }
    }
}

#[tokio::test]
async fn a_numbered_producer_continues_if_it_was_only_forgotten_or_nothing_is_lost() {
    for next in [FORGOTTEN, RESTORED_WITHOUT_LOSS] {
        for rig in Rig::both().await {
            let producer = rig.producer_before(Some(1), next).await;
            assert_eq!(send(&producer).await, Ok(3), "{next:?}");
        }
    }
}

#[tokio::test]
async fn after_a_loss_a_producer_continues_but_takes_no_number_from_the_application() {
    for rig in Rig::both().await {
        let producer = rig.producer_before(None, RESTORED).await;
        assert_eq!(send(&producer).await, Ok(3));
        let numbered = producer.send_with_sequence(Message::new("m"), Sequence(9));
        assert_eq!(numbered.await, Err(Error::SequenceExpired));
    }
}

#[tokio::test]
async fn only_a_producer_without_numbers_continues_once_its_topic_is_back() {
    for (first, afterwards) in [(None, Ok(4)), (Some(1), Err(Error::SequenceBroken))] {
        for rig in Rig::both().await {
            let producer = rig.producer_before(first, DELETED).await;
            let missing = send(&producer).await.unwrap_err();
            assert_eq!(missing.code(), Some(ErrorCode::UnknownTopic));
            *rig.server.store.lock() = CREATED_AGAIN;
            assert_eq!(send(&producer).await, afterwards);
        }
    }
}
