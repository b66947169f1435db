//! Checks a recorded history, and saves it if it has violations.

use crate::machine::history::{
    Delivery, End, History, ProducerIdentity, Sent, SubRules, TopicRules,
};
use crate::machine::oracle::check_history;
use crate::machine::recorder::{Persistent, Recorder};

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
    let file = tempfile::Builder::new()
        .prefix("millpond-history-")
        .tempfile();
    let kept = file.and_then(|file| {
        std::fs::write(file.path(), history.to_text())?;
        Ok(file.keep()?.1)
    });
    kept.map_or_else(|error| error.to_string(), |path| path.display().to_string())
}

#[test]
fn a_lease_may_be_reissued_before_the_next_start_is_recorded() {
    let given_twice = |is_stopped: bool| {
        let rules = SubRules {
            max_attempts: 1,
            max_deliveries: 1,
            ..SubRules::default()
        };
        let recorder = Recorder::new(vec![TopicRules::default()], vec![rules]);
        let sent = Sent {
            sequence: 1,
            digest: 1,
            delay_ms: 0,
            ttl_ms: 0,
        };
        recorder.sent(
            ProducerIdentity { key: 1, epoch: 0 },
            0,
            sent,
            Persistent::Yes,
        );
        let lease = |session| Delivery {
            sub: 0,
            session,
            offset: 0,
            delivery: 1,
            attempt: 1,
            digest: Some(sent.digest),
            at: 0,
        };
        recorder.delivered(lease(1));
        if is_stopped {
            recorder.stopped();
        }
        recorder.delivered(lease(2));
        let broken = check_history(&recorder.history(None)).into_iter();
        broken.map(|broken| broken.invariant).collect::<Vec<_>>()
    };
    assert_eq!(given_twice(true), []);
    assert_eq!(given_twice(false), [crate::machine::oracle::Invariant::I6]);
}
