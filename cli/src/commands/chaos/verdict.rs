//! Checks the history of a run, and prints the result.

use std::io;
use std::time::Duration;

use millpond_drill::bench::format::grouped;
use millpond_drill::census::Census;
use millpond_drill::history::{End, History};
use serde_json::{Value, json};

use super::drill::Drill;
use super::faults::Round;
use crate::commands::cluster::Directory;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::text;

/// The maximum number of violations in the text output.
const LISTED_MAX: usize = 10;
const VIOLATION_CHARS_MAX: usize = 300;

/// A round that was begun.
pub struct RoundResult {
    pub round: Round,
    /// The longest time without an acknowledged publish, or `None` if the round did not end.
    pub longest_wait: Option<Duration>,
}

pub struct Verdict {
    seed: u32,
    /// The options that inject the same faults again.
    options: String,
    rounds: Vec<RoundResult>,
    leader_epochs: u64,
    history: History,
    violations: Vec<String>,
    /// Why the run ended before its final state was read.
    unfinished: Option<String>,
}

impl Verdict {
    pub fn new(
        seed: u32,
        options: String,
        rounds: Vec<RoundResult>,
        drill: &Drill<'_>,
        end: Result<End, Failure>,
    ) -> Self {
        let recorder = drill.recorder();
        let leader_epochs = recorder.failovers_logged(&drill.logs());
        let unfinished = end.as_ref().err().map(|failure| match failure {
            Failure::Incomplete(cause) => cause.clone(),
            other => other.to_string(),
        });
        let history = recorder.history(end.ok());
        Self {
            seed,
            options,
            rounds,
            leader_epochs,
            violations: recorder.violations(&history),
            history,
            unfinished,
        }
    }

    /// Prints the verdict, and fails unless the run has passed. The directory is then kept, with the history in it.
    pub fn report(self, directory: &mut Directory, format: Format) -> Result<(), Failure> {
        let census = Census::of(&self.history);
        let is_broken =
            !self.violations.is_empty() || census.is_some_and(|all| all.lost + all.duplicated > 0);
        let (verdict, result) = match &self.unfinished {
            _ if is_broken => ("failed", Err(Failure::Violated)),
            Some(cause) => ("incomplete", Err(Failure::Incomplete(cause.clone()))),
            None => ("passed", Ok(())),
        };
        let evidence = result.is_err().then(|| {
            if let Err(error) = self.save(directory) {
                output::warn(format, format!("cannot save the history: {error}"));
            }
            directory.path().display().to_string()
        });
        let printed = match format {
            Format::Json => output::json(&self.json(verdict, census, evidence)),
            Format::Human => output::line(self.text(verdict, census, evidence)),
        };
        result.and(printed)
    }

    fn save(&self, directory: &mut Directory) -> io::Result<()> {
        directory.keep();
        std::fs::write(directory.path().join("history.txt"), self.history.to_text())
    }

    fn json(&self, verdict: &str, census: Option<Census>, evidence: Option<String>) -> Value {
        let round = |one: &RoundResult| {
            json!({
                "fault": one.round.fault.to_string(),
                "hold_ms": one.round.hold.as_millis() as u64,
                "longest_wait_ms": one.longest_wait.map(|wait| wait.as_millis() as u64),
            })
        };
        json!({
            "verdict": verdict,
            "seed": self.seed,
            "rounds": self.rounds.iter().map(round).collect::<Value>(),
            "leader_epochs": self.leader_epochs,
            "messages": census,
            "violations": self.violations,
            "unfinished": self.unfinished,
            "evidence": evidence,
        })
    }

    fn text(&self, verdict: &str, census: Option<Census>, evidence: Option<String>) -> String {
        let count =
            |of: fn(Census) -> u64| census.map(of).map_or_else(|| "unknown".to_owned(), grouped);
        let mut fields = vec![
            ("acknowledged", count(|all| all.acknowledged)),
            ("lost", count(|all| all.lost)),
            ("duplicated", count(|all| all.duplicated)),
            ("redelivered", count(|all| all.redelivered) + " (allowed: delivery is at least once)"),
            ("leader epochs", self.leader_epochs.to_string()),
        ];
        let violation =
            |one: &String| ("violation", text::short(one.as_bytes(), VIOLATION_CHARS_MAX));
        fields.extend(self.violations.iter().take(LISTED_MAX).map(violation));
        fields.extend(evidence.map(|path| ("evidence", path)));
        fields.push(("repeat with", format!("millpond chaos {}", self.options)));
        fields.push(("verdict", verdict.to_owned()));
        format!("\n{}", output::fields_text(&fields))
    }
}
