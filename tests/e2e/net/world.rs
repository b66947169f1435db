//! Runs one scenario: starts a broker and clients behind the relay, applies a plan of faults, heals the network, and
//! checks the result.

use std::time::{Duration, Instant};

use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Offset};
use millpond_drill::network::{Counts, Faults, Relays};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::net::load::{self, BACKOFF, KEEP, Observed, QUEUE, STREAM, TOPIC, id_of};
use crate::net::oracle::{Event, FinalState, check_history};

/// One step in a plan of faults.
#[derive(Clone, Copy)]
pub enum Step {
    For(Duration, Faults),
    /// Gives every client a new address.
    Move,
}

/// Time allowed for every publish to resolve once the network heals. It covers a reconnect attempt in progress, the
/// longest backoff before the next one, and sending.
const RESOLVE_MAX: Duration = Duration::from_secs(15);
/// Time allowed for the backlog to drain after that. It covers a session's grace period, the backoff, and processing.
const DRAIN_MAX: Duration = Duration::from_secs(20);
/// Time allowed for the broker to close abandoned connections: the 6 s idle timeout, plus slack for a busy machine.
const STALE_CONNECTIONS_MAX: Duration = Duration::from_secs(20);
/// Connections left once the producers finish: two consumers, the stream reader, and the direct client.
const CONNECTIONS: u32 = 4;
const PRODUCERS: u32 = 3;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(8);

/// Runs the plan and panics on any violation. `name` labels the output.
pub async fn run(name: &str, plan: &[Step]) {
    let seed = seed();
    println!("net {name}: replay with {}", replay_command(seed));
    let broker = EmbeddedBroker::start_with(|config| config.shutdown_grace_ms = 300);
    let broker = broker.await.unwrap();
    let relays = Relays::new(seed);
    let relay = relays.add(broker.broker().listen_addr()).unwrap();
    let direct = connect(&broker, &broker.url()).await;
    load::prepare(&direct).await;
    let url = format!("millpond://{relay}");
    let observed = Observed::new();
    let (stop_sending, sending_ends) = watch::channel(false);
    let (stop_consuming, consuming_ends) = watch::channel(false);
    let mut producers = JoinSet::new();
    let mut consumers = JoinSet::new();
    for number in 1..=PRODUCERS {
        let client = connect(&broker, &url).await;
        producers.spawn(load::produce(
            client,
            number,
            PUBLISH_INTERVAL,
            observed.clone(),
            sending_ends.clone(),
        ));
    }
    for number in 1..=2 {
        let client = connect(&broker, &url).await;
        consumers.spawn(load::consume(client, number, observed.clone(), consuming_ends.clone()));
    }
    let client = connect(&broker, &url).await;
    consumers.spawn(load::read_stream(client, observed.clone(), consuming_ends));

    apply_faults(&relays, plan).await;
    relays.set_faults(Faults::default());
    stop_sending.send_replace(true);
    let healed = Instant::now();
    finish(&mut producers, RESOLVE_MAX, "every publish must resolve").await;
    let answered = healed.elapsed();
    wait_for_stale_connections(&direct).await;
    drain(&direct, &observed).await;
    let drained = healed.elapsed();
    stop_consuming.send_replace(true);
    finish(&mut consumers, RESOLVE_MAX, "the consumers must close").await;

    let final_state = final_state(&direct).await;
    let violations = check_history(&observed.all(), &final_state, BACKOFF);
    assert!(
        violations.is_empty(),
        "net {name}, seed {seed}, of {} messages: {violations:#?}",
        final_state.topic.len()
    );
    print_figures(name, &observed, relays.counts(), answered, drained);
    broker.shutdown().await.unwrap();
}

/// Returns `MILLPOND_NET_SEED`, or 1.
pub fn seed() -> u64 {
    let given = std::env::var("MILLPOND_NET_SEED").ok();
    given.map_or(1, |text| text.parse().expect("MILLPOND_NET_SEED is a number"))
}

/// Returns the command that runs the current test again with `seed`.
fn replay_command(seed: u64) -> String {
    // The harness names each test's thread after the test. If it uses the main thread instead, run all of `net`.
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    format!(
        "MILLPOND_NET_SEED={seed} cargo test --test e2e -- --nocapture {}",
        test.unwrap_or("net::")
    )
}

async fn connect(broker: &EmbeddedBroker, url: &str) -> Client {
    let builder = Client::builder().ca_pem(broker.ca_pem().unwrap());
    builder.connect(url).await.unwrap()
}

async fn apply_faults(relays: &Relays, plan: &[Step]) {
    for step in plan {
        match *step {
            Step::For(time, faults) => {
                relays.set_faults(faults);
                sleep(time).await;
            }
            Step::Move => relays.move_senders().unwrap(),
        }
    }
}

async fn finish(tasks: &mut JoinSet<()>, limit: Duration, what: &str) {
    let all = async {
        while let Some(task) = tasks.join_next().await {
            task.unwrap();
        }
    };
    let done = timeout(limit, all).await;
    assert!(done.is_ok(), "{what} within {limit:?} of the network healing");
}

/// Waits until the broker has closed every abandoned connection. Until then, a message that timed out at its producer
/// can still arrive over one of them.
async fn wait_for_stale_connections(direct: &Client) {
    let start = Instant::now();
    while direct.status().await.unwrap().connections > CONNECTIONS {
        assert!(start.elapsed() < STALE_CONNECTIONS_MAX, "abandoned connections are still open");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until the queue's backlog is empty and the stream has been read to its end.
async fn drain(direct: &Client, observed: &Observed) {
    let start = Instant::now();
    loop {
        let all = direct.topic(TOPIC).await.unwrap().next.0;
        let queue = direct.subscription(TOPIC, QUEUE).await.unwrap();
        let read = observed.read_until();
        if queue.backlog == 0 && read == all {
            return;
        }
        assert!(
            start.elapsed() < DRAIN_MAX,
            "after {DRAIN_MAX:?} on a healthy network, {read} of {all} were read; {queue:#?}"
        );
        sleep(Duration::from_millis(50)).await;
    }
}

async fn final_state(direct: &Client) -> FinalState {
    let mut topic = Vec::new();
    let mut from = Offset(0);
    loop {
        let page = direct.peek(TOPIC, from, 1_000).await.unwrap();
        for message in &page.messages {
            assert_eq!(message.offset.0, topic.len() as u64, "offsets must be gapless");
            let (view, _) = millpond_client::MessageView::split(&message.message).unwrap();
            topic.push(id_of(view.payload()));
        }
        if !page.more {
            break;
        }
        from = page.next;
    }
    let queue = direct.subscription(TOPIC, QUEUE).await.unwrap();
    let keep = direct.subscription(TOPIC, KEEP).await.unwrap();
    let stream = direct.subscription(TOPIC, STREAM).await.unwrap();
    assert_eq!(keep.backlog, topic.len() as u64, "this subscription has no consumer");
    assert!(stream.floor.0 <= topic.len() as u64);
    FinalState { topic, backlog: queue.backlog, dead: queue.dead }
}

fn print_figures(
    name: &str,
    observed: &Observed,
    counts: Counts,
    answered: Duration,
    drained: Duration,
) {
    let acknowledged =
        observed.count(|event| matches!(event, Event::Published { offset: Some(_), .. }));
    let unknown = observed.count(|event| matches!(event, Event::Published { offset: None, .. }));
    let delivered = observed.count(|event| matches!(event, Event::Delivered { .. }));
    let settled =
        observed.count(|event| matches!(event, Event::Acked { .. } | Event::Nacked { .. }));
    let faults = counts.lost
        + counts.duplicated
        + counts.corrupted
        + counts.reordered
        + counts.cut
        + counts.moves;
    println!("net {name}: {counts:?}");
    for (what, value) in [
        ("acknowledged", acknowledged as u128),
        ("unknown", unknown as u128),
        ("delivered", delivered as u128),
        ("settled", settled as u128),
        ("faults", u128::from(faults)),
        ("answered_ms", answered.as_millis()),
        ("drained_ms", drained.as_millis()),
    ] {
        println!("durability: net_{name}_{what} {value}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replay_command_selects_the_current_test() {
    let command = replay_command(7);
    let filter = command.strip_prefix("MILLPOND_NET_SEED=7 cargo test --test e2e -- --nocapture ");
    let name = "net::world::the_replay_command_selects_the_current_test";
    assert!(name.contains(filter.unwrap()), "{command}");
}
