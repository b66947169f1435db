//! Creates, shows, updates, purges and deletes topics.

use millpond_api::settings::{Spelling, TopicSettings, resolve};
use millpond_protocol::call::{HistorySize, LogSpace, TokenLimits};
use millpond_protocol::control::TopicView;
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::rules::TopicRules;
use millpond_protocol::scope::Action;
use millpond_protocol::{ErrorCode, Timestamp, TopicId, WireError};
use millpond_queue::{Queue, Record, Rules};

use super::command::{CreateTopic, DeleteTopic, ListTopics, TopicDetails, TopicPage, UpdateTopic};
use super::properties::properties;
use super::{Plan, Planned, declared, purged};
use crate::shard::refusals::unknown_topic;

properties! {
    CreateTopic(c) => action("topic.create", &[&c.name], On(Admin, &c.name)).with(settings(&c.change, true));
    UpdateTopic(c) => action("topic.update", &[&c.name], On(Admin, &c.name)).with(settings(&c.change, false)).previews();
    PurgeTopic(c) => action("topic.purge", &[&c.name], On(Admin, &c.name)).previews();
    DeleteTopic(c) => action("topic.delete", &[&c.name], On(Admin, &c.name)).with(json!({"force": c.force})).previews();
    ListTopics(_) => query("topic.list", &[], Nothing).lists();
    ShowTopic(c) => query("topic.show", &[&c.name], See(&c.name));
}

pub fn id(queue: &Queue, name: &str) -> Result<TopicId, WireError> {
    queue.topic_id(name).ok_or_else(|| unknown_topic(name))
}

pub(super) fn view(queue: &Queue, name: &str) -> Result<TopicView, WireError> {
    let view = queue.topic_view(id(queue, name)?);
    view.ok_or_else(|| unknown_topic(name))
}

pub(super) fn show(queue: &Queue, name: &str, now: Timestamp) -> Result<TopicDetails, WireError> {
    let mut view = view(queue, name)?;
    view.delayed = queue.delayed_count(view.id, now);
    let rules = queue.topic_rules(view.id).cloned().unwrap_or_default();
    Ok(TopicDetails {
        ledger: queue.topic_ledger(view.id),
        unclaimed: queue.unclaimed_count(view.id),
        declared: Vec::new(),
        view,
        rules,
    })
}

/// Returns the details that a token may see, with the settings and schedules that code declares.
pub(super) fn show_to(
    queue: &Queue,
    name: &str,
    limits: &TokenLimits,
    now: Timestamp,
) -> Result<TopicDetails, WireError> {
    let mut details = show(queue, name, now)?;
    details.declared = declared::report(queue, &declared::Name::Topic(name.to_owned()), now);
    if limits.allows(Action::Read, Some(name)) {
        let schedules = declared::report_schedules(queue, name);
        details.declared.extend(schedules);
    }
    Ok(details)
}

/// Lists one page of topics. Topics that the caller may not see are filtered out before the page is
/// cut, so they neither leave gaps nor reveal their names.
pub(super) fn list(
    queue: &Queue,
    list: &ListTopics,
    limits: &TokenLimits,
    now: Timestamp,
) -> TopicPage {
    let limit = list.limit.clamp(1, PAGE_ROWS_MAX) as usize;
    let is_visible = |topic: &str| limits.covers(Some(topic));
    let mut topics = queue.topics_at(now, list.after.as_deref(), limit + 1, is_visible);
    let more = topics.len() > limit;
    topics.truncate(limit);
    TopicPage { topics, more }
}

/// Adds the histories of the topics that the caller may see.
pub(super) fn with_histories(queue: &Queue, mut space: LogSpace, limits: &TokenLimits) -> LogSpace {
    const LISTED_MAX: usize = 5;
    let visible = queue.history_sizes().filter(|(topic, _)| limits.covers(Some(topic)));
    let mut sizes = Vec::from_iter(visible);
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    space.history_bytes = sizes.iter().map(|(_, bytes)| bytes).sum();
    for (topic, bytes) in sizes.into_iter().take(LISTED_MAX) {
        let mut size = HistorySize::default();
        size.topic = topic.to_owned();
        size.bytes = bytes;
        space.largest_histories.push(size);
    }
    space
}

pub(super) fn create<'a>(queue: &Queue, create: &'a CreateTopic) -> Planned<'a, TopicDetails> {
    let CreateTopic { name, change } = create;
    if queue.topic_id(name).is_some() {
        let text =
            format!("topic {name:?} already exists; change it with `millpond topic update {name}`");
        return Err(WireError::new(ErrorCode::AlreadyExists, text));
    }
    let resolved = resolve(None, change).map_err(|refusal| refusal.error(Spelling::Keys))?;
    let warnings = resolved.warnings(None, [], Spelling::Keys);
    let TopicSettings { config, rules } = resolved.settings;
    Ok(then_show(Record::TopicCreate { name, config }, rules, name).warn(warnings))
}

pub(super) fn update<'a>(
    queue: &Queue,
    update: &UpdateTopic,
    now: Timestamp,
) -> Planned<'a, TopicDetails> {
    let view = view(queue, &update.name)?;
    let rules = queue.topic_rules(view.id).cloned().unwrap_or_default();
    let topic = view.id;
    let config = view.config;
    let resolved = resolve(Some(&TopicSettings { config, rules }), &update.change);
    let resolved = resolved.map_err(|refusal| refusal.error(Spelling::Keys))?;
    let subscriptions = queue.subscriptions([topic], now, usize::MAX);
    let configs = subscriptions.iter().map(|one| (&*one.name, &one.config));
    let warnings = resolved.warnings(view.dead_letters, configs, Spelling::Keys);
    let (patch, rules) = resolved.update();
    Ok(then_show(Record::TopicUpdate { topic, patch }, rules, &update.name).warn(warnings))
}

pub(super) fn purge<'a>(queue: &Queue, name: &str) -> Planned<'a, u64> {
    let topic = id(queue, name)?;
    Ok(Plan::new(Record::TopicPurge { topic }, purged))
}

pub(super) fn delete<'a>(queue: &Queue, delete: &DeleteTopic) -> Planned<'a, ()> {
    let name = &delete.name;
    let topic = id(queue, &delete.name)?;
    // Dead letters would outlive the topic, but could no longer be redriven.
    if !delete.force
        && let dead @ 1.. = queue.dead_letter_count(topic)
    {
        let letters = if dead == 1 { "letter" } else { "letters" };
        let text = format!(
            "{dead} dead {letters} could no longer be redriven to topic {name:?}; redrive or purge them first, or delete with force"
        );
        return Err(WireError::new(ErrorCode::NotEmpty, text));
    }
    Ok(Plan::done(Record::TopicDelete { topic }))
}

/// Returns the plan for a record that creates or updates a topic.
fn then_show<'a>(mut record: Record<'a>, rules: TopicRules, name: &str) -> Plan<'a, TopicDetails> {
    if !rules.is_empty() {
        let with_rules = record.with_rules(Rules::Topic(rules));
        record = with_rules.expect("the record configures a topic");
    }
    let name = name.to_owned();
    Plan::new(record, move |queue, now, _| show(queue, &name, now))
}
