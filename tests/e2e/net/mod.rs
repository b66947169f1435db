//! Tests real clients and a real broker over a faulty network.
//!
//! # How it works
//!
//! Producers and consumers (`load`) reach an embedded broker through a UDP relay on loopback that drops,
//! duplicates, reorders, delays and corrupts packets, partitions the network, and changes client addresses. Each test
//! applies one kind of fault for a few seconds. `world` then heals the network and requires every publish to resolve
//! and every backlog to drain in time. Finally, `oracle` compares what the clients observed with the topic's contents:
//! nothing may be lost, duplicated, reordered, or redelivered early or after its ack.
//!
//! # Replaying a failure
//!
//! Each run prints a command with its seed. The seed fixes the relay's decisions but not the timing of real threads, so
//! a failure may take several runs to reproduce.
//!
//! ```text
//! MILLPOND_NET_SEED=7 MILLPOND_NET_SECONDS=8 cargo test --test e2e net::all_faults_at_once -- --nocapture
//! ```
//!
//! `MILLPOND_NET_SEED` defaults to 1. `MILLPOND_NET_SECONDS` (default 4) sets how long the faults last, except for the
//! fixed-length partitions.

#![allow(clippy::print_stdout, reason = "prints figures for people and scripts")]

mod idle_connections;
mod load;
mod oracle;
mod relays;
mod world;

use std::time::Duration;

use millpond_drill::load::Rng;
use millpond_drill::network::Faults;

use crate::net::world::{Step, run, seed};

const HEALTHY: Faults = Faults {
    lost: 0,
    duplicated: 0,
    corrupted: 0,
    reordered: 0,
    reorder_ms: 0,
    delay_ms: (0, 0),
    cut_up: false,
    cut_down: false,
};

/// Returns the duration of faults that have no fixed length: `MILLPOND_NET_SECONDS`, or 4 s.
fn fault_duration() -> Duration {
    let given = std::env::var("MILLPOND_NET_SECONDS").ok();
    let seconds = given.map_or(4, |text| text.parse().expect("MILLPOND_NET_SECONDS is a number"));
    Duration::from_secs(seconds)
}

fn lost(permille: u32) -> Vec<Step> {
    let faults = Faults { lost: permille, delay_ms: (1, 3), ..HEALTHY };
    vec![Step::For(fault_duration(), faults)]
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a plan with a partition between two seconds of healthy network.
fn cut(seconds: u64, up: bool, down: bool) -> Vec<Step> {
    let cut = Faults { cut_up: up, cut_down: down, ..HEALTHY };
    vec![Step::For(secs(1), HEALTHY), Step::For(secs(seconds), cut), Step::For(secs(1), HEALTHY)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_of_1_percent() {
    run("loss_1", &lost(10)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_of_10_percent() {
    run("loss_10", &lost(100)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_of_30_percent() {
    run("loss_30", &lost(300)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicated_delayed_and_reordered_packets() {
    let faults =
        Faults { duplicated: 200, reordered: 300, reorder_ms: 30, delay_ms: (5, 40), ..HEALTHY };
    run("disorder", &[Step::For(fault_duration(), faults)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupted_packets() {
    let faults = Faults { corrupted: 100, ..HEALTHY };
    run("damage", &[Step::For(fault_duration(), faults)]).await;
}

/// The partition is shorter than the idle timeout, so the connections survive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_partition() {
    run("cut_short", &cut(3, true, true)).await;
}

/// The partition outlasts the idle timeout but not a session's grace period, so sessions resume on new connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_connections_do_not_survive() {
    run("cut_connections", &cut(8, true, true)).await;
}

/// The partition outlasts the grace period too, so the broker revokes every lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_sessions_do_not_survive() {
    run("cut_sessions", &cut(18, true, true)).await;
}

/// The broker receives nothing, but its own packets arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_from_clients_to_broker() {
    run("cut_up", &cut(8, true, false)).await;
}

/// The broker receives everything, but none of its acks arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_from_broker_to_clients() {
    run("cut_down", &cut(8, false, true)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_whose_address_changes() {
    let faults = Faults { lost: 20, delay_ms: (1, 5), ..HEALTHY };
    let each = [Step::For(Duration::from_millis(700), faults), Step::Move];
    let times = fault_duration().as_millis().div_ceil(700) as usize;
    run("moves", &each.repeat(times)).await;
}

/// The seed decides the order and the rates of the faults.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_faults_at_once() {
    let mut rng = Rng(seed());
    let mut plan = Vec::new();
    let mut left_ms = 3 * fault_duration().as_millis() as u64;
    while left_ms > 0 {
        let ms = (100 + rng.below(1_500)).min(left_ms);
        left_ms -= ms;
        let min = rng.below(10);
        let faults = Faults {
            lost: rng.below(300) as u32,
            duplicated: rng.below(100) as u32,
            corrupted: rng.below(50) as u32,
            reordered: rng.below(200) as u32,
            reorder_ms: rng.below(50),
            delay_ms: (min, min + rng.below(30)),
            cut_up: rng.below(1_000) < 150,
            cut_down: rng.below(1_000) < 150,
        };
        plan.push(Step::For(Duration::from_millis(ms), faults));
        if rng.below(1_000) < 300 {
            plan.push(Step::Move);
        }
    }
    run("storm", &plan).await;
}
