//! `millpond bench`.

use serde_json::json;

use crate::common::{Broker, Running, signal};

#[test]
fn the_bench_measures_each_workload_within_its_limit_and_removes_its_topics() {
    let broker = Broker::fresh();
    let token = broker.good("token new bench --allow admin:mine-*").out;
    let flags = format!(
        "--size 1000 --max-bytes 200KB --rate 200 --topic-prefix mine- --token {}",
        token.trim()
    );
    let report = broker.json(&format!("bench --duration 300ms {flags}"));
    let results = report["results"].as_array().unwrap();
    let names: Vec<_> = results.iter().map(|result| &result["workload"]).collect();
    assert_eq!(names, ["publish", "consume", "latency"]);
    for result in results {
        assert!((1..=200).contains(&result["messages"].as_u64().unwrap()), "{result}");
        let us = |name: &str| result["latency"][name].as_f64().unwrap();
        assert!(
            0.0 < us("p50_us") && us("p50_us") <= us("p99_us") && us("p99_us") <= us("max_us"),
            "{result}"
        );
    }
    assert_eq!(results[2]["messages"], 60);
    assert_eq!(results[2]["cut_short_by"], json!(null));
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(report["broker"], json!({"version": version, "build": null, "members": null}));
    let queueing: Vec<_> = results.iter().map(|one| &one["mostly_queueing"]).collect();
    assert_eq!(queueing, [true, true, false]);
    assert_eq!(broker.json("topic list"), json!([]));

    let text = broker.good("bench --duration 100ms --only latency --rate 10").out;
    assert!(text.contains("P99") && !text.contains("consume"), "{text}");
    assert!(!text.contains("queueing"), "{text}");
    let large = broker.json("bench --duration 100ms --only latency --size 2MiB");
    assert_eq!(large["rate"], 4);
    assert!(broker.ends_with(2, "bench --max-bytes 2KiB").err.contains("--max-bytes"));
}

#[test]
fn a_small_bench_counts_only_what_it_sends_in_the_measured_time() {
    let broker = Broker::fresh();
    let report =
        broker.json("bench --repeat 1 --duration 5m --size 1000 --max-bytes 100KB --rate 10000");
    let figure = |nth: usize, name: &str| report["results"][nth][name].as_f64().unwrap();
    // No message can have taken longer than the measurement that counts it.
    for nth in 0..3 {
        let longest_us = report["results"][nth]["latency"]["max_us"].as_f64().unwrap();
        // The histogram rounds upwards.
        assert!(longest_us * 0.98 <= figure(nth, "seconds") * 1e6, "{report}");
    }
    let published = figure(0, "messages") + figure(0, "warm_up_messages");
    assert_eq!(published as u64, figure(1, "messages") as u64, "{report}");
    assert!(figure(2, "messages_per_second") <= 10_000.0, "{report}");
}

#[test]
fn the_bench_runs_every_job_of_its_tasks_and_removes_their_queue() {
    let broker = Broker::fresh();
    let token = broker.good("token new bench --allow admin:millpond-bench-*").out;
    let report = broker
        .json(&format!("bench --only tasks --duration 200ms --clients 3 --token {}", token.trim()));
    let settings = ["size", "in_flight", "clients", "concurrency"].map(|name| &report[name]);
    assert_eq!(settings, [200, 64, 3, 32]);
    let [result] = report["results"].as_array().unwrap().as_slice() else {
        panic!("{report}");
    };
    assert_eq!(result["workload"], "tasks");
    for count in ["messages", "warm_up_messages"] {
        assert!(result[count].as_u64() >= Some(64), "{result}");
    }
    assert_eq!(result["latency"]["count"], result["messages"]);
    assert_eq!(broker.json("topic list"), json!([]));

    let limited = broker.json("bench --only tasks --duration 5m --max-bytes 20KB --in-flight 2");
    let count = |name: &str| limited["results"][0][name].as_u64().unwrap();
    let jobs = count("messages") + count("warm_up_messages");
    assert!((50..=100).contains(&jobs), "{limited}");
    assert_eq!(limited["clients"], 2);
    assert_eq!(limited["results"][0]["repeats"].as_array().unwrap().len(), 3);
    assert_eq!(limited["results"][0]["cut_short_by"], "max_bytes");

    for (flag, value) in [("--size", "31"), ("--topic-prefix", "mine-")] {
        let refused = broker.ends_with(2, &format!("bench --only tasks {flag} {value}"));
        assert!(refused.err.contains(flag), "{}", refused.err);
    }
}

#[test]
fn a_bench_of_tasks_keeps_their_history_and_leaves_the_queue_of_another_alone() {
    let broker = Broker::fresh();
    let bench = Running::start(broker.command("bench --only tasks --in-flight 1 --duration 5m"));
    broker.wait_for("topic list", |topics| topics[0]["next_offset"].as_u64() > Some(50));
    broker.wait_for("task list --limit 100", |tasks| tasks.as_array().unwrap().len() == 50);
    let queue = broker.json("topic show millpond-bench-tasks");
    assert_eq!(queue["rules"]["history_ms"], 86_400_000, "{queue}");

    let second = broker.ends_with(1, "bench --only tasks --clients 1").err;
    assert!(second.contains("another bench is running"), "{second}");
    let kept = broker.json("topic show millpond-bench-tasks");
    assert!(kept["next_offset"].as_u64() >= queue["next_offset"].as_u64());
    broker.wait_for_consumers("millpond-bench-tasks", "run", 1);

    signal(bench.child.id(), "INT");
    assert_eq!(bench.end().0, 130);
    assert_eq!(broker.json("topic list"), json!([]));
}

#[test]
fn the_bench_reads_and_commits_a_whole_stream() {
    let broker = Broker::fresh();
    let flags = "bench --only streams --repeat 1 --duration 5m --size 84 --max-bytes 250KB";
    let results = &broker.json(flags)["results"];
    assert_eq!(results[1]["workload"], "stream");
    assert_eq!(results[1]["messages"], 2_500, "{results}");
    assert_eq!(results[1]["latency"]["count"], 3, "{results}");
    let text = broker.good(flags).out;
    assert!(text.contains("of publish and stream are mostly queueing"), "{text}");
    assert_eq!(broker.json("topic list"), json!([]));
}

#[test]
fn the_bench_fails_each_message_once_and_acks_its_retry() {
    let broker = Broker::fresh();
    let report =
        broker.json("bench --only retries --repeat 1 --duration 5m --size 84 --max-bytes 20KB");
    let result = &report["results"][0];
    assert_eq!(result["workload"], "retries");
    assert_eq!(result["messages"], 200, "{result}");
    assert_eq!(result["latency"]["count"], 200, "{result}");
    assert!(result["seconds"].as_f64() >= Some(0.099), "{result}");
    assert_eq!(broker.json("topic list"), json!([]));
}

#[test]
fn a_full_topic_holds_the_bench_to_the_rate_of_its_consumer() {
    let broker = Broker::fresh();
    let report = broker.json("bench --only backpressure --duration 300ms --in-flight 8 --rate 100");
    let result = &report["results"][0];
    assert_eq!(result["workload"], "backpressure");
    assert_eq!(result["warm_up_messages"], 8, "{result}");
    let rate = result["messages_per_second"].as_f64().unwrap();
    assert!(0.0 < rate && rate <= 100.0, "{result}");
    assert_eq!(result["mostly_queueing"], true);
    assert_eq!(broker.json("topic list"), json!([]));
}

#[test]
fn the_bench_refuses_an_option_that_would_not_apply() {
    let broker = Broker::fresh();
    for (flags, option) in [
        ("--only tasks --rate 10", "--rate"),
        ("--only throughput --rate 10", "--rate"),
        ("--only latency --in-flight 5", "--in-flight"),
        ("--clients 64", "--clients"),
        ("--only retries -j 32", "--concurrency"),
    ] {
        let refused = broker.ends_with(2, &format!("bench {flags}")).err;
        assert!(refused.contains(option), "{refused}");
    }
    let flags = "--only throughput --duration 100ms --size 84 --max-bytes 2KB --in-flight 11";
    let lowered = broker.good(&format!("bench {flags}")).err;
    assert!(lowered.contains("--in-flight is lowered to 10"), "{lowered}");
}

#[test]
fn repeats_share_the_byte_limit_and_the_report_names_the_broker() {
    let broker = Broker::fresh();
    let flags = "bench --only throughput --duration 5m --size 84 --max-bytes 30KB";
    let report = broker.json(flags);
    let consumed = &report["results"][1];
    let repeats = consumed["repeats"].as_array().unwrap();
    assert_eq!(repeats.iter().map(|one| &one["messages"]).collect::<Vec<_>>(), [100, 100, 100]);
    assert_eq!(consumed["messages"], 300);
    assert_eq!(report["results"][0]["cut_short_by"], "max_bytes");
    assert_eq!(report["unused_settings"], json!(["rate", "clients", "concurrency"]));
    assert_eq!(report["broker"]["members"][0]["version"], env!("CARGO_PKG_VERSION"));
    assert!(report["broker"]["build"].as_str().unwrap().ends_with("optimized"), "{report}");

    let run = broker.good(flags);
    assert!(run.out.contains("RANGE") && run.out.contains("optimized), alone."), "{}", run.out);
    assert!(run.err.contains("publish was cut short by --max-bytes"), "{}", run.err);
    assert_eq!(broker.json("topic list"), json!([]));
}

#[test]
fn the_bench_compares_itself_with_an_earlier_report() {
    let broker = Broker::fresh();
    let file = tempfile::NamedTempFile::new().unwrap();
    let flags = "bench --only latency --duration 100ms --repeat 2";
    let comparing = format!("{flags} --rate 100 --compare {}", file.path().display());
    assert!(broker.ends_with(2, &comparing).err.contains("--output json"));

    let mut earlier = broker.json(&format!("{flags} --rate 200"));
    for repeat in earlier["results"][0]["repeats"].as_array_mut().unwrap() {
        repeat["messages_per_second"] = json!(1e9);
        repeat["latency"]["p50_us"] = json!(1e9);
    }
    std::fs::write(file.path(), earlier.to_string()).unwrap();
    let comparison = &broker.json(&comparing)["comparison"];
    assert_eq!(comparison["differences"], json!([{"name": "rate", "earlier": 200, "now": 100}]));
    assert_eq!(comparison["changes"][0]["verdict"], "worse", "{comparison}");
    assert_eq!(comparison["changes"][1]["verdict"], "better", "{comparison}");

    let of_0_6 = json!({
        "optimized": true, "size": 1024, "in_flight": 1024, "rate": 1000, "clients": 1, "concurrency": 32,
        "results": [{
            "workload": "latency", "messages": 5000, "warm_up_messages": 500, "seconds": 5.0,
            "messages_per_second": 1000.0, "mb_per_second": 1.024, "mostly_queueing": false, "latency": null,
        }],
    });
    std::fs::write(file.path(), of_0_6.to_string()).unwrap();
    let text = broker.good(&comparing).out;
    assert!(text.contains("no range") && text.contains("rate was 1000, and is now 100"), "{text}");
    let other = format!("bench --only retries --compare {}", file.path().display());
    assert!(broker.ends_with(2, &other).err.contains("no result for retries"));
}

#[test]
fn an_interrupted_bench_removes_its_topics() {
    let broker = Broker::fresh();
    let bench = Running::start(broker.command("bench --only latency --rate 20 --duration 5m"));
    broker.wait_for("topic list", |topics| topics[0]["next_offset"].as_u64() > Some(0));
    signal(bench.child.id(), "INT");
    assert_eq!(bench.end().0, 130);
    assert_eq!(broker.json("topic list"), json!([]));
}

#[test]
fn serve_and_bench_say_whether_their_build_is_unoptimized() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut broker = Broker::logging_to(log.reopen().unwrap());
    let bench = broker.good("bench --duration 100ms --only latency --rate 10 --output json");
    assert_eq!(broker.terminate(), Some(0));

    let is_optimized = bench.json()["optimized"].as_bool().unwrap();
    if std::env::var_os("MILLPOND_BINARY").is_none() {
        assert_eq!(is_optimized, env!("MILLPOND_OPT_LEVEL") != "0");
    }
    for text in [bench.err, std::fs::read_to_string(log.path()).unwrap()] {
        assert_eq!(text.contains("is unoptimized"), !is_optimized, "{text}");
    }
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn data_in_memory_is_a_problem_for_doctor_and_no_disk_sync_for_bench() {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let small = "[disk]\nreserve_bytes = 1048576\n[log]\nsegment_bytes = 1048576\n";
    std::fs::write(directory.path().join(crate::common::CONFIG), small).unwrap();
    let broker = Broker::of(directory);
    let doctor = broker.ends_with(1, "doctor").out;
    assert!(doctor.contains("warning (data_in_memory)"), "{doctor}");
    let bench = broker.good("bench --only latency --duration 100ms").out;
    assert!(bench.contains("in memory") && !bench.contains("disk sync"), "{bench}");
}
