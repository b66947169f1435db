//! Checks a token's scopes against the rights that an operation needs. `docs/operate/tokens.md` has the rules.
//!
//! Some operations do not name every topic that they touch, so the check asks the shard for it. A caller with `admin:*`
//! or full rights never waits for that.

mod default_topic;

use millpond_protocol::call::{ScheduleName, TokenLimits};
use millpond_protocol::limits::EDIT_OFFSETS_MAX;
use millpond_protocol::name::default_dead_letter;
use millpond_protocol::{SessionId, WireError};

use self::default_topic::authorize_default_link;
use super::auth::{Action, Caller};
use crate::runner::thread::Stopped;
use crate::service::{Context, ServiceError};
use crate::shard::admin::command::{Command, Kind, Mutation, Query};
use crate::shard::admin::messages::edited_by;
use crate::shard::admin::properties::NamedEdit;
pub(in crate::service) use crate::shard::admin::properties::Need;

/// Checks that `caller` has the rights in `need`. Cancel-safe.
pub(in crate::service) async fn check(
    context: &Context,
    caller: &Caller,
    need: Need<'_>,
) -> Result<(), ServiceError> {
    caller.check_valid()?;
    let Some(limits) = caller.limits() else {
        return Ok(());
    };
    if matches!(need, Need::Publishing(_) | Need::SchedulePublishing(_))
        && limits.publish_rate_per_s.is_some()
    {
        let text =
            "has a publish rate, which a schedule would let it escape; use a token without one";
        return Err(caller.forbidden(text).into());
    }
    if limits.allows(Action::Admin, None) && !matches!(need, Need::Unlimited) {
        return Ok(());
    }
    Ok(match need {
        Need::Nothing => Ok(()),
        Need::See(topic) => caller.authorize_seeing(topic),
        Need::On(action, topic) => caller.authorize(action, Some(topic)),
        Need::ReadAny if caller.may_anywhere(Action::Read) => Ok(()),
        Need::ReadAny => {
            Err(caller.forbidden("may read no topic; use a token with a `read` scope"))
        }
        Need::Messages(topic) if limits.allows(Action::Consume, Some(topic)) => Ok(()),
        Need::Messages(topic) => caller.authorize(Action::Read, Some(topic)),
        Need::Subscription {
            action,
            topic,
            name,
            dead_letter,
            link,
        } => {
            caller.authorize(action, Some(topic))?;
            match (unless_default(topic, name, dead_letter), link) {
                (Some(chosen), _) => caller.authorize(Action::Admin, Some(chosen)),
                (None, Some(link)) => {
                    authorize_default_link(context, caller, topic, name, link).await
                }
                (None, None) => Ok(()),
            }
        }
        Need::Queue {
            action,
            at,
            chosen,
            link,
        } => {
            caller.authorize(action, Some(&at.topic))?;
            chosen.map_or(Ok(()), |chosen| {
                caller.authorize(Action::Admin, Some(chosen))
            })?;
            match link {
                Some(link) => {
                    authorize_default_link(context, caller, &at.topic, &at.subscription, link)
                        .await
                }
                None => Ok(()),
            }
        }
        Need::Move(topic, destination) => {
            caller.authorize(Action::Admin, Some(topic))?;
            let other = match destination {
                Some(destination) => Some(destination.to_owned()),
                None => foreign_source(context, limits, topic).await?,
            };
            other.map_or(Ok(()), |other| {
                caller.authorize(Action::Admin, Some(&other))
            })
        }
        Need::DeadLetters(action, topic, name) => {
            caller.authorize(action, Some(topic))?;
            let dead_letter = dead_letter_topic(context, topic, name).await?;
            // These operations reach only the subscription's own dead letters, so its default topic needs no rights.
            let chosen = unless_default(topic, name, dead_letter.as_deref());
            chosen.map_or(Ok(()), |chosen| caller.authorize(action, Some(chosen)))
        }
        Need::BulkAction(action, _) if limits.allows(action, None) => Ok(()),
        // An unknown bulk action is denied too: it might be created before the request reaches the shard.
        Need::BulkAction(action, bulk_action) => match topic_of_bulk_action(context, bulk_action).await? {
            Some(topic) if limits.allows(action, Some(&topic)) => Ok(()),
            _ => Err(caller.forbidden(&format!(
                "has no bulk action {bulk_action} among the topics on which it has the action {action}"
            ))),
        },
        Need::Publishing(topic) => caller.authorize(Action::Admin, Some(topic)),
        Need::Schedule(action, schedule) => authorize_schedule(caller, limits, action, schedule),
        Need::SchedulePublishing(schedule) => {
            authorize_schedule(caller, limits, Action::Admin, schedule)
        }
        // The shard refuses a session that has ended. A future session will have a new random secret.
        Need::Session(session) => match topic_of_session(context, session).await? {
            Some(topic) if !limits.allows(Action::Consume, Some(&topic)) => {
                Err(caller.forbidden("may not consume the topic of this session"))
            }
            _ => Ok(()),
        },
        Need::Broker(action) => caller.authorize(action, None),
        Need::Unlimited => authorize_unlimited(caller, limits),
    }?)
}

/// Refuses an edit that names a follow-up, if it would reach parts in a topic that `caller` may not administer.
///
/// This only gives a clear error. The queue gets the caller's scopes with the edit, and skips such a follow-up anyway.
pub(in crate::service) async fn check_parts(
    context: &Context,
    caller: &Caller,
    named: NamedEdit<'_>,
) -> Result<(), ServiceError> {
    let limits = caller.limits();
    let Some(limits) = limits.filter(|it| !it.allows(Action::Admin, None)).cloned() else {
        return Ok(());
    };
    let topic = named.topic.to_owned();
    let subscription = named.subscription.map(str::to_owned);
    // The shard refuses a longer list.
    let offsets = Vec::from_iter(named.offsets.iter().copied().take(EDIT_OFFSETS_MAX));
    let edit = named.edit.clone();
    let checked = context.shard.inspect(move |shard| {
        let now = shard.now();
        let queue = shard.queue();
        // The command itself reports what cannot be resolved.
        let collection = edited_by(queue, &topic, subscription.as_deref(), &edit).ok()?;
        let change = queue.resolve_change(&collection, &edit, "", now).ok()?;
        queue.check_reach(&collection, &change, &offsets, &limits).err()
    });
    checked.await?.map_or(Ok(()), |error| Err(caller.denial(error).into()))
}

/// Adds the topic to a command that names only a schedule. The rights are checked for that topic, and the shard refuses
/// the command if the name has meanwhile passed to a schedule of another.
pub(in crate::service) async fn pin_schedule(
    context: &Context,
    caller: &Caller,
    command: &mut Command,
) -> Result<(), Stopped> {
    let schedule = match &mut command.kind {
        Kind::Mutation(Mutation::UpdateSchedule(update)) => &mut update.schedule,
        Kind::Mutation(Mutation::RunSchedule(run)) => &mut run.schedule,
        Kind::Mutation(Mutation::DeleteSchedule(delete)) => &mut delete.schedule,
        Kind::Query(Query::ShowSchedule(show)) => &mut show.schedule,
        _ => return Ok(()),
    };
    let is_limited = caller.limits().is_some_and(|limits| !limits.allows(Action::Admin, None));
    if is_limited && schedule.topic.is_none() {
        let name = schedule.name.clone();
        let found = context
            .shard
            .inspect(move |shard| shard.queue().schedule_topic(&name).map(str::to_owned));
        schedule.topic = found.await?;
    }
    Ok(())
}

/// Denies an unknown schedule like one of a foreign topic, whose name the error must not reveal.
fn authorize_schedule(
    caller: &Caller,
    limits: &TokenLimits,
    action: Action,
    schedule: &ScheduleName,
) -> Result<(), WireError> {
    if limits.allows(action, schedule.topic.as_deref()) {
        Ok(())
    } else {
        Err(caller.forbidden(&format!(
            "has no schedule of this name among the topics on which it has the action {action}"
        )))
    }
}

/// Returns a topic to which the dead letters in `topic` would go back, and that `limits` do not allow to administer.
async fn foreign_source(
    context: &Context,
    limits: &TokenLimits,
    topic: &str,
) -> Result<Option<String>, Stopped> {
    let limits = limits.clone();
    let topic = topic.to_owned();
    let found = context.shard.inspect(move |shard| {
        let queue = shard.queue();
        let mut sources = queue.dead_letter_sources(queue.topic_id(&topic)?).into_iter();
        let foreign = sources.find(|source| !limits.allows(Action::Admin, Some(source)));
        foreign.map(|source| source.to_string())
    });
    found.await
}

/// Returns the name of a subscription's dead-letter topic, unless it is the default one.
fn unless_default<'a>(
    topic: &str,
    subscription: &str,
    dead_letter: Option<&'a str>,
) -> Option<&'a str> {
    dead_letter.filter(|name| *name != default_dead_letter(topic, subscription))
}

fn authorize_unlimited(caller: &Caller, limits: &TokenLimits) -> Result<(), WireError> {
    caller.authorize(Action::Admin, None)?;
    if limits.expires_at.is_some() || limits.publish_rate_per_s.is_some() {
        Err(caller.forbidden(
            "has an expiry or a publish rate, which this request would let it escape; use a token without them",
        ))
    } else {
        Ok(())
    }
}

async fn dead_letter_topic(
    context: &Context,
    topic: &str,
    subscription: &str,
) -> Result<Option<String>, ServiceError> {
    let topic = topic.to_owned();
    let subscription = subscription.to_owned();
    let found = context.shard.inspect(move |shard| {
        let queue = shard.queue();
        Some(queue.topic_view(queue.dead_topic(&topic, &subscription)?)?.name)
    });
    Ok(found.await?)
}

async fn topic_of_bulk_action(
    context: &Context,
    number: u64,
) -> Result<Option<String>, ServiceError> {
    let found = context
        .shard
        .inspect(move |shard| Some(shard.queue().bulk_action_status(number).ok()?.topic));
    Ok(found.await?)
}

async fn topic_of_session(
    context: &Context,
    session: SessionId,
) -> Result<Option<String>, ServiceError> {
    let found =
        context.shard.inspect(move |shard| Some(shard.queue().consumed_by(session)?.0.to_owned()));
    Ok(found.await?)
}

#[cfg(test)]
mod tests;
