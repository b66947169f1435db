//! Puts the problems of all topics, schedules, subscriptions and tasks in one list.

use millpond_protocol::call::ProblemList;

use super::{Code, Errors, Problem, Row};

/// The size of the names and texts after which the list ends.
const LIST_BYTES_MAX: usize = 1 << 20;
/// The number of problems of one kind that are kept for subscriptions and tasks, at about 500 bytes each. The limit applies
/// to each kind, so that a common problem hides no rare one.
const ALIKE_MAX: usize = 5_000;

/// The first problems of each kind, and the number of the others.
#[derive(Default)]
pub(crate) struct ProblemSet {
    pub listed: Vec<Problem>,
    /// The number of further ones, and their codes.
    pub unlisted: u64,
    pub cut_codes: Vec<Code>,
    /// The number of each kind that rows have added to `listed`.
    counts: Vec<(Code, usize)>,
}

impl ProblemSet {
    pub fn add_rows(&mut self, rows: &[Row]) {
        for problem in rows.iter().flat_map(Row::all_problems) {
            self.add(problem);
        }
    }

    /// Sorts the problems by urgency. Refused sends and schedules come first, and paused schedules last.
    pub fn sort(&mut self) {
        self.listed.sort_by_key(|it| (it.code == Code::SchedulePaused, it.code.in_subscription()));
    }

    fn add(&mut self, problem: &Problem) {
        match self.counts.iter_mut().find(|(code, _)| *code == problem.code) {
            Some((_, count)) if *count == ALIKE_MAX => {
                self.unlisted += 1;
                if !self.cut_codes.contains(&problem.code) {
                    self.cut_codes.push(problem.code);
                }
                return;
            }
            Some((_, count)) => *count += 1,
            None => self.counts.push((problem.code, 1)),
        }
        self.listed.push(problem.clone());
    }
}

/// Returns the list of the API, most urgent first.
pub(crate) fn list(mut all: ProblemSet) -> ProblemList {
    all.sort();
    let mut list = ProblemList::default();
    let mut bytes = 0;
    list.total = all.listed.len() as u64 + all.unlisted;
    let problems = all.listed.iter().map(|it| it.listed(Errors::Quoted));
    list.problems.extend(problems.take_while(|problem| {
        let names = [&problem.code, &problem.topic, &problem.subscription];
        let texts = names.into_iter().chain(&problem.task).chain([&problem.text]);
        bytes += texts.map(String::len).sum::<usize>();
        bytes <= LIST_BYTES_MAX
    }));
    list
}

#[cfg(test)]
mod tests {
    use millpond_api::json::Problem as Kind;

    use super::*;
    use crate::health::problems::Subject;

    #[test]
    fn a_common_problem_is_counted_beyond_its_limit_and_hides_no_other() {
        let common = Code::Subscription(Kind::NoConsumers);
        let rare = Code::Subscription(Kind::Paused);
        let mut all = ProblemSet::default();
        for code in std::iter::repeat_n(common, ALIKE_MAX + 2).chain([rare]) {
            all.add(&Problem::new(code, Subject::default(), String::new()));
        }
        assert_eq!(all.cut_codes, [common]);
        let listed = list(all);
        assert_eq!(listed.total, ALIKE_MAX as u64 + 3);
        assert_eq!(listed.problems.len(), ALIKE_MAX + 1);
        assert_eq!(listed.problems[ALIKE_MAX].code, "paused");
    }
}
