//! The notices that tell an application what has become of its declaration.

use millpond_api::json::{Notice, NoticeKind};

use super::Name;
use super::contests::QUIET_MS;
use super::unit::Part;
use crate::shard::admin::declared::values::{self, MESSAGE, PAUSED, RUNNING};

/// Describes each setting of an object that has changed, or that differs from the code.
pub(super) fn of_part(part: &Part<'_>) -> Vec<Notice> {
    let Part { name, wish, merge, .. } = part;
    let mut notices = Vec::from_iter(merge.changes.iter().map(|(setting, value)| {
        let text = if setting == "filter" && values::shown(value) != "none" {
            "; new messages that do not match it are discarded"
        } else {
            ""
        };
        about(part, NoticeKind::Changed, setting, text)
    }));
    for setting in &merge.waiting {
        let text = format!(
            "; this code may be outdated, so its value applies after {} s in which no program declares the other",
            QUIET_MS / 1_000
        );
        notices.push(about(part, NoticeKind::Waiting, setting, &text));
    }
    for (setting, reason) in &part.refused {
        let mut one = about(part, NoticeKind::Refused, setting, &format!(": {reason}"));
        one.command = Some(command(name, setting, &wish.value(setting)));
        notices.push(one);
    }
    for (setting, cause) in &part.held {
        let text = format!(": it changes only together with {cause}, which cannot be applied");
        notices.push(about(part, NoticeKind::Refused, setting, &text));
    }
    for setting in &merge.overridden {
        let command = command(name, setting, &wish.value(setting));
        let restart = if setting == MESSAGE { " and restart a worker" } else { "" };
        let text = format!(
            ", because it was set outside the code; to follow the code, run `{command}`{restart}"
        );
        let mut one = about(part, NoticeKind::Overridden, setting, &text);
        one.command = Some(command);
        notices.push(one);
    }
    for (setting, overridden) in &merge.dependent {
        let text =
            format!(": it changes only together with {overridden}, which was set outside the code");
        notices.push(about(part, NoticeKind::Refused, setting, &text));
    }
    notices
}

/// Returns the notice for a worker whose tasks keep other policies than it has stated.
pub(super) fn of_tasks(kind: NoticeKind, name: &Name) -> Notice {
    let text = "its tasks keep their earlier settings, which change only together with those of their queue";
    notice(kind, name, Some(&"tasks".to_owned()), text)
}

fn about(part: &Part<'_>, kind: NoticeKind, setting: &String, text: &str) -> Notice {
    let state = match (setting.as_str(), kind) {
        (MESSAGE, NoticeKind::Changed) => "the message now follows the code".to_owned(),
        (MESSAGE, _) => "the message differs from the code's".to_owned(),
        _ => {
            let has = values::shown(&part.current[setting]);
            let wants = values::shown(&part.wish.value(setting));
            match kind {
                NoticeKind::Changed => format!("{setting} follows the code from {has} to {wants}"),
                _ => format!("{setting} is {has}, not {wants} as in the code"),
            }
        }
    };
    notice(kind, part.name, Some(setting), &format!("{state}{text}"))
}

/// Returns the command that gives a setting this value.
fn command(name: &Name, setting: &str, value: &str) -> String {
    match name {
        Name::Schedule { name, .. } if setting == MESSAGE => {
            format!("millpond schedule delete {name}")
        }
        Name::Schedule { name, .. } if setting == PAUSED => {
            let verb = if value == RUNNING { "resume" } else { "pause" };
            format!("millpond schedule {verb} {name}")
        }
        _ => update_command(name, &values::arguments(value)),
    }
}

pub(super) fn update_command(name: &Name, arguments: &str) -> String {
    match name {
        Name::Topic(name) => format!("millpond topic update {name} {arguments}"),
        Name::Subscription { topic, name } => {
            format!("millpond subscription update {topic} {name} {arguments}")
        }
        Name::Schedule { name, .. } => format!("millpond schedule update {name} {arguments}"),
    }
}

pub(super) fn notice(
    kind: NoticeKind,
    name: &Name,
    setting: Option<&String>,
    text: &str,
) -> Notice {
    Notice {
        kind,
        object: name.to_string(),
        setting: setting.cloned(),
        message: format!("{name}: {text}"),
        command: None,
    }
}
