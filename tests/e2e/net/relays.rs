//! Tests the relays themselves, with a UDP echo server.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use millpond_drill::network::{Faults, Relays, Speed};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;
use tokio::time::timeout;

const SILENCE: Duration = Duration::from_millis(300);

/// Starts a UDP echo server behind a relay, and connects a socket to the relay.
async fn echo(faults: Faults, seed: u64) -> (Relays, UdpSocket, JoinHandle<()>) {
    let broker = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let relays = Relays::new(seed);
    let address = relays.add(broker.local_addr().unwrap()).unwrap();
    let task = tokio::spawn(async move {
        let mut buffer = [0; 64];
        while let Ok((bytes, from)) = broker.recv_from(&mut buffer).await {
            broker.send_to(&buffer[..bytes], from).await.unwrap();
        }
    });
    relays.set_faults(faults);
    let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    client.connect(address).await.unwrap();
    (relays, client, task)
}

/// Sends 100 numbered packets and returns the echoes that arrive before a period of silence.
async fn echoes(client: &UdpSocket) -> Vec<u8> {
    for n in 0..100u8 {
        client.send(&[n]).await.unwrap();
    }
    let mut back = Vec::new();
    let mut buffer = [0; 64];
    while let Ok(Ok(_)) = timeout(SILENCE, client.recv(&mut buffer)).await {
        back.push(buffer[0]);
    }
    back
}

#[tokio::test]
async fn without_faults_everything_comes_back() {
    let (relays, client, task) = echo(Faults::default(), 1).await;
    let back = echoes(&client).await;
    assert_eq!(back, (0..100).collect::<Vec<u8>>());
    relays.move_senders().unwrap();
    assert_eq!(echoes(&client).await.len(), 100);
    let counts = relays.counts();
    assert_eq!((counts.packets, counts.lost, counts.moves), (400, 0, 1));
    task.abort();
}

#[tokio::test]
async fn the_same_seed_loses_the_same_packets() {
    let faults = Faults { lost: 300, ..Faults::default() };
    let mut runs = Vec::new();
    for _ in 0..2 {
        let (_relays, client, task) = echo(faults, 7).await;
        runs.push(echoes(&client).await);
        task.abort();
    }
    assert_eq!(runs[0], runs[1]);
    assert!((20..80).contains(&runs[0].len()), "{}", runs[0].len());
}

#[tokio::test]
async fn a_cut_lets_nothing_through_in_its_direction() {
    for (cut_up, cut_down) in [(true, false), (false, true)] {
        let faults = Faults { cut_up, cut_down, ..Faults::default() };
        let (relays, client, task) = echo(faults, 1).await;
        assert!(echoes(&client).await.is_empty());
        let counts = relays.counts();
        let packets = if cut_up { 100 } else { 200 };
        assert_eq!((counts.packets, counts.cut), (packets, 100));
        task.abort();
    }
}

#[tokio::test]
async fn a_slow_link_takes_its_time_and_keeps_the_order() {
    let (relays, client, task) = echo(Faults::default(), 1).await;
    let delay = Duration::from_millis(20);
    let per_byte = Duration::from_millis(1);
    relays.set_speed(Speed { delay, per_byte });
    let began = Instant::now();
    for n in 0..100u8 {
        client.send(&[n]).await.unwrap();
    }
    for n in 0..100u8 {
        let mut back = [0];
        let received = timeout(crate::common::TIMEOUT, client.recv(&mut back)).await;
        assert_eq!((received.unwrap().unwrap(), back), (1, [n]));
    }
    assert!(began.elapsed() >= 2 * delay + 100 * per_byte);
    task.abort();
}
