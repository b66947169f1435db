//! Pipes lose no message, neither behind `receive` nor inside a worker's command.

use std::process::Stdio;

use crate::common::{Broker, Running, run};

fn with_orders(mode: &str) -> Broker {
    let broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good(&format!("subscription create orders work --mode {mode}"));
    broker.good("send orders a b c d");
    broker
}

#[test]
fn receive_keeps_the_messages_that_the_reader_of_its_pipe_has_not_taken() {
    for mode in ["queue", "stream"] {
        let broker = with_orders(mode);
        let mut receive = broker.command("receive orders work").spawn().unwrap();
        let mut head = std::process::Command::new("head");
        head.arg("-1").stdin(receive.stdout.take().unwrap()).stdout(Stdio::piped());
        assert_eq!(run(head).out, "a\n");
        assert!(receive.wait().unwrap().success());
        assert_eq!(broker.json("subscription show orders work")["backlog"], 3);
        assert_eq!(broker.good("receive orders work -n 3").out, "b\nc\nd\n");
    }
}

#[test]
fn receive_stops_at_a_signal_while_its_pipe_is_not_read() {
    let broker = with_orders("queue");
    let mut receive = Running::start(broker.command("receive orders work"));
    broker.wait_for("subscription show orders work", |view| view["in_flight"] == 4);
    crate::common::signal(receive.child.id(), "TERM");
    assert!(receive.child.wait().unwrap().success());
    assert_eq!(broker.json("subscription show orders work")["backlog"], 4);
}

#[test]
fn a_send_that_cannot_begin_takes_nothing_from_its_pipe() {
    let broker = with_orders("queue");
    let mut receive = broker.command("receive orders work").spawn().unwrap();
    broker.wait_for_consumers("orders", "work", 1);
    let mut send = broker.command("send missing -");
    send.stdin(receive.stdout.take().unwrap());
    assert_eq!(run(send).code, 1);
    receive.wait().unwrap();
    assert_eq!(broker.json("subscription show orders work")["backlog"], 4);
}

#[test]
fn a_failed_stage_fails_the_attempt() {
    let broker = with_orders("queue");
    for script in ["exit 65 | cat", "grep z | cat && yes | head -1"] {
        let mut worker = broker.command("receive orders work -n 1 --reject-exit-code 65");
        worker.args(["-x", script]);
        assert_eq!(run(worker).code, 0);
        assert_eq!(broker.json("subscription show orders work")["dead"], 1, "{script}");
    }
    assert_eq!(broker.json("subscription show orders work")["backlog"], 2);
}

#[test]
fn peek_prints_every_message_as_json_and_says_when_a_table_is_cut() {
    let broker = with_orders("queue");
    broker.good("send orders e f g h i j k l");
    assert_eq!(broker.good("peek orders -o json").json_lines().len(), 12);
    assert!(broker.good("peek orders").err.contains("--from 10"));
}
