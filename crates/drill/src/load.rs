//! The load on a broker or a cluster: topics, subscriptions and the clients that use them.
//!
//! ```text
//! persistent clients    two connections that outlive every process: they publish, consume and commit, and
//!                       reconnect automatically
//! per-process clients   one for each process: it reads the recovered state, then publishes, and dies with the
//!                       process. The next one either takes over its producer and resends the messages whose
//!                       outcome is unknown, or leaves them unresolved
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use millpond_client::internal::reopened_by_caller;
use millpond_client::{
    Backoff, Client, Error, Jitter, Message, Offset, StartAt, SubscriptionConfig, SubscriptionMode,
    TopicConfig,
};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::clients::{
    ATTEMPTS_MAX, Consumer, Publisher, Reader, WAITS_MS, connect, digest_of, message_payload, seen,
};
use crate::history::{
    DeadLetterSeen, End, Seen, SubEnd, SubNo, SubRules, TopicNo, TopicRules, TopicSeen,
};
use crate::recorder::{Counts, Persistent, Recorder};

/// A topic that retains everything and is read in order, and a work queue whose finished messages are reclaimed.
pub const TOPICS: [&str; 2] = ["kept", "work"];
/// The stream subscription of the first topic, and the queue subscription of the second.
pub const SUBS: [&str; 2] = ["reader", "workers"];
const KEPT: TopicNo = 0;
const READER: SubNo = 0;
const WORKERS: SubNo = 1;
/// The page size for reading a topic. A busy debug build must read a page within the client's request timeout.
const PAGE: u32 = 100;
/// The timeout for progress, and for draining. It includes the 10 s grace period of sessions.
pub const WAIT_MAX: Duration = Duration::from_secs(40);
/// A process counts as under load once the persistent clients have had this many publishes and settlements confirmed.
const PROGRESS: u64 = 24;
const DRAIN_POLL: Duration = Duration::from_millis(20);

/// The clients made no progress within [`WAIT_MAX`].
#[derive(Debug, thiserror::Error)]
#[error(
    "I11: no progress for {WAIT_MAX:?}, from {before:?} to {after:?}; client errors: {faults:?}"
)]
pub struct Stalled {
    before: Counts,
    after: Counts,
    faults: Vec<String>,
}

/// The clients, on runtimes of their own. All methods block, and so does dropping it.
pub struct Load {
    pub recorder: Arc<Recorder>,
    rng: Rng,
    persistent: Runtime,
    publishers: Vec<JoinHandle<()>>,
    consumers: Vec<JoinHandle<()>>,
    publishing: watch::Sender<bool>,
    consuming: watch::Sender<bool>,
    is_paused: Arc<AtomicBool>,
    per_process: Option<PerProcessClient>,
    /// The previous per-process producer, which the next client may take over.
    left: Option<Publisher>,
    next_key: u64,
    /// The offset up to which each topic has been checked.
    checked: [u64; 2],
    must_replay: bool,
    url: String,
    ca: Vec<u8>,
    /// The pause between two bursts of a producer.
    pause: Duration,
}

/// The client that dies with the broker process.
struct PerProcessClient {
    runtime: Runtime,
    publishing: JoinHandle<()>,
}

impl Load {
    /// Creates the topics and subscriptions in an empty store, and starts all clients.
    pub fn start(url: String, ca: Vec<u8>, pause: Duration, seed: u64) -> Result<Self, Error> {
        let mut load = Self {
            recorder: Arc::new(Recorder::new(topic_rules(), sub_rules())),
            rng: Rng(!seed),
            persistent: runtime(2),
            publishers: Vec::new(),
            consumers: Vec::new(),
            publishing: watch::Sender::new(false),
            consuming: watch::Sender::new(false),
            is_paused: Arc::default(),
            per_process: None,
            left: None,
            next_key: 1,
            checked: [0; 2],
            must_replay: false,
            url,
            ca,
            pause,
        };
        load.begin()?;
        Ok(load)
    }

    /// Records the recovered state, and starts the next per-process client. Gives up when `gone` completes.
    pub fn check_recovered_state(&mut self, gone: impl Future<Output = ()>) -> Result<(), String> {
        let slot = self.recorder.started();
        let floors = [READER, WORKERS].map(|_| self.recorder.reserve());
        let per_process = runtime(1);
        let client = per_process.block_on(async {
            tokio::select! {
                checked = self.record_recovered_state(slot, floors) => checked.map_err(|error| error.to_string()),
                () = gone => Err("the broker is gone".to_owned()),
            }
        })?;
        self.start_per_process_producer(per_process, client);
        Ok(())
    }

    /// Stops all producers from sending new messages until [`resume_publishing`](Self::resume_publishing).
    pub fn pause_publishing(&mut self) {
        self.is_paused.store(true, Ordering::Relaxed);
    }

    pub fn resume_publishing(&mut self) {
        self.is_paused.store(false, Ordering::Relaxed);
    }

    /// Makes the next check receive all retained messages again, as a new subscriber would.
    pub fn replay_next_time(&mut self) {
        self.must_replay = true;
    }

    /// Ends the per-process client at once, whatever it has in flight.
    pub fn kill_per_process_client(&mut self) {
        if let Some(per_process) = self.per_process.take() {
            per_process.runtime.shutdown_background();
        }
    }

    /// Waits until the persistent clients have made progress, or `has_exited` returns true.
    pub fn wait_for_progress(
        &self,
        mut has_exited: impl FnMut() -> bool,
    ) -> Result<(), Box<Stalled>> {
        let before = self.recorder.counts();
        let deadline = Instant::now() + WAIT_MAX;
        let lacks = |now: Counts| {
            now.persistent < before.persistent + PROGRESS || now.settled < before.settled + PROGRESS
        };
        while lacks(self.recorder.counts()) && !has_exited() {
            if Instant::now() >= deadline {
                return Err(Box::new(Stalled {
                    before,
                    after: self.recorder.counts(),
                    faults: self.recorder.faults(),
                }));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Runs the caller's own requests on a new connection.
    pub fn with_client<T>(&self, with_client: impl AsyncFnOnce(Client) -> T) -> Result<T, Error> {
        self.persistent.block_on(async {
            let client = self.connect("test").await?;
            Ok(with_client(client).await)
        })
    }

    fn begin(&mut self) -> Result<(), Error> {
        let slot = self.recorder.started();
        self.recorder.found(slot, Vec::new());
        let (first, second) = self.persistent.block_on(async {
            let first = self.connect("first").await?;
            let second = self.connect("second").await?;
            create(&first).await?;
            Ok::<_, Error>((first, second))
        })?;
        for (client, topics) in [(&first, [0, 1]), (&second, [1, 0])] {
            for topic in topics {
                self.publish(client, topic)?;
            }
        }
        for (session, client) in [(1, &first), (2, &second)] {
            self.consume(client, session)?;
        }
        self.read(&first, 3)?;
        let per_process = runtime(1);
        let client = per_process.block_on(self.connect("passing"))?;
        self.start_per_process_producer(per_process, client);
        Ok(())
    }

    fn publish(&mut self, client: &Client, topic: TopicNo) -> Result<(), Error> {
        let publisher = self.publisher(topic, Persistent::Yes);
        let builder = reopened_by_caller(client.producer(TOPICS[topic]));
        let opening = builder.id(publisher.id()).open();
        let producer = self.persistent.block_on(opening)?;
        let stop = self.publishing.subscribe();
        let task = publisher.run(producer, 0, self.recorder.clone(), stop);
        self.publishers.push(self.persistent.spawn(task));
        Ok(())
    }

    fn consume(&mut self, client: &Client, session: u64) -> Result<(), Error> {
        let opening = client.subscribe(TOPICS[1], SUBS[WORKERS]).prefetch(64).open();
        let subscription = self.persistent.block_on(opening)?;
        let consumer = Consumer { sub: WORKERS, session, recorder: self.recorder.clone() };
        let task = consumer.run(subscription, self.consuming.subscribe());
        self.consumers.push(self.persistent.spawn(task));
        Ok(())
    }

    fn read(&mut self, client: &Client, session: u64) -> Result<(), Error> {
        let opening = client.subscribe(TOPICS[0], SUBS[READER]).open_stream();
        let stream = self.persistent.block_on(opening)?;
        let reader = Reader { sub: READER, session, recorder: self.recorder.clone() };
        let task = reader.run(stream, self.consuming.subscribe());
        self.consumers.push(self.persistent.spawn(task));
        Ok(())
    }

    fn publisher(&mut self, topic: TopicNo, persistent: Persistent) -> Publisher {
        let key = self.next_key;
        self.next_key += 1;
        Publisher {
            key,
            topic,
            persistent,
            burst: 2,
            pause: self.pause,
            is_paused: self.is_paused.clone(),
        }
    }

    /// Starts the per-process producer. It takes over the previous one's ID half of the time.
    fn start_per_process_producer(&mut self, runtime: Runtime, client: Client) {
        let topic = self.rng.below(2) as usize;
        let again = self.left.take().filter(|_| self.rng.below(2) == 0);
        let publisher = again.unwrap_or_else(|| self.publisher(topic, Persistent::No));
        self.left = Some(publisher.clone());
        let recorder = self.recorder.clone();
        let stop = self.publishing.subscribe();
        let publishing = runtime.spawn(async move {
            let progress = recorder.progress(publisher.key);
            let topic = TOPICS[publisher.topic];
            let builder = reopened_by_caller(client.producer(topic)).id(publisher.id());
            // If the broker dies before the producer opens, there is nothing to send.
            let Ok(producer) = builder.first_sequence(progress.accepted + 1).open().await else {
                return;
            };
            publisher.run(producer, progress.accepted, recorder, stop).await;
        });
        self.per_process = Some(PerProcessClient { runtime, publishing });
    }

    /// Records the recovered state: the messages that have not been checked yet, and the ack floors.
    async fn record_recovered_state(
        &mut self,
        slot: usize,
        floors: [usize; 2],
    ) -> Result<Client, Error> {
        let client = self.connect("passing").await?;
        let mut topics = Vec::new();
        for topic in 0..TOPICS.len() {
            let name = format!("replay-{slot}");
            let seen = self.read_or_replay(&client, topic, self.checked[topic], &name).await?;
            topics.push(seen);
        }
        for (sub, slot) in floors.into_iter().enumerate() {
            let view = client.subscription(TOPICS[sub], SUBS[sub]).await?;
            self.recorder.floor(slot, sub, view.floor.0);
        }
        for (topic, until) in self.recorder.found(slot, topics) {
            self.checked[topic] = until;
        }
        self.must_replay = false;
        Ok(client)
    }

    /// Reads a topic from `from`, unless it is due for a replay through a subscription called `name`.
    async fn read_or_replay(
        &self,
        client: &Client,
        topic: TopicNo,
        from: u64,
        name: &str,
    ) -> Result<TopicSeen, Error> {
        if topic == KEPT && self.must_replay {
            replay(client, name).await
        } else {
            read_topic(client, topic, from).await
        }
    }

    /// Stops publishing, waits until everything is settled, and reads the final state. It may be called again.
    pub fn drain(&mut self) -> Result<End, Error> {
        self.publishing.send_replace(true);
        let publishers = std::mem::take(&mut self.publishers);
        self.wait_for(publishers, "producers");
        if let Some(per_process) = &mut self.per_process
            && !per_process.publishing.is_finished()
        {
            // Messages that a full disk delayed may still be in flight.
            let publishing = &mut per_process.publishing;
            let ended = self
                .persistent
                .block_on(async { tokio::time::timeout(WAIT_MAX, publishing).await });
            match ended {
                Ok(ended) => ended.expect("a client's task"),
                Err(_) => {
                    self.recorder.fault("I11: the per-process producer did not finish".to_owned())
                }
            }
        }
        let end = self.persistent.block_on(async {
            let client = self.connect("inspector").await?;
            let mut end = End::default();
            for sub in [READER, WORKERS] {
                if let Err(stuck) = wait_until_drained(&client, sub).await {
                    end.stuck.push(stuck);
                }
            }
            for topic in 0..TOPICS.len() {
                let seen = self.read_or_replay(&client, topic, 0, "replay-last").await;
                end.topics.push(seen?);
            }
            for sub in [READER, WORKERS] {
                let seen = sub_end(&client, sub).await;
                end.subs.push(seen?);
            }
            Ok::<_, Error>(end)
        })?;
        self.consuming.send_replace(true);
        let consumers = std::mem::take(&mut self.consumers);
        self.wait_for(consumers, "consumers");
        Ok(end)
    }

    /// Breaks two guarantees without recording it, to test the checkers: removes every message of the retaining topic,
    /// and stores the first one again at a new offset. Call it between two calls of [`drain`](Self::drain).
    pub fn sabotage(&self) -> Result<(), Error> {
        self.with_client(async |client| {
            let stored = read_topic(&client, KEPT, 0).await?.messages;
            client.purge_topic(TOPICS[KEPT]).await?;
            let producer = client.producer(TOPICS[KEPT]).open().await?;
            if let Some(first) = stored.first() {
                producer.send(Message::new(message_payload(first.digest))).await?;
            }
            Ok(())
        })?
    }

    /// Waits for client tasks to finish, and records a fault on a timeout.
    fn wait_for(&self, tasks: Vec<JoinHandle<()>>, what: &str) {
        let ends = async {
            for task in tasks {
                task.await.expect("a client's task");
            }
        };
        let ended = self.persistent.block_on(async { tokio::time::timeout(WAIT_MAX, ends).await });
        if ended.is_err() {
            self.recorder.fault(format!("I11: {what} did not finish"));
        }
    }

    async fn connect(&self, name: &str) -> Result<Client, Error> {
        connect(&self.url, self.ca.clone(), name).await
    }
}

pub fn runtime(threads: usize) -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .expect("a runtime")
}

fn topic_rules() -> Vec<TopicRules> {
    let rules = |keeps_all| TopicRules { keeps_all, ..TopicRules::default() };
    vec![rules(true), rules(false)]
}

fn sub_rules() -> Vec<SubRules> {
    let reader = SubRules { topic: 0, is_stream: true, ..SubRules::default() };
    let workers = SubRules {
        topic: 1,
        is_stream: false,
        max_attempts: ATTEMPTS_MAX,
        max_deliveries: SubscriptionConfig::default().max_deliveries,
        least_waits_ms: WAITS_MS.to_vec(),
    };
    vec![reader, workers]
}

async fn create(client: &Client) -> Result<(), Error> {
    let kept = TopicConfig { retention_ms: 24 * 3_600_000, ..TopicConfig::default() };
    client.create_topic(TOPICS[0], kept).await?;
    client.create_topic(TOPICS[1], TopicConfig::default()).await?;
    let reader =
        SubscriptionConfig { mode: SubscriptionMode::Stream, ..SubscriptionConfig::default() };
    let workers = SubscriptionConfig {
        max_attempts: ATTEMPTS_MAX,
        backoff: Backoff::List { waits_ms: WAITS_MS.to_vec() },
        jitter: Jitter::None,
        ..SubscriptionConfig::default()
    };
    for (sub, config) in [(READER, reader), (WORKERS, workers)] {
        client.create_subscription(TOPICS[sub], SUBS[sub], config, StartAt::Earliest).await?;
    }
    Ok(())
}

/// Reads a topic's messages, starting at `from`.
async fn read_topic(client: &Client, topic: TopicNo, from: u64) -> Result<TopicSeen, Error> {
    let view = client.topic(TOPICS[topic]).await?;
    let from = from.max(view.first.0);
    let mut messages = Vec::new();
    let mut at = Offset(from);
    while at < view.next {
        let page = client.peek(TOPICS[topic], at, PAGE).await?;
        let found = page.messages.iter();
        messages.extend(found.map(|found| seen(found.offset, &found.message)));
        at = page.next;
    }
    messages.retain(|seen| seen.offset < view.next.0);
    // Consumers keep working meanwhile, so finished messages may have been reclaimed.
    let after = client.topic(TOPICS[topic]).await?;
    Ok(TopicSeen { topic, from, first_kept: after.first.0, next: view.next.0, messages })
}

/// Receives all messages of the retaining topic through a new stream subscription.
async fn replay(client: &Client, name: &str) -> Result<TopicSeen, Error> {
    let view = client.topic(TOPICS[KEPT]).await?;
    let config =
        SubscriptionConfig { mode: SubscriptionMode::Stream, ..SubscriptionConfig::default() };
    let opening = client.subscribe(TOPICS[KEPT], name).create(config, StartAt::Earliest);
    let mut stream = opening.open_stream().await?;
    let mut messages: Vec<Seen> = Vec::new();
    while messages.last().map_or(0, |last| last.offset + 1) < view.next.0 {
        let message = stream.next().await.ok_or(Error::Closed)??;
        let offset = message.offset().0;
        let digest = digest_of(message.payload()).unwrap_or(u64::MAX);
        // Nothing is committed, so the stream starts over after a failover.
        if offset == 0 {
            messages.clear();
        }
        messages.push(Seen { offset, sequence: u64::from(digest as u32), digest });
    }
    stream.close().await;
    Ok(TopicSeen { topic: KEPT, from: 0, first_kept: view.first.0, next: view.next.0, messages })
}

/// Waits until a subscription has no backlog.
async fn wait_until_drained(client: &Client, sub: SubNo) -> Result<(), String> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let view = client.subscription(TOPICS[sub], SUBS[sub]).await;
        let view = match view {
            // An election may interrupt the request.
            Err(error) if error.is_retriable() && Instant::now() < deadline => {
                sleep(DRAIN_POLL).await;
                continue;
            }
            view => view.map_err(|error| error.to_string())?,
        };
        // The stream consumer commits only every `COMMIT_EVERY` messages, so a remainder stays.
        let is_read = sub == READER && view.backlog < crate::clients::COMMIT_EVERY;
        if view.backlog == 0 || is_read {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(format!("{view:?}"));
        }
        sleep(DRAIN_POLL).await;
    }
}

async fn sub_end(client: &Client, sub: SubNo) -> Result<SubEnd, Error> {
    let view = client.subscription(TOPICS[sub], SUBS[sub]).await?;
    let mut letters = Vec::new();
    let mut from = Offset(0);
    loop {
        // A stream subscription has no dead letters.
        if sub == READER {
            break;
        }
        let page = client.dead_letters(TOPICS[sub], SUBS[sub], from, PAGE).await?;
        letters.extend(page.letters.iter().map(|letter| DeadLetterSeen {
            offset: letter.source_offset.0,
            reason: letter.reason,
            failures: letter.failures,
            deliveries: letter.deliveries,
            redrives: letter.redrives,
            dead_at: letter.dead_at.0,
        }));
        if !page.more {
            break;
        }
        from = page.next;
    }
    Ok(SubEnd { sub, floor: view.floor.0, backlog: view.backlog, letters })
}

/// A seeded random number generator (SplitMix64).
pub struct Rng(pub u64);

impl Rng {
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % end
    }
}
