//! The reasons for which its task holds a waiting job back.

use millpond_protocol::Timestamp;
use millpond_protocol::call::WaitReason;

use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::view::wait_reason::reason;

pub(in crate::view) fn task_reasons(
    sub: &Subscription,
    topic: &Topic,
    offset: u64,
    now: Timestamp,
    reasons: &mut Vec<WaitReason>,
) {
    let Some((id, task)) = sub.task_id(offset).zip(sub.task(offset)) else {
        return;
    };
    let queue = format!("{} {}", topic.name, sub.name);
    let command = |verb: &str, option: &str| {
        Some(match task.name.as_str() {
            "" => format!("millpond subscription resume {queue}"),
            name => format!(
                "millpond task {verb} --queue {}/{}{option} {}",
                topic.name,
                sub.name,
                argument(name)
            ),
        })
    };
    if sub.lacks_worker(id, now) {
        let text = format!("its task {:?} waits for a worker that can run it", task.name);
        reasons.push(reason("no_handler", text, None));
    }
    if task.paused_at.is_some() {
        reasons.push(reason("task_paused", "its task is paused", command("resume", "")));
    }
    let kind = sub.job_kind(offset);
    if sub.is_probed((id, sub.fair_key(offset)), kind) {
        let error = task.last_failure.as_ref().map_or("", |it| &it.error);
        let text = format!(
            "its task has an outage, so only probes are delivered until one succeeds; the task's last error was: {}",
            error.lines().next().unwrap_or_default()
        );
        reasons.push(reason("task_outage", text, command("resume", "")));
    }
    if task.bucket().is_some_and(|it| it.tokens(task.full_at_ns, now) == 0) {
        let text = "its task is at its rate limit";
        reasons.push(reason("task_rate", text, command("limit", " --rate RATE")));
    }
    if sub.free_places(id, now) == 0 {
        let running = task.jobs.running + sub.hidden_runs_of_task(id, now);
        reasons.push(match task.max_in_flight().filter(|max| running >= u64::from(*max)) {
            Some(max) => {
                let text = format!("{running} jobs of its task are running, and the limit is {max}");
                reason("task_max_in_flight", text, command("limit", " --max-in-flight N"))
            }
            None => {
                let text = format!("after an outage only {running} jobs of its task may run at once; each success adds one");
                reason("task_max_in_flight", text, None)
            }
        });
    }
}

/// Returns a task's name as the last argument of a command, quoted for a shell and safe for a terminal.
fn argument(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/@".contains(c);
    let separator = if name.starts_with('-') { "-- " } else { "" };
    if name.chars().all(is_plain) {
        format!("{separator}{name}")
    } else if name.chars().any(char::is_control) {
        "TASK".to_owned()
    } else {
        format!("{separator}'{}'", name.replace('\'', r"'\''"))
    }
}
