//! Writes findings to the log: when one has lasted, every hour while it lasts, and when it has ended.

use std::collections::{BTreeMap, BTreeSet};

use crate::status::finding::{Finding, Kind, Severity};

/// A finding is logged once this many checks have made it, so that an ordinary election is not.
const CHECKS_BEFORE_LOGGING: u32 = 4;
/// It is logged again after this many, which take an hour.
const CHECKS_PER_REPEAT: u32 = 7_200;
/// It has ended once this many checks in a row have not made it, so that a flapping one does not fill the log.
const CHECKS_BEFORE_ENDING: u32 = 20;

/// A finding that returns before it has ended is logged again once it has lasted this many checks without a break.
const CHECKS_BEFORE_RETURN: u32 = 10;

/// The code and the member, which are all that the line about an ending names.
type Key = (String, Option<String>);

/// The findings of the recent checks.
#[derive(Default)]
pub(super) struct FindingLog(BTreeMap<Key, Sightings>);

#[derive(Default)]
struct Sightings {
    /// The remedies in the lines since the last repeat. Another one is news, unlike a problem's text, which may change
    /// with every check.
    remedies: BTreeSet<String>,
    made: u32,
    missed: u32,
    /// The number of checks that have made it since the last one that did not.
    unbroken: u32,
}

#[derive(Debug, PartialEq, Eq)]
enum Line {
    Found(Finding),
    Ended(Key),
}

impl FindingLog {
    /// Takes the findings of one check.
    pub fn write(&mut self, findings: Vec<Finding>) {
        for line in self.lines(findings) {
            match line {
                Line::Found(finding) => tracing::warn!(code = finding.code, "{finding}"),
                Line::Ended((code, member)) => {
                    tracing::info!(code, member, "a finding no longer applies");
                }
            }
        }
    }

    fn lines(&mut self, findings: Vec<Finding>) -> Vec<Line> {
        let mut lines = Vec::new();
        self.0.values_mut().for_each(|seen| seen.missed += 1);
        for finding in findings.into_iter().filter(is_logged) {
            let key = (finding.code.clone(), finding.member.clone());
            let seen = self
                .0
                .entry(key)
                .or_insert_with(|| Sightings { missed: 1, ..Sightings::default() });
            seen.count();
            if seen.made >= CHECKS_BEFORE_LOGGING && seen.remedies.insert(finding.remedy.clone()) {
                lines.push(Line::Found(finding));
            }
        }
        self.0.retain(|key, seen| {
            let has_ended = seen.missed >= CHECKS_BEFORE_ENDING;
            if has_ended && seen.made >= CHECKS_BEFORE_LOGGING {
                lines.push(Line::Ended(key.clone()));
            }
            !has_ended
        });
        lines
    }
}

impl Sightings {
    /// Counts the current check, once however many findings of this kind it has made.
    fn count(&mut self) {
        self.unbroken = match std::mem::take(&mut self.missed) {
            0 => return,
            1 => self.unbroken + 1,
            _ => 1,
        };
        self.made += 1;
        let has_returned = self.unbroken == CHECKS_BEFORE_RETURN
            && self.made >= self.unbroken + CHECKS_BEFORE_LOGGING;
        if self.made % CHECKS_PER_REPEAT == CHECKS_BEFORE_LOGGING || has_returned {
            self.remedies.clear();
        }
    }
}

/// Notices are logged once at startup, and starting and stopping have their own lines.
fn is_logged(finding: &Finding) -> bool {
    finding.severity != Severity::Notice
        && !Kind::Starting.is(finding)
        && !Kind::Stopping.is(finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of checks that make a finding wherever `pattern` has an `x`, and then of many that do not.
    fn lines_of(pattern: &str) -> Vec<Line> {
        let mut log = FindingLog::default();
        let checks = pattern.chars().chain(std::iter::repeat_n('.', 30));
        let findings = checks.map(|check| Vec::from_iter((check == 'x').then(finding)));
        findings.flat_map(|found| log.lines(found)).collect()
    }

    fn finding() -> Finding {
        Kind::NoLeader.finding("problem", "remedy")
    }

    fn ended() -> Line {
        Line::Ended((finding().code, None))
    }

    #[test]
    fn a_brief_finding_is_not_logged_and_a_lasting_or_flapping_one_is_logged_once() {
        assert_eq!(lines_of("xxx"), []);
        let once = [Line::Found(finding()), ended()];
        assert_eq!(lines_of(&"x".repeat(100)), once);
        assert_eq!(lines_of(&"x....".repeat(100)), once);
    }

    #[test]
    fn a_second_outage_soon_after_the_first_is_logged_too() {
        let lines = lines_of("xxxxx...xxxxxxxxxxxx");
        let found = || Line::Found(finding());
        assert_eq!(lines, [found(), found(), ended()]);
    }

    #[test]
    fn a_finding_whose_remedy_changes_is_logged_again_and_has_not_ended() {
        let mut log = FindingLog::default();
        let other = Kind::NoLeader.finding("why", "how");
        let checks = [finding(), other.clone(), finding()].map(|one| vec![one; 50]);
        let checks = checks.concat().into_iter();
        let lines: Vec<_> = checks.flat_map(|one| log.lines(vec![one])).collect();
        assert_eq!(lines, [Line::Found(finding()), Line::Found(other)]);
    }
}
