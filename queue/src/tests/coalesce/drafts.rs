//! An editor that saves drafts with a debounce, and its final text at once, under one coalesce key.

use millpond_protocol::control::RejectKind;
use millpond_protocol::rules::TopicRules;

use super::siblings::failure;
use super::*;
use crate::{Change, Collection};

/// A script, the texts that it must save, and those that it saves at levels 6 and 7 if they differ.
///
/// `draft` and `redraft` are debounced by 5 s, `quick` by 1 s, `timed` is delayed by 4 s, and `final` and `fixed` are
/// sent for now. `elsewhere` has another coalesce key, `foreign` another task, and `tenant` another ordering key.
#[rustfmt::skip]
const SCRIPTS: [(&str, &str, Option<&str>); 26] = [
    ("draft final work", "final", Some("final draft")),
    ("draft redraft final work", "final", Some("final redraft")),
    ("draft final take wait ack", "final", Some("final draft")),
    ("draft final restart work", "final", Some("final draft")),
    ("draft final take restart ack", "final", Some("final draft")),
    ("draft final work fixed work", "final fixed", Some("final fixed draft")),
    ("draft final take reject fixed work", "fixed", Some("fixed draft")),
    ("draft final take fail pause work", "final", Some("final draft")),
    ("draft final work quick pause work", "final quick", Some("final quick draft")),
    ("draft final work redraft fixed work", "final fixed", Some("final fixed redraft")),
    ("unsubscribe draft final subscribe work", "final", Some("final draft")),
    ("priorities draft urgent work", "urgent", Some("urgent draft")),
    ("fair draft final work", "final", Some("final draft")),
    ("draft timed quick pause work", "quick timed", None),
    ("draft final redraft work", "final redraft", None),
    ("draft final wait", "final", None),
    ("draft quick", "quick", None),
    ("final work draft", "final draft", None),
    ("final take draft ack", "final draft", None),
    ("timed final work", "final timed", None),
    ("timed draft final take wait ack", "final draft", None),
    ("draft final take reject", "draft", None),
    ("draft elsewhere work", "elsewhere draft", None),
    ("draft foreign work", "foreign draft", None),
    ("fair draft tenant work", "tenant draft", None),
    ("draft postpone final work", "final draft", None),
];

struct Editor {
    rig: Rig,
    topic: TopicId,
    sub: SubscriptionId,
    sent: Vec<&'static str>,
    running: Option<LeaseName>,
    saved: Vec<&'static str>,
}

impl Editor {
    fn run(level: Level, script: &'static str) -> String {
        let mut rig = Rig::at(level);
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        let mut editor =
            Self { rig, topic, sub, sent: Vec::new(), running: None, saved: Vec::new() };
        for word in script.split(' ').chain(["wait", "work", "wait", "work"]) {
            editor.step(word);
        }
        assert_eq!(editor.rig.view(editor.sub).backlog, 0);
        editor.saved.join(" ")
    }

    fn step(&mut self, word: &'static str) {
        let rig = &mut self.rig;
        let sub = self.sub;
        match word {
            "take" => self.running = rig.take_granted(sub, 1).pop(),
            "ack" => self.settle(Action::Ack),
            "fail" => self.settle(failure(Some(500))),
            "reject" => {
                let kind = RejectKind::Rejected;
                self.settle(Action::Reject { kind, code: 1, reason: String::new() })
            }
            "work" => self.saved.extend(rig.work_off(sub).iter().map(|at| self.sent[*at as usize])),
            "pause" => _ = rig.run_for(1_500),
            "wait" => _ = rig.run_for(6_000),
            "restart" => rig.restart_from_snapshot(),
            "unsubscribe" => _ = rig.apply(&Record::SubscriptionDelete { subscription: sub }),
            "subscribe" => self.sub = rig.sub(self.topic, "s"),
            "priorities" => _ = rig.set_rules(sub, SubscriptionRules::new().priorities(true)),
            "fair" => _ = rig.set_rules(sub, SubscriptionRules::new().fair(true)),
            "postpone" => {
                let later = Change::Reschedule(rig.now.plus_ms(8_000));
                rig.edit(&Collection::Subscription(sub), later, &[0]);
            }
            text => {
                let (_, is_stored) = rig.send_coalescing(self.topic, message(text));
                self.sent.extend(is_stored.then_some(text));
            }
        }
    }

    fn settle(&mut self, action: Action) {
        let lease = self.running.take().unwrap();
        self.saved.extend((action == Action::Ack).then_some(self.sent[lease.offset.0 as usize]));
        self.rig.act(self.sub, lease, action).unwrap();
    }
}

fn message(text: &'static str) -> Message {
    let message = Message::new(text).with_coalesce_key("doc");
    match text {
        "draft" | "redraft" => message.with_debounce(5 * SECOND),
        "quick" => message.with_debounce(SECOND),
        "timed" => message.delay(4 * SECOND),
        "final" | "fixed" => message,
        "urgent" => message.with_priority(9),
        "elsewhere" => Message::new(text).with_coalesce_key("other"),
        "foreign" => message.header("millpond-task", "other"),
        "tenant" => message.key("tenant"),
        _ => panic!("unknown word {text:?}"),
    }
}

#[test]
fn a_success_replaces_the_older_debounced_jobs_of_its_key_from_level_8_on() {
    let mut wrong = Vec::new();
    for (script, wanted, earlier) in SCRIPTS {
        let levels = [Level::Holds, Level::Successors];
        let saved = levels.map(|level| Editor::run(level, script));
        let earlier = earlier.unwrap_or(wanted);
        if saved != [earlier, wanted] {
            wrong.push((script, saved));
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn a_replaced_draft_leads_to_the_final_text_only_where_that_has_succeeded() {
    let (mut rig, topic, sub) = with_subscription();
    let history = Rules::Topic(TopicRules::new().history_ms(3_600_000));
    rig.apply(
        &Record::TopicUpdate { topic, patch: Default::default() }.with_rules(history).unwrap(),
    );
    let other = rig.sub(topic, "other");
    rig.append_keyed(topic, &[message("draft"), message("final")]);
    assert_eq!(rig.work_off(sub), [1]);
    let draft = rig.queue.explain(sub, Offset(0), rig.now).unwrap();
    assert_eq!(
        (draft.outcome, draft.replaced_by),
        (Some(MessageOutcome::Replaced), Some(Offset(1)))
    );
    assert_eq!(rig.view(other).backlog, 2);
    assert_eq!(rig.work_off(other), [1]);
    assert_eq!(rig.view(other).backlog, 0);
}

#[test]
fn a_draft_is_found_behind_any_number_of_jobs_that_did_not_succeed() {
    let (mut rig, topic, sub) = with_subscription();
    rig.send_coalescing(topic, message("draft"));
    for _ in 0..100 {
        let (offset, _) = rig.send_coalescing(topic, message("final"));
        rig.edit(&Collection::Subscription(sub), Change::Cancel, &[offset]);
    }
    rig.send_coalescing(topic, message("fixed"));
    assert_eq!(rig.work_off(sub), [101]);
    assert_eq!(rig.view(sub).backlog, 0);
}
