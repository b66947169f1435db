//! Checks a recorded history, and saves it if it has violations.

use crate::machine::history::{
    Delivery, End, History, ProducerIdentity, Sent, SettleKind, SubRules, TopicRules,
};
use crate::machine::oracle::{Invariant, check_history};
use crate::machine::recorder::{Persistent, Recorder, settling};

/// Describes every violation and client error, followed by the path of the saved history.
pub fn violations(recorder: &Recorder, end: Option<End>) -> Vec<String> {
    let history = recorder.history(end);
    let mut violations = recorder.violations(&history);
    if !violations.is_empty() {
        violations.push(format!("full history: {}", save(&history)));
    }
    violations
}

/// Saves a history to a temporary file for debugging, and returns its path.
fn save(history: &History) -> String {
    let file = tempfile::Builder::new().prefix("millpond-history-").tempfile();
    let kept = file.and_then(|file| {
        std::fs::write(file.path(), history.to_text())?;
        Ok(file.keep()?.1)
    });
    kept.map_or_else(|error| error.to_string(), |path| path.display().to_string())
}

/// Records that one message is sent, and then `events`. Returns the invariants that the history breaks.
fn broken_by(events: impl FnOnce(&Recorder)) -> Vec<Invariant> {
    let rules = SubRules { max_attempts: 1, max_deliveries: 1, ..SubRules::default() };
    let recorder = Recorder::new(vec![TopicRules::default()], vec![rules]);
    let sent = Sent { sequence: 1, digest: 1, delay_ms: 0, ttl_ms: 0 };
    let producer = ProducerIdentity { key: 1, epoch: 0 };
    recorder.sent(producer, 0, sent, Persistent::Yes);
    events(&recorder);
    let broken = check_history(&recorder.history(None)).into_iter();
    broken.map(|broken| broken.invariant).collect()
}

fn lease(session: u64, delivery: u32) -> Delivery {
    Delivery { sub: 0, session, offset: 0, delivery, attempt: 1, digest: Some(1), at: 0 }
}

#[test]
fn a_lease_may_be_reissued_before_the_next_start_is_recorded() {
    let given_twice = |is_stopped: bool| {
        broken_by(|recorder| {
            recorder.delivered(lease(1, 1));
            if is_stopped {
                recorder.stopped();
            }
            recorder.delivered(lease(2, 1));
        })
    };
    assert_eq!(given_twice(true), []);
    assert_eq!(given_twice(false), [Invariant::I6]);
}

#[test]
fn only_an_earlier_delivery_on_another_connection_may_arrive_after_an_ack() {
    let after_an_ack = |before: fn(&Recorder), late: Delivery| {
        broken_by(|recorder| {
            before(recorder);
            recorder.delivered(lease(2, 2));
            let ack = recorder.settling(0, 2, settling(0, 2, SettleKind::Ack));
            recorder.settled(ack, false);
            recorder.delivered(late);
        })
    };
    assert_eq!(after_an_ack(|_| {}, lease(1, 1)), []);
    for late in [lease(2, 1), lease(1, 2), lease(1, 3)] {
        assert!(after_an_ack(|_| {}, late).contains(&Invariant::I7));
    }
    let seen_before = |recorder: &Recorder| recorder.delivered(lease(1, 1));
    assert!(after_an_ack(seen_before, lease(1, 1)).contains(&Invariant::I7));
}
