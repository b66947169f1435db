//! A standard output without a reader, as after `head`, changes neither the work of a command nor its verdict.

use std::process::Command;

use crate::common::{Broker, millpond, run};

/// Runs a command whose standard output is closed, and returns its exit code.
fn unread(mut command: Command) -> i32 {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    command.stdout(writer);
    run(command).code
}

#[test]
fn a_closed_output_does_not_turn_a_failure_into_success() {
    let mut broker = Broker::fresh();
    broker.good("topic create orders");
    broker.good("subscription create orders work --max-attempts 1");
    broker.good("send orders first-order second-order third-order");
    broker.good("receive orders work --nack --limit 3");
    broker.good("topic update orders --max-messages 1");
    for (line, code) in [
        ("dead-letters redrive orders work --all --wait", 5),
        ("dead-letters redrive orders work --all --wait -o json", 5),
        ("message cancel orders work --offset 99", 1),
        ("dead-letters list orders work", 0),
        ("peek orders -o json", 0),
    ] {
        assert_eq!(unread(broker.command(line)), code, "{line}");
    }

    assert_eq!(broker.terminate(), Some(0));
    assert_eq!(unread(broker.command("doctor --connect-timeout 100ms")), 3);
    for file in std::fs::read_dir(broker.data.join("log")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|ending| ending == "log") {
            let mut bytes = std::fs::read(&path).unwrap();
            if let Some(at) = memchr::memmem::find(&bytes, b"second-order") {
                bytes[at] ^= 1;
                std::fs::write(&path, bytes).unwrap();
            }
        }
    }
    for (line, code) in [("verify", 4), ("verify -o json", 4), ("salvage", 4), ("dump", 0)] {
        let mut command = millpond();
        command.arg("log").args(line.split(' ')).arg(&broker.data);
        assert_eq!(unread(command), code, "{line}");
    }
}
