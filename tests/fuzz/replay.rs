//! Runs each fuzz target on its corpus. It is an example of the main workspace, so it needs no build with libFuzzer.

#[expect(dead_code, reason = "only the writer of the seeds uses some helpers")]
#[path = "src/lib.rs"]
mod fuzz;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use fuzz::{Input, reseal, sqs, store, targets};

fn main() -> Result<()> {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus");
    for line in include_str!("targets.txt").lines() {
        let name = line.split_whitespace().next().context("an empty line")?;
        let check = match name {
            "frame" => targets::frame::check,
            "manifest" => targets::manifest::check,
            "message" => targets::message::check,
            "queue" => targets::queue::check,
            "record" => targets::record::check,
            "snapshot" => targets::snapshot::check,
            "sqs_query" => targets::sqs_query::check,
            "sqs_signature" => targets::sqs_signature::check,
            "state" => targets::state::check,
            "store" => targets::store::check,
            _ => bail!("add the target {name} to this list"),
        };
        let inputs = fs::read_dir(corpus.join(name))?.collect::<Result<Vec<_>, _>>()?;
        ensure!(!inputs.is_empty(), "the target {name} has no corpus");
        for input in &inputs {
            let bytes = fs::read(input.path())?;
            let passed = std::panic::catch_unwind(|| check(&bytes)).is_ok();
            ensure!(passed, "{} shows a bug", input.path().display());
        }
        eprintln!("{name}: {} inputs", inputs.len());
    }
    Ok(())
}
