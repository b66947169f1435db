//! Requests that overlap with each other, or with a kill of the broker.
//!
//! By the manual, each of these commands has the same effect if it is sent twice, and those that are sent together have the
//! same effect in any order. So the book knows the result without knowing the order.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::dead_letters::{self, Target};
use super::{edits, lifecycle, resets, tasks, traffic, updates};
use crate::book::{Cause, Lease};
use crate::consumer::take_request;
use crate::features::Feature;
use crate::http::Response;
use crate::publisher::Write;
use crate::user::{Messages, User};
use crate::worker::{self, Worker};
use crate::world::{Request, Stop};
use crate::{jobs, push};

/// The commands, in the order in which they are booked.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Command {
    Seek,
    SeekBack,
    Publish,
    Redrive,
    Cancel,
    ChangeLanes,
    RedriveToTopic,
    Purge,
    PurgeDeadLetters,
    Unsubscribe,
    Register,
    ControlTask,
}

use Command::*;

const COMMUTING: [Command; 5] = [SeekBack, Publish, Redrive, Cancel, ChangeLanes];
const OTHERS: [Command; 6] = [Seek, Seek, RedriveToTopic, Purge, PurgeDeadLetters, Unsubscribe];

/// Sends a few commands at once, and the first of them twice.
pub async fn together(user: &mut User) -> Result<bool> {
    user.read_topic().await?;
    let mut commands = COMMUTING.to_vec();
    user.dice.shuffle(&mut commands);
    commands.truncate(3);
    commands.sort();
    // Under a limit, the order decides which messages find room.
    if user.book.limit().is_some() {
        commands = user.dice.pick([
            vec![SeekBack, ChangeLanes],
            vec![Publish, ChangeLanes],
            vec![Redrive, ChangeLanes],
        ]);
    }
    // A replayed message may expire at once, and the order then decides whether the redrive finds its dead letter.
    if commands.contains(&SeekBack) && user.book.has_expiry(user.at) {
        commands.retain(|command| *command != Redrive);
    }
    if user.dice.pick([true, false, false]) {
        commands = vec![user.dice.pick(OTHERS)];
    }
    if commands != [Unsubscribe] {
        commands.extend(pick_for_tasks(user));
    }
    let planned =
        commands.into_iter().filter_map(|command| Some((command, command.request(user)?)));
    let planned = Vec::from_iter(planned);
    let mut order = Vec::from_iter((0..planned.len()).chain(planned.first().map(|_| 0)));
    user.dice.shuffle(&mut order);
    let requests = Vec::from_iter(order.iter().map(|nth| planned[*nth].1.clone()));
    let mut responses = user.api.send_together(&requests).await?;
    // A publish is no repeat until its twin is stored, so it may find no room the first time.
    for (request, response) in requests.iter().zip(&mut responses) {
        if response.says_try_later() && user.book.limit().is_some() {
            *response = user.api.send(request).await?;
        }
    }
    let end = user.book.end();
    for (nth, (command, request)) in planned.iter().enumerate() {
        let own = order.iter().zip(&responses).filter(|(of, _)| **of == nth);
        let own = Vec::from_iter(own.map(|(_, response)| response));
        command.record(user, request, &own, end).await?;
    }
    for _ in order.iter().filter(|nth| matches!(planned[**nth].0, Seek | SeekBack)) {
        user.account_mut().allow_second_test();
    }
    user.audit().await.map(|_| !planned.is_empty())
}

/// Kills the broker during a command, and repeats the command if it got no response. Returns whether it got none.
pub async fn interrupted(user: &mut User) -> Result<bool> {
    let command = user.dice.pick(COMMUTING.into_iter().chain(OTHERS));
    let command = pick_for_tasks(user).unwrap_or(command);
    // A blocked slot fires at a restart, which would race with the command.
    let is_quiet = user.schedule.is_none() || user.book.limit().is_none();
    user.read_topic().await?;
    let is_possible = is_quiet && !user.book.accounts.is_empty();
    let Some(request) = is_possible.then(|| command.request(user)).flatten() else {
        return restart(user, Stop::Kill).await.map(|()| false);
    };
    let response = user.api.restart(Stop::Kill, Some(request.clone())).await?;
    let was_cut_off = response.is_none();
    let response = match response {
        Some(response) => response,
        None => user.api.send(&request).await?,
    };
    command.record(user, &request, &[&response], user.book.end()).await?;
    if was_cut_off && matches!(command, Seek | SeekBack) {
        user.account_mut().allow_second_test();
    }
    audit_restart(user).await.map(|()| was_cut_off)
}

/// Sometimes returns a command about tasks. The first of these makes the broker sort the backlog by task.
fn pick_for_tasks(user: &mut User) -> Option<Command> {
    if !user.plan.has(Feature::Tasks) || user.book.accounts.is_empty() {
        return None;
    }
    let first = user.account().worker.is_none().then_some(Register);
    user.dice.pick([first, first, Some(ControlTask), None])
}

/// Restarts a broker that is at rest, which must change nothing.
pub async fn restart(user: &mut User, stop: Stop) -> Result<()> {
    user.refresh().await?;
    let before = Vec::from_iter(user.book.accounts.iter().map(|it| it.listing.clone()));
    let end = user.book.end();
    let has_push = push::is_in_flight(user);
    user.api.restart(stop, None).await?;
    audit_restart(user).await?;
    for (before, account) in before.iter().zip(&user.book.accounts).skip(has_push.into()) {
        let after = &account.listing;
        ensure!(
            (&before.unfinished, &before.dead) == (&after.unfinished, &after.dead)
                || user.book.end() > end,
            "a restart changes the listings: from {before:?} to {after:?}"
        );
    }
    Ok(())
}

async fn audit_restart(user: &mut User) -> Result<()> {
    user.record_slots(0).await?;
    push::note_restart(user).await?;
    for account in &mut user.book.accounts {
        account.listing.forget();
        if let Some(worker) = &mut account.worker {
            worker.seen_s = None;
        }
    }
    user.audit().await.map(drop)
}

/// Cancels the waiting messages while a consumer takes some. Each must be either cancelled or delivered.
pub async fn cancel_against_take(user: &mut User) -> Result<bool> {
    let Some(cancel) = Cancel.request(user).filter(|_| !user.is_pushed()) else {
        return Ok(false);
    };
    let mut requests = [cancel, Request::post(user.route("/take"), take_request(3))];
    let turn = user.dice.pick(0..2);
    requests.rotate_left(turn);
    let mut responses = user.api.send_together(&requests).await?;
    responses.rotate_left(turn);
    let results = edits::results_of(&responses[0].json()?)?;
    for offset in edits::changed(results.clone()) {
        user.book.finish(user.at, offset, Cause::Cancelled)?;
    }
    let leases = user.record_deliveries(responses[1].json::<Messages<Lease>>()?.messages)?;
    for (offset, result) in results.iter().filter(|(_, result)| result != "changed") {
        ensure!(
            user.account().holds(*offset),
            "a message is neither cancelled nor delivered: {offset} is {result}"
        );
    }
    user.ack(leases).await?;
    user.audit().await.map(|_| true)
}

impl Command {
    /// Returns the request for the current subscription, unless the command makes no sense there.
    fn request(self, user: &mut User) -> Option<Request> {
        let (route, body) = match self {
            Seek => ("/seek", json!({"to": resets::pick_position(user)})),
            SeekBack => ("/seek", json!({"to": "earliest"})),
            Redrive => ("/dead/redrive", json!({})),
            RedriveToTopic => ("/dead/redrive", json!({"target": "topic"})),
            PurgeDeadLetters => ("/dead/purge", json!({})),
            Cancel => {
                let offsets = Vec::from_iter(user.listing().waiting().step_by(2));
                offsets.first()?;
                ("/messages/edit", json!({"action": "cancel", "offsets": offsets}))
            }
            Publish => {
                let mut batch = traffic::new_batch(user);
                for message in &mut batch {
                    message["idempotency_key"] = message["payload"].clone();
                }
                let fits =
                    user.book.limit().is_none_or(|limit| user.book.size() + batch.len() <= limit);
                return (fits || user.book.evicts()).then(|| user.batch_request(&batch));
            }
            ChangeLanes => {
                return Some(Request::new("PATCH", user.route(""), updates::other_lanes(user)?));
            }
            Purge => return Some(resets::purge_request(user)),
            Unsubscribe => return lifecycle::pick_deletion(user),
            Register => return Some(Worker::random(user).registration(user)),
            ControlTask => {
                let body = tasks::pick_control(user);
                return Some(tasks::control_request(user, body));
            }
        };
        Some(Request::post(user.route(route), body))
    }

    /// Books a command that was sent once or twice, when the topic ended at `end`.
    async fn record(
        self,
        user: &mut User,
        request: &Request,
        responses: &[&Response],
        end: u64,
    ) -> Result<()> {
        for response in responses.iter().filter(|it| (self, it.status) != (Unsubscribe, 404)) {
            response.expect_success()?;
        }
        let body = request.body.clone();
        match self {
            Seek | SeekBack => resets::record_seek(user, &body["to"])?,
            Publish => user.record_write(
                Write::Batch(serde_json::from_value::<Vec<Value>>(body)?),
                responses[0],
            )?,
            Redrive | RedriveToTopic => {
                jobs::await_all(&user.api, &user.topic_name).await?;
                let meant = Vec::from_iter(user.listing().dead.keys().copied());
                let target = if self == Redrive { Target::Subscription } else { Target::Topic };
                dead_letters::record_redrive(user, target, end).await?;
                dead_letters::check_left(user, &meant)?;
            }
            Cancel => {
                for offset in serde_json::from_value::<Vec<u64>>(body["offsets"].clone())? {
                    user.book.finish(user.at, offset, Cause::Cancelled)?;
                }
            }
            ChangeLanes => user.account_mut().change_settings(body),
            Purge => resets::record_purge(user)?,
            PurgeDeadLetters => user.account_mut().debts.retain(|_, debt| !debt.is_dead),
            Unsubscribe => lifecycle::record_deletion(user).await?,
            Register => {
                let mut worker = Worker::of_registration(user, &body);
                for response in responses {
                    worker.record_registration(user, response)?;
                }
                worker::adopt(user, worker);
            }
            ControlTask => user.account_mut().tasks.control(&body),
        }
        Ok(())
    }
}
