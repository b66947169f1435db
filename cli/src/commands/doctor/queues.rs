//! Turns the problems of subscriptions and tasks into findings, with commands as their remedies.

use millpond_broker::internal::remedy;
use millpond_client::{Error, Finding, ProblemList, Severity};

use crate::commands::task::shell_word;
use crate::output::terminal::printable;

/// The number of problems of one kind that get a finding each.
const ALIKE_MAX: usize = 20;
/// The problems that an operator has chosen, or has had time to see.
const NOTICES: [&str; 3] = ["paused", "task_paused", "dead_letters"];

/// Returns the findings of these problems. Those that are faults get `severity`.
pub(super) fn findings(list: &ProblemList, severity: Severity) -> Vec<Finding> {
    let mut found: Vec<Finding> = Vec::new();
    for problem in &list.problems {
        let code = problem.code.as_str();
        if found.iter().filter(|one| one.code == code).count() == ALIKE_MAX {
            continue;
        }
        let severity = if NOTICES.contains(&code) { Severity::Notice } else { severity };
        found.push(Finding::new(
            code,
            severity,
            &printable(&problem.text),
            &remedy(problem, shell_word),
        ));
    }
    if let more @ 1.. = list.total.saturating_sub(found.len() as u64) {
        let problem = format!("{more} more of the subscriptions' problems did not fit");
        found.push(Finding::new(
            "more_problems",
            Severity::Notice,
            &problem,
            "run `millpond status`",
        ));
    }
    found
}

/// Returns the notice that the broker has not listed the problems.
pub(super) fn unchecked(error: &Error) -> Finding {
    let problem = format!("the subscriptions could not be checked: {error}");
    Finding::new(
        "subscriptions_unchecked",
        Severity::Notice,
        &printable(&problem),
        "run `millpond status`",
    )
}
