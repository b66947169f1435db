//! Confirmation prompts on a terminal.

use crate::admin::{backlog, dead_letter, with_backlog};
use crate::common::terminal::{PROMPT, on_terminal};

#[test]
fn every_destructive_command_prompts_and_declining_changes_nothing() {
    let broker = with_backlog();
    dead_letter(&broker, 1);
    broker.good("token new only");
    for (line, count, answer) in [
        ("topic purge orders", "4 messages will be removed", "n\n"),
        ("topic delete orders --force", "1 dead letter will be kept", "\n"),
        (
            "subscription delete orders work",
            "4 unfinished messages will be left in the topic",
            "yes please\n",
        ),
        ("dead-letters purge orders work --all", "This will purge 1 dead letter", "\x04"),
        (
            "dead-letters purge orders work --filter mp-dead-reason",
            "This will purge 1 dead letter",
            "n\n",
        ),
        ("subscription seek orders work 3", "2 messages will be skipped", "n\n"),
        (
            "topic update orders --max-messages 1",
            "3 unfinished messages will be dead-lettered",
            "n\n",
        ),
        ("topic update orders --ttl 1ms", "4 unfinished messages will be dead-lettered", "n\n"),
        ("subscription update orders work --max-age 1ms", "4 unfinished messages", "n\n"),
        (
            "subscription update orders work --max-age 1ms --drop-expired true",
            "4 unfinished messages will be dropped",
            "n\n",
        ),
        ("token revoke only", "last token", "n\n"),
    ] {
        let (code, screen) = on_terminal(&broker, &format!("millpond {line}"), answer);
        assert_eq!(code, 1, "{line}: {screen}");
        for part in [count, PROMPT, "nothing was changed"] {
            assert!(screen.contains(part), "{line}: {screen}");
        }
    }
    let interrupted = on_terminal(&broker, "exec millpond topic purge orders", "\x03");
    assert_eq!(interrupted.0, 130, "{interrupted:?}");
    assert_eq!(backlog(&broker), 4);
    assert_eq!(broker.json("subscription show orders work")["dead"], 1);
    assert_eq!(broker.json("token list")[0]["name"], "only");

    let (code, screen) = on_terminal(&broker, "millpond topic purge orders", " Y\n");
    assert_eq!((code, backlog(&broker)), (0, 0.into()), "{screen}");
}

#[test]
fn scripts_and_harmless_changes_get_no_prompt() {
    let broker = with_backlog();
    broker.good("token new one");
    broker.good("token new two");
    let purges = [
        "millpond topic purge orders --yes",
        "millpond topic purge orders -y",
        "MILLPOND_YES=1 millpond topic purge orders",
        "millpond topic purge orders --output json",
        "millpond topic purge orders </dev/null",
        "echo n | millpond topic purge orders",
        "millpond topic purge orders 2>/dev/null",
        "set -m; millpond topic purge orders & wait $!",
    ];
    let harmless = [
        "millpond subscription seek orders work earliest",
        "millpond topic update orders --ttl 1d --max-messages 100 --on-limit drop",
        "millpond token revoke one",
    ];
    for line in harmless.into_iter().chain(purges) {
        broker.good("send orders more");
        let (code, screen) = on_terminal(&broker, line, "n\n");
        assert!(code == 0 && !screen.contains(PROMPT), "{line}: {screen}");
        assert_eq!(backlog(&broker) == 0, purges.contains(&line), "{line}");
    }
    assert!(broker.good("token revoke two").err.contains("last token"));
}
