//! Runs a request that can destroy messages: asks for confirmation on a terminal, and reports how many messages the
//! request affected, or in a dry run would affect.

use millpond_api::json;
use millpond_client::{Client, Error, ErrorCode, Impact, Request, Response, SubscriptionRules};
use millpond_queue::counted;
use serde_json::{Value, json};

use crate::admin::confirm::{self, ConfirmArgs};
use crate::failure::Failure;
use crate::output::{self, Format};

const ARRIVED: &str = "Messages have arrived since the count, so nothing was changed. \
                       If you go on, those that arrive until you answer are affected too.";

/// A completed change.
pub struct Changed {
    pub response: Response,
    pub impact: Impact,
    request: Request,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Tense {
    Conditional,
    Future,
    Past,
}

/// Carries out a request or its dry run, and prints the result. With JSON, the counts are added to `object`.
pub async fn run_and_print(
    client: &Client,
    request: Request,
    confirm: ConfirmArgs,
    object: Value,
    format: Format,
) -> Result<(), Failure> {
    if confirm.is_dry_run() {
        return dry_run(client, &request, &SubscriptionRules::new(), object, format).await;
    }
    run(client, request, confirm, format).await?.print(format, object)
}

/// Has the broker check a request, and prints what it would do. `rules` are those that an update of a subscription
/// changes. With JSON, the counts are added to `object`.
pub async fn dry_run(
    client: &Client,
    request: &Request,
    rules: &SubscriptionRules,
    object: Value,
    format: Format,
) -> Result<(), Failure> {
    let impact = preview(client, request, rules).await?;
    if impact.blocks_publishes {
        output::warn(
            format,
            "the topic would be at or over its limit, and refuse publishes until consumers catch up",
        );
    }
    let action = sentence(request, &impact, Tense::Conditional);
    output::dry_run(format, &action, with_counts(object, request, &impact))
}

/// Carries out a purge, a deletion, a seek or an update.
pub async fn run(
    client: &Client,
    request: Request,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<Changed, Failure> {
    let agreed = ask(client, &request, &SubscriptionRules::new(), confirm, format).await?;
    let (response, impact) = match client.execute_counted(request.clone(), &agreed).await {
        Err(error) if agreed.position.is_some() && error.code() == Some(ErrorCode::NotEmpty) => {
            // On a busy topic every count is outdated by the time of the answer, so this question covers later messages.
            let impact = client.preview(request.clone()).await?;
            let question = sentence(&request, &impact, Tense::Future);
            confirm::ask(&format!("{ARRIVED}\n{question}")).await?;
            client.execute(request.clone()).await?
        }
        result => result?,
    };
    Ok(Changed { response, impact, request })
}

/// Asks for confirmation if the request loses messages and there is a terminal to ask on. `rules` are those
/// that an update of a subscription changes. Returns the counts that were agreed to, which are empty without a terminal.
pub async fn ask(
    client: &Client,
    request: &Request,
    rules: &SubscriptionRules,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<Impact, Failure> {
    if !confirm.asks(format) {
        return Ok(Impact::default());
    }
    let impact = preview(client, request, rules).await?;
    if needs_confirmation(request, &impact) {
        confirm::ask(&sentence(request, &impact, Tense::Future)).await?;
    }
    Ok(impact)
}

/// Counts the messages that a request would affect. `rules` are those that an update of a subscription changes.
pub async fn preview(
    client: &Client,
    request: &Request,
    rules: &SubscriptionRules,
) -> Result<Impact, Error> {
    if let Request::SubscriptionUpdate { topic, name, patch } = request
        && !rules.is_empty()
    {
        return client.preview_subscription_update(topic, name, patch.clone(), rules.clone()).await;
    }
    client.preview(request.clone()).await
}

/// Describes what a request will do to messages, if that needs a confirmation.
#[must_use]
pub fn losses(request: &Request, impact: &Impact) -> Option<String> {
    needs_confirmation(request, impact).then(|| all_effects(request, impact, Tense::Future))
}

impl Changed {
    /// Describes a change that the caller has carried out itself.
    #[must_use]
    pub const fn new(request: Request, response: Response, impact: Impact) -> Self {
        Self { response, impact, request }
    }

    /// Prints what was done. With JSON, the counts are added to `object`.
    pub fn print(&self, format: Format, object: Value) -> Result<(), Failure> {
        if format == Format::Human {
            return output::line(sentence(&self.request, &self.impact, Tense::Past));
        }
        output::json(&with_counts(object, &self.request, &self.impact))
    }

    /// Returns the error for a response of the wrong kind.
    #[must_use]
    pub fn unexpected() -> Failure {
        Error::Protocol("its response does not match the request".to_owned()).into()
    }
}

fn with_counts(mut object: Value, request: &Request, impact: &Impact) -> Value {
    object["exact"] = json!(!impact.depends_on_filter);
    for (name, count) in json::counts(request, impact) {
        object[name] = count;
    }
    object
}

/// A deletion always asks, because it also destroys settings. Other changes ask if they lose messages.
fn needs_confirmation(request: &Request, impact: &Impact) -> bool {
    let is_deletion =
        matches!(request, Request::TopicDelete { .. } | Request::SubscriptionDelete { .. });
    let lost = [impact.removed, impact.dropped, impact.dead_lettered, impact.expire_before_due];
    is_deletion || lost != [0; 4]
}

/// Returns false for an update that cannot affect existing messages.
#[must_use]
pub fn may_lose_messages(request: &Request) -> bool {
    match request {
        Request::TopicUpdate { patch, .. } => {
            let limits = [patch.max_bytes, patch.max_messages, patch.ttl_ms];
            limits.iter().any(|limit| limit.flatten().is_some())
                || patch.on_limit.is_some()
                || patch.retention_ms.is_some()
        }
        Request::SubscriptionUpdate { patch, .. } => patch.max_age_ms.flatten().is_some(),
        _ => true,
    }
}

/// Returns the action of a dry run, the question before a change, or the report after it.
fn sentence(request: &Request, impact: &Impact, tense: Tense) -> String {
    let (imperative, past, mut object) = action(request);
    let effects = all_effects(request, impact, tense);
    if let Some((from, to)) = impact.from.zip(impact.to) {
        // The position is the first unfinished offset, so a seek to it can still replay later messages.
        object += &if from == to {
            format!(" to offset {to}")
        } else {
            format!(" from offset {from} to {to}")
        };
    }
    match (tense, request) {
        (Tense::Conditional, ..) => format!("{} {object}: {effects}", imperative.to_lowercase()),
        (Tense::Future, ..) => format!("{}.\n{imperative} {object}?", capitalized(&effects)),
        (Tense::Past, Request::DeadPurge { .. }) => {
            format!("purged {}", counted(impact.removed, "dead letter"))
        }
        (Tense::Past, ..) if may_lose_messages(request) => {
            format!("{past} {object}: {effects}")
        }
        (Tense::Past, ..) => format!("{past} {object}"),
    }
}

/// Describes the affected messages in one phrase.
fn all_effects(request: &Request, impact: &Impact, tense: Tense) -> String {
    let effects = effects(request, impact, tense).join("; ");
    if impact.depends_on_filter {
        effects + " (a filter will skip the messages that do not match it)"
    } else {
        effects
    }
}

/// Returns a request's verb, as an imperative and in the past tense, and its object.
fn action(request: &Request) -> (&'static str, &'static str, String) {
    let subscription = |topic, name| format!("subscription {topic}/{name}");
    match request {
        Request::TopicUpdate { name, .. } => ("Update", "updated", format!("topic {name}")),
        Request::TopicPurge { name } => ("Purge", "purged", format!("topic {name}")),
        Request::TopicDelete { name, .. } => ("Delete", "deleted", format!("topic {name}")),
        Request::SubscriptionUpdate { topic, name, .. } => {
            ("Update", "updated", subscription(topic, name))
        }
        Request::SubscriptionSeek { topic, name, .. } => {
            ("Move", "moved", subscription(topic, name))
        }
        Request::SubscriptionDelete { topic, name } => {
            ("Delete", "deleted", subscription(topic, name))
        }
        Request::DeadPurge { topic, subscription, .. } => {
            ("Purge", "purged", format!("dead letters of {topic}/{subscription}"))
        }
        _ => ("Change", "changed", "the broker's state".to_owned()),
    }
}

/// Describes each count that applies to a request.
fn effects(request: &Request, impact: &Impact, tense: Tense) -> Vec<String> {
    let be = match tense {
        Tense::Conditional => "would be ",
        Tense::Future => "will be ",
        Tense::Past => "",
    };
    let removed = format!("{} {be}removed", counted(impact.removed, "message"));
    let dropped = format!("{} {be}dropped", counted(impact.dropped, "unfinished message"));
    let mut effects = Vec::new();
    let mut add_if = |applies: bool, effect: String| effects.extend(applies.then_some(effect));
    match request {
        Request::TopicPurge { .. } | Request::TopicDelete { .. } => {
            add_if(true, format!("{removed}, {} of them unfinished", impact.dropped));
        }
        Request::SubscriptionDelete { .. } => {
            let lost = impact.dropped.saturating_sub(impact.kept);
            add_if(
                lost > 0 || impact.kept == 0,
                format!("{} {be}dropped", counted(lost, "unfinished message")),
            );
            let kept = counted(impact.kept, "unfinished message");
            add_if(
                impact.kept > 0,
                format!(
                    "{kept} {be}left in the topic for the next subscription, without this one's attempts and postponements"
                ),
            );
        }
        Request::DeadPurge { .. } => {
            add_if(true, format!("{} {be}removed", counted(impact.removed, "dead letter")))
        }
        Request::SubscriptionSeek { .. } => {
            let skipped = counted(impact.dropped, "message");
            add_if(true, format!("{skipped} {be}skipped, {} {be}replayed", impact.replayed));
            let returned = counted(impact.returned_kept, "redriven or rerun message");
            add_if(
                impact.returned_kept > 0,
                format!(
                    "{returned} from before the target {be}kept, which a seek to `latest` would skip"
                ),
            );
            let scheduled = counted(impact.scheduled_kept, "earlier message");
            add_if(impact.scheduled_kept > 0, format!("{scheduled} due after that time {be}kept"));
            let died = impact.dead_lettered;
            add_if(
                died > 0,
                format!(
                    "{died} {be}dead-lettered at once by the TTL, the max age or the topic's limit"
                ),
            );
        }
        _ => {
            let dead = counted(impact.dead_lettered, "unfinished message");
            let waiting = counted(impact.expire_before_due, "scheduled message");
            add_if(impact.dropped > 0, dropped);
            add_if(impact.dead_lettered > 0, format!("{dead} {be}dead-lettered"));
            add_if(impact.expire_before_due > 0, format!("{waiting} will expire before delivery"));
            let includes_finished = impact.removed > impact.dropped + impact.dead_lettered;
            add_if(includes_finished, format!("{removed} from the topic, including finished ones"));
        }
    }
    let left = counted(impact.dead_letters_left, "dead letter");
    add_if(impact.dead_letters_left > 0, format!("{left} {be}kept"));
    if effects.is_empty() {
        effects.push("no messages affected".to_owned());
    }
    effects
}

fn capitalized(text: &str) -> String {
    let mut chars = text.chars();
    let first = chars.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(chars).collect()
}
