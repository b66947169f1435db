//! Puts the problems of all topics, schedules, subscriptions and tasks in one list.

use millpond_protocol::call::ProblemList;

use super::{Code, Errors, Problem, Row, TopicProblems};

/// The size of the names and texts after which the list ends.
const LIST_BYTES_MAX: usize = 1 << 20;

/// Returns all problems by urgency. Refused sends and schedules come first, and paused schedules last.
pub(crate) fn by_urgency<'a>(rows: &'a [Row], of_topics: &'a TopicProblems) -> Vec<&'a Problem> {
    let of_rows = rows.iter().flat_map(Row::all_problems);
    let mut all = Vec::from_iter(of_topics.listed.iter().chain(of_rows));
    all.sort_by_key(|it| (it.code == Code::SchedulePaused, it.code.in_subscription()));
    all
}

/// Returns the list of the API.
pub(crate) fn list(rows: &[Row], of_topics: &TopicProblems) -> ProblemList {
    let all = by_urgency(rows, of_topics);
    let mut list = ProblemList::default();
    let mut bytes = 0;
    list.total = all.len() as u64 + of_topics.unlisted;
    let problems = all.into_iter().map(|it| it.listed(Errors::Quoted));
    list.problems.extend(problems.take_while(|problem| {
        let names = [&problem.code, &problem.topic, &problem.subscription];
        let texts = names.into_iter().chain(&problem.task).chain([&problem.text]);
        bytes += texts.map(String::len).sum::<usize>();
        bytes <= LIST_BYTES_MAX
    }));
    list
}
