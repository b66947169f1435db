//! The worker of tasks against a scripted broker, for faults that a real one shows only by chance.

use std::convert::Infallible;

use bytes::{BufMut, BytesMut};
use millpond_client::{ErrorCode, SubscriptionMode, Welcome};
use millpond_protocol::call::{
    CallFrame, DeclareSettings, JOB_RECEIPT_HEADER, JsonReply, Method, OpenJobs, RegisterWorker,
    ReplyFrame, SaveValues, SettleJobs, Value as _, worker_arguments,
};
use millpond_protocol::control::{ConsumerOpened, Outcome, RequestFrame, ResponseFrame};
use millpond_protocol::frame::{self, FrameType};
use millpond_protocol::hot::{DeliverHead, DeliverMeta};
use millpond_protocol::message::put_header;
use millpond_protocol::{Sequence, WireError};
use serde_json::{Value, json};

use super::*;
use crate::fake::{Duplex, FakeBroker, opened, with_timeout};

task!(Count as "count" -> ());
task!(Save as "save" -> ());

/// The broker's side of a worker's streams.
struct Script {
    connection: quinn::Connection,
    /// The streams that have their response. Dropping one would reset it.
    answered: Vec<Duplex>,
}

impl Script {
    async fn call<M: Method>(&self) -> (M, Duplex) {
        let (first, stream) = self.stream().await;
        let call: CallFrame = first.decode().unwrap();
        (worker_arguments(&call).unwrap(), stream)
    }

    async fn stream(&self) -> (frame::Frame, Duplex) {
        crate::fake::accept_stream(&self.connection).await.unwrap()
    }

    async fn reply<M: Method>(&mut self, result: Result<Value, ErrorCode>) {
        let (_, mut stream) = self.call::<M>().await;
        let result = result.map_err(refusal).map(|json| {
            let mut reply = JsonReply::default();
            reply.json = json.to_string();
            reply.encode().into()
        });
        let reply = ReplyFrame { id: 0, result };
        stream.write(FrameType::Reply, &reply).await;
        self.answered.push(stream);
    }

    async fn declared(&mut self) {
        let reply = json!({ "notices": [], "complete": true, "repeat_ms": 600_000 });
        self.reply::<DeclareSettings>(Ok(reply)).await;
    }

    async fn registered(&mut self, error: Option<ErrorCode>) {
        let error = error.map(|code| json!({ "code": code, "message": "not now" }));
        let standing = json!({ "registered": error.is_none(), "error": error });
        let reply = json!({ "repeat_ms": 600_000, "subscriptions": [standing] });
        self.reply::<RegisterWorker>(Ok(reply)).await;
    }

    /// Opens a session, and returns its delivery stream and its settlement stream.
    async fn session(&self) -> (OpenJobs, Duplex, Duplex) {
        let (open, mut deliveries) = self.call::<OpenJobs>().await;
        let opened = ConsumerOpened {
            lease_ms: 2_400,
            resumed: open.resume.is_some(),
            ..opened(1, SubscriptionMode::Queue)
        };
        deliveries.write(FrameType::ConsumerOpened, &opened).await;
        let (_, mut settlements) = self.stream().await;
        let confirmation = frame::empty(FrameType::SettlementsOpened);
        settlements.write_bytes(confirmation).await;
        (open, deliveries, settlements)
    }

    async fn start(&mut self) -> (Duplex, Duplex) {
        self.declared().await;
        self.registered(None).await;
        let (_, deliveries, settlements) = self.session().await;
        (deliveries, settlements)
    }

    /// Breaks the first session, and refuses the first attempt to resume it.
    async fn refuse_resume(&mut self, code: ErrorCode) {
        let (mut deliveries, settlements) = self.start().await;
        deliveries.read(FrameType::ConsumerCredit).await;
        drop((deliveries, settlements));
        let (_, mut stream) = self.call::<OpenJobs>().await;
        stream.write(FrameType::Error, &refusal(code)).await;
        self.answered.push(stream);
    }
}

fn refusal(code: ErrorCode) -> WireError {
    WireError::new(code, "refused by the test")
}

async fn deliver<T: Task>(deliveries: &mut Duplex) {
    deliveries.read(FrameType::ConsumerCredit).await;
    let mut extra = BytesMut::new();
    let mut message = BytesMut::new();
    put_header(&mut extra, JOB_RECEIPT_HEADER, b"receipt");
    let job = Message::new("{}").header("millpond-task", T::NAME);
    job.encode(Sequence(1), &mut message);
    let meta = DeliverMeta {
        delivery: millpond_protocol::Delivery(1),
        attempt: 1,
        ..DeliverMeta::default()
    };
    let mut head = DeliverHead::default();
    head.push(meta, &extra, [message.len()]);
    let mut frame = BytesMut::from(&head.encode()[..]);
    frame.put_slice(&message);
    deliveries.write_bytes(frame.freeze()).await;
}

/// Answers as for a token that may only consume, so that the worker creates nothing.
async fn refuse_all(mut control: Duplex) -> Infallible {
    loop {
        let frame = control.next().await.unwrap();
        let error = refusal(ErrorCode::Unauthorized);
        if frame.kind == FrameType::Call {
            let id = frame.decode::<CallFrame>().unwrap().id;
            let result = Err(error);
            let reply = ReplyFrame { id, result };
            control.write(FrameType::Reply, &reply).await;
        } else {
            let id = frame.decode::<RequestFrame>().unwrap().id;
            let result = Err(error);
            let response = ResponseFrame { id, result };
            control.write(FrameType::Response, &response).await;
        }
    }
}

/// Runs a worker, which must outlast the script. One handler reports progress for ever, and one runs a step.
async fn with_worker(script: impl AsyncFnOnce(&mut Script)) {
    let broker = FakeBroker::start();
    let accepting = async {
        let (connection, _, mut control) = broker.hello().await;
        let welcome = Welcome {
            version: 2,
            store_id: [7; 16],
            recovery_epoch: 1,
            broker_version: "0.7.0".to_owned(),
        };
        control.write(FrameType::Welcome, &welcome).await;
        (connection, control)
    };
    let url = broker.url();
    let connecting = Box::pin(broker.client().connect(&url));
    let (client, (connection, control)) = tokio::join!(connecting, accepting);
    let tasks = Tasks::new(()).handle(|job: TaskJob<Count>, ()| async move {
        for done in 0..u32::MAX {
            job.progress(&done);
            tokio::time::sleep(SECOND / 10).await;
        }
    });
    let tasks = tasks.handle(|job: TaskJob<Save>, ()| async move {
        job.step("one", async || Ok(1)).await.map(drop)
    });
    let worker = client.unwrap().task_worker(tasks);
    let answered = Vec::new();
    let mut streams = Script { connection, answered };
    tokio::select! {
        biased;
        () = Box::pin(script(&mut streams)) => {}
        ended = worker.run(std::future::pending()) => panic!("the worker has ended: {ended:?}"),
        never = refuse_all(control) => match never {},
    }
}

#[tokio::test]
async fn a_start_repeats_a_call_whose_outcome_is_unknown() {
    with_worker(async |broker| {
        let unknown = Err(ErrorCode::Ambiguous);
        broker.reply::<DeclareSettings>(unknown).await;
        broker.start().await;
    })
    .await;
}

#[tokio::test]
async fn a_start_repeats_a_registration_that_a_queue_has_refused_for_now() {
    with_worker(async |broker| {
        broker.declared().await;
        for error in [Some(ErrorCode::Ambiguous), Some(ErrorCode::Busy), None] {
            broker.registered(error).await;
        }
        broker.session().await;
    })
    .await;
}

#[tokio::test]
async fn a_resume_whose_outcome_is_unknown_is_repeated_and_so_is_the_declaration() {
    with_worker(async |broker| {
        broker.refuse_resume(ErrorCode::Ambiguous).await;
        let (open, _deliveries, _settlements) = broker.session().await;
        assert!(open.resume.is_some());
        broker.declared().await;
    })
    .await;
}

#[tokio::test]
async fn a_job_session_is_resumed_even_after_it_has_ended() {
    with_worker(async |broker| {
        broker.refuse_resume(ErrorCode::SessionEnded).await;
        assert!(broker.session().await.0.resume.is_some());
    })
    .await;
}

#[tokio::test]
async fn progress_waits_for_the_response_to_the_last_report() {
    with_worker(async |broker| {
        let (mut deliveries, mut settlements) = broker.start().await;
        deliver::<Count>(&mut deliveries).await;

        let mut next = async || settlements.next().await.unwrap().kind;
        with_timeout(async { while next().await != FrameType::Call {} }).await;
        // These renewals take longer than the interval of reports.
        for _ in 0..3 {
            assert_eq!(next().await, FrameType::Renew);
        }
    })
    .await;
}

#[tokio::test]
async fn a_save_is_repeated_while_the_broker_has_no_room_and_fails_the_job_if_it_cannot_save() {
    with_worker(async |broker| {
        let (mut deliveries, mut settlements) = broker.start().await;
        deliver::<Save>(&mut deliveries).await;
        for code in [ErrorCode::DiskLow, ErrorCode::Ambiguous, ErrorCode::Version] {
            broker.reply::<SaveValues>(Err(code)).await;
        }
        let call: CallFrame = loop {
            match settlements.next().await.unwrap() {
                frame if frame.kind == FrameType::Call => break frame.decode().unwrap(),
                _renewal => {}
            }
        };
        let settled = worker_arguments::<SettleJobs>(&call).unwrap().items.remove(0);
        let Some(Outcome::Reject { reason, .. }) = settled.outcome else {
            panic!("{settled:?}");
        };
        assert!(reason.contains("refused by the test"), "{reason}");
    })
    .await;
}
