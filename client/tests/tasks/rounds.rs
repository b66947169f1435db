//! Bounds the packets and the syncs that one job costs, which decide its CPU time at both ends.
//!
//! The clients and the broker's network side share one thread. Its clock runs slowly, so that a slow build or a busy
//! machine does not make timers fire that a real load would not wait for, such as that of QUIC's delayed acks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, TaskJob, Tasks};
use millpond_protocol::limits::MTU_DEFAULT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;

const PACKETS_PER_JOB_MAX: f64 = 2.4;
const SYNCS_PER_JOB_MAX: f64 = 0.11;
const SENDERS: u64 = 64;
const SLOTS: usize = 32;
const JOBS_PER_SENDER: u64 = 15;
const ROUNDS: u64 = 4;

// It has no arguments. The receive window follows the real clock, so on a slow machine larger jobs would need more packets
// for credit. The window's own tests cover that.
task!(Note as "note" -> ());

#[test]
fn a_job_costs_few_packets_and_syncs() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    // The shard is woken after this many tasks at the latest. Most of them are not the broker's here.
    let runtime = runtime.event_interval(1_000).enable_all().start_paused(true);
    runtime.build().unwrap().block_on(measure());
}

async fn measure() {
    tokio::spawn(run_clock_slowly());
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let starting = EmbeddedBroker::start_with(|config| config.http = Some(any));
    let broker = starting.await.unwrap();
    let packets = Arc::<AtomicU64>::default();
    let connect = || connect_counting(&broker, Arc::clone(&packets));
    let senders = join_all((0..SENDERS).map(|_| connect())).await;

    let (count, mut handled) = watch::channel(0);
    let handle = |_: TaskJob<Note>, count: watch::Sender<u64>| async move {
        count.send_modify(|jobs| *jobs += 1);
    };
    let client = connect().await;
    let worker = client.task_worker(Tasks::new(count).handle(handle));
    let worker = worker.concurrency(SLOTS).start().await.unwrap();

    let jobs = SENDERS * JOBS_PER_SENDER;
    let mut costs = Vec::new();
    for round in 1..=ROUNDS {
        let before = [packets.load(Ordering::Relaxed), syncs(&broker).await];
        let sending = senders.iter().map(|it| tokio::spawn(send_singly(it.clone())));
        for sent in join_all(sending).await {
            sent.unwrap();
        }
        handled.wait_for(|it| *it == round * jobs).await.unwrap();
        let after = [packets.load(Ordering::Relaxed), syncs(&broker).await];
        costs.push([0, 1].map(|nth| (after[nth] - before[nth]) as f64 / jobs as f64));
    }
    eprintln!("packets and syncs per job: {costs:.3?}");
    // Warming up and periodic work only add to the costs, so the best round counts.
    let best = |nth: usize| costs.iter().map(|it| it[nth]).fold(f64::MAX, f64::min);
    assert!((2.0..=PACKETS_PER_JOB_MAX).contains(&best(0)), "{costs:?}");
    assert!(best(1) > 0.0 && best(1) <= SYNCS_PER_JOB_MAX, "{costs:?}");
    assert_eq!(worker.stop().await.unwrap().acked, ROUNDS * jobs);
}

/// Advances the paused clock at a hundredth of the real one's speed. It does not jump while a blocking task runs.
async fn run_clock_slowly() {
    let (tick, mut ticks) = tokio::sync::mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        while tick.blocking_send(()).is_ok() {
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    while ticks.recv().await.is_some() {
        tokio::time::advance(Duration::from_millis(1)).await;
    }
}

async fn send_singly(client: Client) {
    for _ in 0..JOBS_PER_SENDER {
        client.send(&Note).await.unwrap();
    }
}

/// Connects a client through a relay that counts the packets in both directions. A full datagram leaves in one system call
/// with the next, so it is not counted.
async fn connect_counting(broker: &EmbeddedBroker, packets: Arc<AtomicU64>) -> Client {
    let relay = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let url = format!("millpond://{}", relay.local_addr().unwrap());
    let server = broker.broker().listen_addr();
    tokio::spawn(async move {
        let mut datagram = [0; 2_048];
        let mut client = server;
        while let Ok((length, from)) = relay.recv_from(&mut datagram).await {
            packets.fetch_add(u64::from(length < usize::from(MTU_DEFAULT)), Ordering::Relaxed);
            if from != server {
                client = from;
            }
            let to = if from == server { client } else { server };
            relay.send_to(&datagram[..length], to).await.unwrap();
        }
    });
    broker.client_builder().unwrap().connect(&url).await.unwrap()
}

async fn syncs(broker: &EmbeddedBroker) -> u64 {
    let address = broker.broker().http_addr().unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let mut counts =
        text.lines().filter_map(|line| line.strip_prefix("millpond_sync_seconds_count "));
    counts.next().expect(&text).parse().unwrap()
}
