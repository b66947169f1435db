//! The cluster's time. One member's clock must not move it, because expiry cannot be undone.
//!
//! 1. Before a leader serves, it hears the clocks of a majority, and begins at the time that `choice` derives from them.
//! 2. If too few clocks support that time, it is *provisional*. Once more clocks show that it is later, the leader
//!    begins a new epoch at that time.
//! 3. Otherwise it is *confirmed*, and never steps again. Every member then *keeps* it by elapsed time, in
//!    `DATA/cluster/clock`, until its machine reboots. A provisional time is not kept, so it cannot confirm itself.
//! 4. It is slewed toward the median of the members' wall clocks, and not toward the leader's.

mod choice;

use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::Timestamp;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::choice::{agree, choose, common_wall};
use crate::cluster::node::{Node, is_majority};
use crate::cluster::peer::messages::ClockReading;
use crate::cluster::state::time::{Support, path};
use crate::host::clock::{AGREEMENT_US, Clock, KeptTime};
use crate::host::small_file::{Readers, replace};
use crate::shard::member::MemberId;

/// How long another member's reading is used.
const READING_AGE_MAX_US: u64 = 15_000_000;
/// How often the readings are evaluated.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The kept time is saved again when the saved one is off by more than this.
const SAVED_ERROR_MAX_US: u64 = 1_000_000;

/// Reads this member's clocks.
pub fn reading(node: &Node) -> ClockReading {
    let time = &node.time;
    let is_confirmed = is_serving(node) && time.state.lock().support == Support::Confirmed;
    if is_confirmed {
        time.keep(cluster_time(node));
    }
    let kept = time.state.lock().kept;
    ClockReading {
        wall: Timestamp(time.clock.wall_us()),
        kept: kept.map(|kept| kept.now(&time.clock)),
        is_confirmed,
    }
}

/// Waits for the clocks of a majority, and returns the time at which a leader epoch should begin. Returns `None` if
/// there is no other clock to go by.
pub async fn at_start_of_epoch(node: &Node) -> Option<Timestamp> {
    node.time.state.lock().support = Support::Unchecked;
    loop {
        if let (readings, true) = readings(node) {
            return choose(&readings).map(|choice| choice.time);
        }
        sleep(CHECK_INTERVAL / 10).await;
    }
}

/// Runs beside a leader epoch, and confirms its time. Returns if the clocks show instead that it is later.
pub async fn wait_for_correction(node: &Node) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let (readings, has_majority) = readings(node);
        let Some(now) = cluster_time(node).filter(|_| has_majority && is_serving(node)) else {
            continue;
        };
        let is_confirmed = match choose(&readings) {
            None => true,
            Some(choice) if agree(choice.time, now) => choice.is_certain,
            Some(choice) if choice.time > now => {
                let seconds = (choice.time.0 - now.0) / 1_000_000;
                return tracing::warn!(
                    seconds,
                    "the members' clocks move the cluster's time forward"
                );
            }
            // The log is ahead of the clocks. If those are all wall clocks, they may not have been set yet.
            Some(choice) => choice.is_certain && choice.is_kept,
        };
        let support = if is_confirmed { Support::Confirmed } else { Support::Provisional };
        let before = std::mem::replace(&mut node.time.state.lock().support, support);
        if let Some(warning) = node.time.warning().filter(|_| before != support) {
            tracing::warn!("{warning}");
        }
        if is_confirmed {
            return std::future::pending().await;
        }
    }
}

/// Keeps the offset of the wall clock current, and saves the kept time.
pub async fn maintain(node: Arc<Node>) {
    let time = &node.time;
    let mut saved = node.time.state.lock().kept;
    loop {
        sleep(CHECK_INTERVAL).await;
        let (readings, _) = readings(&node);
        let own = readings[0].wall;
        let common = common_wall(&readings, cluster_time(&node)).filter(|&it| !agree(it, own));
        let offset_us = common.map_or(0, |common| common.0.wrapping_sub(own.0) as i64);
        node.context.status.lock().wall_offset_us = offset_us;
        time.wall_offset_us.send_if_modified(|published| {
            let is_changed = published.abs_diff(offset_us) > AGREEMENT_US;
            if is_changed {
                *published = offset_us;
            }
            is_changed
        });
        let kept = time.state.lock().kept;
        let is_unsaved = |kept: &KeptTime| {
            let error_us =
                |saved: KeptTime| saved.now(&time.clock).0.abs_diff(kept.now(&time.clock).0);
            saved.is_none_or(|saved| error_us(saved) > SAVED_ERROR_MAX_US)
        };
        if let Some(kept) = kept.filter(is_unsaved) {
            saved = Some(kept);
            let path = path(&node.data);
            let save = spawn_blocking(move || replace(&path, &kept.encode(), Readers::Everyone));
            if let Ok(Err(error)) = save.await {
                tracing::warn!(%error, "the cluster's time was not saved");
            }
        }
    }
}

/// Returns the members' current readings, with this one's first, and whether a majority of the voters has been heard.
fn readings(node: &Node) -> (Vec<ClockReading>, bool) {
    let members = node.metrics().membership_config;
    let mut readings = vec![reading(node)];
    let mut state = node.time.state.lock();
    let now_us = node.time.clock.boottime_us();
    state.heard.retain(|id, (_, at_us)| {
        members.get_node(id).is_some() && now_us.saturating_sub(*at_us) <= READING_AGE_MAX_US
    });
    readings.extend(state.heard.values().map(|&(reading, at_us)| {
        let aged = |time: Timestamp| Timestamp(time.0.saturating_add(now_us.saturating_sub(at_us)));
        ClockReading { wall: aged(reading.wall), kept: reading.kept.map(aged), ..reading }
    }));
    let is_heard = |id: MemberId| id == node.context.id || state.heard.contains_key(&id);
    (readings, is_majority(&members, is_heard))
}

fn cluster_time(node: &Node) -> Option<Timestamp> {
    node.context.status.lock().cluster_time()
}

fn is_serving(node: &Node) -> bool {
    node.routing.borrow().serving.is_some()
}
