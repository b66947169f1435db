//! Tests of seeks that race with commits, disconnects and redrives.

use super::resume::resume;
use super::*;

fn stream_mode() -> SubscriptionConfig {
    SubscriptionConfig { mode: SubscriptionMode::Stream, ..SubscriptionConfig::default() }
}

/// Returns a command to seek `billing`.
fn seek(to: StartAt) -> command::SeekSubscription {
    let at = billing_target();
    command::SeekSubscription { at, to }
}

/// The stale commit may arrive in the seek's group or later, and another seek may follow.
#[test]
fn a_commit_in_flight_does_not_undo_a_seek() {
    let mut rig = Rig::new();
    rig.publish_to("orders", 5);
    let (stream, ConsumerOpened { session, .. }) = rig.consume_by(stream_mode(), None);
    assert_eq!(rig.grant(session, stream), 1, "one run of five messages");
    let commit = |next| Input::<()>::Commit { stream, session, next: Offset(next) };
    let floor = |rig: &Rig| rig.billing().floor.0;

    let mut out = Outbox::default();
    for to in [2, 4].map(|to| StartAt::Offset(Offset(to))) {
        rig.submit(seek(to), &mut out);
    }
    rig.ask(commit(5));
    assert_eq!(floor(&rig), 4);
    assert_eq!(rig.grant(session, stream), 1, "the messages after the target are redelivered");
    rig.ask(commit(2));
    let responses = rig.ask(commit(5));
    assert_eq!(floor(&rig), 4);
    let is_refused =
        |output: &Output| matches!(output, Output::Settled { refused, .. } if refused.len() == 1);
    assert!(responses.iter().any(|(_, output)| is_refused(output)));

    // The client has seen the seek, so its commits are valid again.
    rig.ask(commit(4));
    rig.ask(commit(5));
    assert_eq!(floor(&rig), 5);
}

/// The seek's target may lie within the messages that it already has, so a resumed consumer could not distinguish the
/// seek from its own commit.
#[test]
fn a_seek_ends_the_session_of_a_disconnected_stream_consumer() {
    let mut rig = Rig::new();
    rig.publish_to("orders", 5);
    let (stream, ConsumerOpened { session, .. }) = rig.consume_by(stream_mode(), None);
    assert_eq!(rig.grant(session, stream), 1, "one run of five messages");
    rig.ask(Input::Detach { session, stream });
    rig.command(seek(StartAt::Offset(Offset(2))));
    let resume = SessionResume { session, token: 7 };
    let (_, opened) = rig.consume_by(stream_mode(), Some(resume));
    assert_eq!((opened.resumed, opened.position), (false, Offset(2)));
}

/// The notice was sent on a dead connection, which the broker may or may not have noticed since.
#[test]
fn a_missed_seek_notice_is_repeated_on_resume() {
    for is_noticed in [true, false] {
        let mut rig = Rig::new();
        rig.publish_to("orders", 5);
        let (stream, ConsumerOpened { session, .. }) = rig.consume_by(stream_mode(), None);
        assert_eq!(rig.grant(session, stream), 1, "one run of five messages");
        rig.command(seek(StartAt::Offset(Offset(2))));
        if is_noticed {
            rig.ask(Input::Detach { session, stream });
        }
        let stream = StreamId(50);
        let replies = rig.ask(resume(session, stream, 8));
        let is_active = |output: &Output| {
            let from = Offset(2);
            matches!(output, Output::Notice(notice) if *notice == ConsumerNotice::Active { from })
        };
        let notices = replies.iter().filter(|(_, output)| is_active(output));
        assert_eq!(notices.count(), 2, "one notice for activation, one for the seek");

        let commit = |next| Input::<()>::Commit { stream, session, next: Offset(next) };
        rig.ask(commit(5));
        assert_eq!(rig.billing().floor, Offset(2), "the commit predates the seek");
        rig.ask(commit(2));
        rig.ask(commit(5));
        assert_eq!(rig.billing().floor, Offset(5));
    }
}

/// The source topic no longer retains the message, and it remains a dead letter until the redrive step commits.
#[test]
fn a_seek_right_after_a_redrive_step_drops_nothing() {
    let mut rig = Rig::new();
    rig.publish();
    let (stream, ConsumerOpened { session, .. }) = rig.consume(None);
    assert_eq!(rig.grant(session, stream), 1);
    rig.ask(reject(stream, session, 0));
    rig.command(redrive(RedriveTarget::Subscription));
    rig.shard.dispatch_due(&mut Outbox::default());
    rig.command(seek(StartAt::Earliest));
    let billing = rig.billing();
    assert_eq!((billing.backlog, billing.dead), (1, 0));
}
