//! Describes tasks for a terminal. Their names and errors come from clients, and may hold any character.

use millpond_api::settings::{TaskSetting, TaskSettingKind};
use millpond_client::{TaskProblem, TaskProblemKind, TaskStatus, Timestamp};
use millpond_protocol::limits::ERROR_BYTES_COMPARED;
use millpond_queue::counted;

use crate::commands::stats::rough;
use crate::output::terminal::printable;
use crate::values::{text, timestamp};

/// The header in which a job names its task.
pub const TASK_HEADER: &str = "millpond-task";
/// The maximum number of characters of an error in a table.
const ERROR_CHARS_MAX: usize = 80;

/// Returns the name of a task, or that of the row which the other jobs share.
pub fn task_name(task: Option<&str>) -> String {
    printable(task.unwrap_or("(others)"))
}

pub fn queue_name(topic: &str, subscription: &str) -> String {
    format!("{topic}/{subscription}")
}

/// Returns the name of a task with its queue, for a sentence.
pub fn full_name(task: &TaskStatus) -> String {
    let queue = queue_name(&task.topic, &task.subscription);
    format!("task {} of {queue}", task_name(task.task.as_deref()))
}

/// Returns whether a task's jobs wait because its queue has no live worker. The broker reports that only for the queue.
pub fn lacks_workers(task: &TaskStatus) -> bool {
    let is_missing = |problem: &TaskProblem| problem.kind == TaskProblemKind::NoHandler;
    task.ready > 0
        && task.workers == 0
        && task.running == 0
        && !task.problems.iter().any(is_missing)
}

/// Returns the clause about a task that lacks workers.
pub fn no_workers(task: &TaskStatus) -> Option<String> {
    let ready = counted(task.ready, "ready job");
    lacks_workers(task).then(|| format!("has {ready}, but no live worker has registered it"))
}

/// Returns a task's most urgent problem, or else whether it has a limit.
pub fn state(task: &TaskStatus) -> &'static str {
    match task.problems.first().map(|problem| problem.kind) {
        _ if task.paused => "paused",
        _ if lacks_workers(task) => "no workers",
        Some(TaskProblemKind::FailingJobs) => "failing jobs",
        Some(TaskProblemKind::NoHandler) => "no handler",
        Some(TaskProblemKind::NewDeadLetters) => "new dead letters",
        Some(TaskProblemKind::NotFinishing) => "not finishing",
        Some(kind) => kind.as_str(),
        None if task.rate_per_day.is_some() || task.max_in_flight.is_some() => "limited",
        None => "ok",
    }
}

/// Returns the clause about a problem, with its beginning.
pub fn problem(problem: &TaskProblem) -> String {
    let since = problem.since.map(timestamp::short);
    let since = since.map_or_else(String::new, |at| format!(" (since {at})"));
    printable(&problem.text) + problem.quote.as_deref().map_or("", ellipsis) + &since
}

/// Returns a task's last error. It ends with an ellipsis if it is as long as those that the broker has cut.
pub fn error(text: &str) -> String {
    printable(text) + ellipsis(text)
}

fn ellipsis(error: &str) -> &'static str {
    // The cut falls before a character, which has up to four bytes.
    let is_cut = error.len() + 4 > ERROR_BYTES_COMPARED;
    if is_cut { "…" } else { "" }
}

/// Returns the first line of an error for a table. A long one is cut between words, if it has any.
pub fn error_line(text: &str) -> String {
    let line = text.trim_start().lines().next().unwrap_or_default();
    if line.chars().count() <= ERROR_CHARS_MAX {
        return printable(line);
    }
    let kept = String::from_iter(line.chars().take(ERROR_CHARS_MAX - 1));
    let word_end = kept.rfind(' ').filter(|&at| at > kept.len() / 2);
    printable(&kept[..word_end.unwrap_or(kept.len())]) + "…"
}

/// Returns a time, and how long before `now` it was.
pub fn past(at: Timestamp, now: Timestamp) -> String {
    format!("{} ({} ago)", timestamp::short(at), rough(now.ms_since(at)))
}

/// Returns the settings that an operator may override, each with its value in force. A rate includes its burst.
pub fn limits(task: &TaskStatus) -> impl Iterator<Item = (&'static TaskSetting, String)> {
    let rules = task.rules();
    let whole = TaskSetting::overridable().filter(|it| it.overridden_as() == Some(it.name));
    whole.filter_map(move |setting| {
        let value = setting.written(&rules).or(setting.is_limit().then(|| "none".into()))?;
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        Some(match (setting.kind, rules.burst) {
            (TaskSettingKind::Rate, Some(burst)) => {
                (setting, format!("{value}, in bursts of {burst}"))
            }
            _ => (setting, value),
        })
    })
}

pub fn is_overridden(task: &TaskStatus, setting: &TaskSetting) -> bool {
    task.overridden.iter().any(|name| name == setting.name)
}

/// Returns `millpond task WORDS` for this task, ready to be pasted into a shell.
pub fn command(words: &str, task: &TaskStatus) -> String {
    let queue = queue_name(&task.topic, &task.subscription);
    let name = last_argument(task.task.as_deref().unwrap_or_default());
    format!("millpond task {words} --queue={queue} {name}")
}

/// Quotes a name for the end of a command, where it must not pass for an option.
pub fn last_argument(name: &str) -> String {
    let separator = if name.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_word(name))
}

/// Returns the condition of a filter that selects the jobs of a task.
pub fn condition(name: &str) -> String {
    let escaped = name.replace('\\', r"\\").replace('"', r#"\""#);
    format!("{TASK_HEADER}==\"{escaped}\"")
}

/// Quotes a word for a shell. One with characters that must not reach a terminal gets the form `$'...'`.
pub fn shell_word(word: &str) -> String {
    if printable(word) == word {
        return text::shell_word(word);
    }
    format!("$'{}'", word.as_bytes().escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_any_task_without_control_characters() {
        for (name, end) in [
            ("charge", " charge"),
            ("a b", " 'a b'"),
            ("-x", " -- -x"),
            ("it's\x1b[2J", r" $'it\'s\x1b[2J'"),
        ] {
            let mut task = TaskStatus::default();
            task.topic = "t".to_owned();
            task.subscription = "s".to_owned();
            task.task = Some(name.to_owned());
            assert_eq!(command("show", &task), format!("millpond task show --queue=t/s{end}"));
        }
    }
}
