//! Tests of what a step of the clock reports, and for how long the log is kept for it.

use super::maintenance::run_maintenance_for;
use super::*;
use crate::host::clock::known_until;
use crate::status::finding::Kind;

const HOUR_US: u64 = 3_600 * SECOND_US;
const DAY_US: u64 = 24 * HOUR_US;

/// Reboots with a wall clock that is later by `step_us`, and then writes enough for several snapshots.
fn after_step(step_us: u64) -> Rig {
    let mut rig = Rig::new();
    rig.consume(None);
    reboot(&mut rig, step_us);
    rig.publish_bodies("orders", 40, vec![0; 64 << 10]);
    rig
}

/// Does what a broker does at its start.
fn reboot(rig: &mut Rig, step_us: u64) {
    rig.shard.now();
    let anchor = rig.shard.anchor();
    rig.clock.reboot();
    rig.clock.set_wall_us(rig.clock.wall_us() + step_us);
    restart(rig, known_until(Some(&anchor), &rig.clock));
}

fn restart(rig: &mut Rig, known_until: Timestamp) {
    rig.storage.restart_process();
    rig.shard = open(&rig.storage, &rig.clock);
    if rig.shard.may_step_after(known_until) {
        rig.shard.watch_clock_steps(known_until);
    }
}

fn is_kept(rig: &mut Rig) -> bool {
    run_maintenance_for(rig, 5) == 0
}

fn finding(rig: &Rig) -> Option<String> {
    let mut findings = rig.shard.findings().into_iter();
    let found = findings.find(|finding| Kind::ClockStepped.is(finding));
    found.map(|finding| finding.to_string())
}

#[test]
fn a_broker_that_was_off_for_months_reports_that_and_keeps_its_log_for_a_day() {
    let mut rig = after_step(90 * DAY_US);
    rig.clock.advance_us(23 * HOUR_US);
    assert!(is_kept(&mut rig));
    let text = finding(&rig).unwrap();
    assert!(text.contains("by 89d 23h") && text.contains("--undo"), "{text}");
    rig.clock.advance_us(HOUR_US);
    assert!(!is_kept(&mut rig));
    assert_eq!(finding(&rig), None);
}

#[test]
fn a_night_off_is_not_reported_and_keeps_the_log_for_an_hour() {
    let mut rig = after_step(8 * HOUR_US);
    assert!(is_kept(&mut rig));
    assert_eq!(finding(&rig), None);
    rig.clock.advance_us(HOUR_US);
    assert!(!is_kept(&mut rig));
}

#[test]
fn a_step_that_the_machines_clock_takes_back_is_reported_and_kept_across_restarts() {
    let mut rig = after_step(8 * HOUR_US);
    rig.clock.set_wall_us(WALL_US);
    rig.clock.advance_us(SECOND_US);
    rig.shard.now();
    rig.clock.advance_us(2 * DAY_US);
    rig.publish();
    restart(&mut rig, Timestamp(WALL_US));
    assert!(is_kept(&mut rig));
    assert!(finding(&rig).unwrap().contains("--undo"));
}

#[test]
fn neither_an_idle_month_nor_a_short_reboot_is_a_step() {
    let mut rig = Rig::new();
    rig.clock.advance_us(30 * DAY_US);
    reboot(&mut rig, HOUR_US / 2);
    rig.publish_bodies("orders", 40, vec![0; 64 << 10]);
    assert!(!is_kept(&mut rig));
    assert_eq!(finding(&rig), None);
}

#[test]
fn a_step_that_is_final_does_not_make_one_of_later_idle_days() {
    let known_until = Timestamp(WALL_US);
    let is_past_after_restart = |rig: &mut Rig| {
        let last = rig.shard.queue.last_timestamp();
        rig.clock.advance_us(4 * DAY_US);
        rig.storage.restart_process();
        rig.shard = open(&rig.storage, &rig.clock);
        assert!(rig.shard.may_step_after(known_until));
        rig.shard.is_past_step_after(known_until, last)
    };
    assert!(!is_past_after_restart(&mut after_step(8 * HOUR_US)));

    let mut rig = after_step(8 * HOUR_US);
    rig.clock.advance_us(HOUR_US);
    assert!(!is_kept(&mut rig));
    assert!(is_past_after_restart(&mut rig));
}

#[test]
fn a_short_disk_ends_the_keeping_for_good_but_not_the_report() {
    let mut rig = Rig::new();
    reboot(&mut rig, 90 * DAY_US);
    assert!(is_kept(&mut rig));
    rig.shard.set_admission(true, false);
    assert!(!is_kept(&mut rig), "a snapshot follows, however little was written");
    rig.shard.set_admission(false, false);
    assert!(finding(&rig).unwrap().contains("restore a backup"));
}

#[test]
fn no_segment_is_deleted_while_the_log_is_kept() {
    let mut rig = Rig::new();
    rig.consume(None);
    for _ in 0..4 {
        rig.publish_bodies("orders", 20, vec![0; 64 << 10]);
        run_maintenance_for(&mut rig, 5);
    }
    reboot(&mut rig, 90 * DAY_US);
    let topic = rig.shard.queue.topic_id("orders").unwrap();
    rig.shard.push(&Record::TopicPurge { topic }, Origin::Own);
    let bytes_after_maintenance = |rig: &mut Rig| {
        for _ in 0..10 {
            rig.round();
            run_maintenance_for(rig, 1);
        }
        rig.shard.log().stats().log_bytes
    };
    assert!(bytes_after_maintenance(&mut rig) > 5 << 20);
    rig.clock.advance_us(DAY_US);
    assert!(bytes_after_maintenance(&mut rig) < 3 << 20);
}
