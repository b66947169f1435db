//! The description of each route. A test in the broker keeps them equal to the routes that it serves.

use millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use serde_json::{Value, json};

use super::operation::Paths;
use super::{requests, settings};
use crate::internal::{Counts, MessageSummary, StateQuery};
use crate::internal::{
    DeadLetterFilter, DeclarationResult, Declare, Edited, FindById, Job, JobStart,
    NewDeadLetterJob, NewRedrive, Overview, Published, PublishedBatch, Redrive, StatusWithSpace,
    SubscriptionActivity, SubscriptionReport,
};
use crate::json::keys::KeysWithRates;
use crate::json::request::{self, Selection, query};
use crate::json::*;

const SEARCH: &str = "The broker searches for about half a second, so a page may be short or empty although `next` is set.";
const JOB: &str = "The job covers the offsets that exist when it starts. With `preview`, nothing starts, and the matches \
                   from `from` on are counted.";
/// The fields of a job that do not apply to dead letters.
const OF_MESSAGES: &[&str] = &["state", "at", "delay", "delay_ms", "running"];
const OVERVIEW: &str = "It covers what the status does: the first 5,000 topics and subscriptions that the token may see.";
/// The conditions that need a subscription.
const OF_SUBSCRIPTIONS: &[&str] = &[
    "state",
    "reason",
    "code",
    "error",
    "error_contains",
    "error_shape",
];

pub(super) fn describe(api: &mut Paths<'_>) {
    messages(api);
    topics(api);
    subscriptions(api);
    edits(api);
    dead_letters(api);
    schedules(api);
    tokens(api);
    broker(api);
    cluster(api);
}

#[rustfmt::skip]
fn messages(api: &mut Paths<'_>) {
    api.tag = "messages";
    api.add("publish", "POST /topics/{topic}/messages", "Publish one message")
        .about("Valid `traceparent` and `tracestate` request headers become headers of the message, unless it has its own.")
        .query::<query::Publish>().query::<request::coalesce::CoalesceOptions>()
        .parameter(idempotency_key("An alternative to the parameter `idempotency_key`."))
        .set("requestBody", json!({
            "description": "The payload, of at most 16 MiB. It is stored as it is, whatever its content type.",
            "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
        }))
        .response::<Published>(200, "The message is durable.");
    api.add("publishBatch", "POST /topics/{topic}/messages/batch", "Publish messages atomically")
        .about("Valid `traceparent` and `tracestate` request headers become headers of each message that has none.")
        .parameter(idempotency_key(
            "The key of the first message. The others get KEY#2, KEY#3 and so on. A message's own key takes precedence.",
        ))
        .query::<query::PublishBatch>()
        .batch(1, requests::reference::<request::coalesce::NewMessage>)
        .response::<PublishedBatch>(200, "All messages are durable.");
    api.add("peek", "GET /topics/{topic}/messages", "Read messages without consuming them")
        .query::<query::Peek>().ok::<PeekedPage>();
    api.add("take", "POST /topics/{topic}/subscriptions/{subscription}/take", "Lease messages")
        .about("A lease that runs out counts as a failed attempt, and its message is then handed out alone.")
        .body::<request::Take>()
        .response::<Taken>(200, "The leases are durable. The list is empty if no message became ready in time.");
    api.add("settle", "POST /topics/{topic}/subscriptions/{subscription}/settle", "Settle leased messages")
        .batch(0, requests::settlement)
        .response::<Settled>(200, "The settlements that succeeded are durable. Each succeeds or fails on its own.");
    api.add("takeMany", "POST /take", "Lease the messages of many subscriptions, and settle others")
        .about("A lease that runs out counts as a failed attempt only for a suspect. Two in a row make their message one.")
        .body::<request::worker::WorkerTake>()
        .response::<worker::WorkerTaken>(200, "The leases and settlements are durable. Each subscription fails on its own.");
    api.add("settleMany", "POST /settle", "Settle the messages of many subscriptions, or cancel a take")
        .body::<request::worker::WorkerSettle>()
        .response::<Settled>(200, "The settlements that succeeded are durable. Each succeeds or fails on its own.");
    api.add("ackAndPublish", "POST /topics/{topic}/subscriptions/{subscription}/ack-and-publish",
        "Acknowledge a message and publish others atomically")
        .about("It is safe to repeat. If the message is finished or leased to another consumer, the status is 409.")
        .body::<request::reports::AckAndPublish>()
        .response::<AckedAndPublished>(200, "The ack and the messages are durable.");
}

fn idempotency_key(about: &str) -> Value {
    let schema = json!({"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX});
    json!({"name": "Idempotency-Key", "in": "header", "description": about, "schema": schema})
}

#[rustfmt::skip]
fn topics(api: &mut Paths<'_>) {
    api.tag = "topics";
    api.add("listTopics", "GET /topics", "List topics by name").query::<query::Topics>().ok::<Vec<Topic>>().paged();
    api.add("showTopic", "GET /topics/{topic}", "Show a topic").ok::<TopicReport>();
    api.add("createTopic", "PUT /topics/{topic}", "Create a topic")
        .named_body("TopicSettings", settings::topic()).created::<Created<TopicDetails>>();
    api.add("updateTopic", "PATCH /topics/{topic}", "Change a topic's settings")
        .query::<query::Preview>().named_body("TopicSettings", settings::topic()).ok::<Update<Topic>>();
    api.add("deleteTopic", "DELETE /topics/{topic}", "Delete a topic and its subscriptions")
        .query::<query::Force>().query::<query::Preview>().ok::<Deletion<TopicDeletionCounts>>();
    api.add("purgeTopic", "POST /topics/{topic}/purge", "Remove every message")
        .query::<query::Preview>().ok::<Change<TopicPurgeCounts>>();
}

#[rustfmt::skip]
fn subscriptions(api: &mut Paths<'_>) {
    api.tag = "subscriptions";
    api.add("listSubscriptions", "GET /topics/{topic}/subscriptions", "List a topic's subscriptions")
        .ok::<Vec<Subscription>>();
    api.add("declare", "POST /declare", "Make settings and schedules follow an application's code")
        .about("It creates missing schedules, but no topics or subscriptions. A problem with one object is a notice.")
        .body::<Declare>().ok::<DeclarationResult>();
    api.add("showSubscription", &subscription("GET", ""), "Show a subscription").ok::<SubscriptionReport>();
    api.add("createSubscription", &subscription("PUT", ""), "Create a subscription")
        .named_body("NewSubscription", settings::new_subscription()).created::<Created<SubscriptionDetails>>();
    api.add("updateSubscription", &subscription("PATCH", ""), "Change a subscription's settings")
        .query::<query::Preview>().named_body("SubscriptionSettings", settings::subscription())
        .ok::<Update<Subscription>>();
    api.add("deleteSubscription", &subscription("DELETE", ""), "Delete a subscription")
        .query::<query::Preview>().ok::<Deletion<SubscriptionDeletionCounts>>();
    api.add("pauseSubscription", &subscription("POST", "/pause"), "Stop deliveries").ok::<Done>();
    api.add("resumeSubscription", &subscription("POST", "/resume"), "Resume deliveries").ok::<Done>();
    api.add("seekSubscription", &subscription("POST", "/seek"), "Move a subscription to a position")
        .query::<query::Preview>().body::<request::Seek>().ok::<Change<SeekCounts>>();
    api.add("showPushSecrets", &subscription("GET", "/push-secret"), "Show the secrets with which pushes are signed")
        .ok::<PushSecrets>();
    api.add("rotatePushSecret", &subscription("POST", "/push-secret/rotate"), "Add a new secret beside the current one")
        .about("It is refused while two secrets are active.").ok::<PushSecrets>();
    api.add("retirePushSecret", &subscription("POST", "/push-secret/retire"), "Drop the older of two secrets")
        .ok::<PushSecrets>();
    api.add("listReady", &subscription("GET", "/ready"), "List the messages that a take could get now")
        .query::<query::Start>().ok::<Vec<ReadyMessage>>().paged();
    api.add("listKeys", &subscription("GET", "/keys"),
        "List the keys of a subscription that has order by key or fair sharing")
        .about("The keys come in no meaningful order. A page may be short or empty although more follow.")
        .query::<query::Keys>().query::<query::Limit>().ok::<KeysWithRates>();
    api.add("showMessageState", &subscription("GET", "/messages/{offset}"), "Show the state of one message")
        .ok::<MessageStatus>();
    api.add("explainMessage", &subscription("GET", "/messages/{offset}/explain"),
        "Show a message's failures, and its outcome or why it is waiting")
        .ok::<reports::FullExplanation>();
    api.add("listFinished", &subscription("GET", "/finished"), "List the finished messages that the topic retains, newest first")
        .about("A page may be short or empty although more follow.")
        .query::<query::Finished>().query::<query::Limit>().ok::<FinishedPage>();
    api.add("countMessages", &subscription("GET", "/counts"), "Count a subscription's messages by state")
        .about("If the subscription does not exist yet, these are the messages with which it would start.")
        .ok::<Counts>();
    api.add("countTasks", &subscription("GET", "/tasks"), "Count messages by task and state")
        .about("The broker counts for about half a second. While `next` is set, continue from it and add up each task's figures.")
        .query::<query::Start>().query::<crate::internal::TaskQuery>().ok::<crate::internal::TaskCounts>();
    api.add("subscriptionActivity", &subscription("GET", "/activity"),
        "Show a subscription's counters, problems and consumers")
        .ok::<SubscriptionActivity>();
}

#[rustfmt::skip]
fn edits(api: &mut Paths<'_>) {
    api.tag = "edits";
    api.add("listMessages", &subscription("GET", "/messages"), "List a subscription's unfinished messages").about(SEARCH)
        .query::<query::Start>().query::<query::Limit>().query_without::<Selection>(&["reason"]).ok::<MessagePage>();
    api.add("findMessages", "GET /messages", "Find stored messages, newest first, with their state in each subscription")
        .about(SEARCH)
        .query::<query::Find>().query::<FindById>().query::<query::Limit>()
        .query_without::<Selection>(OF_SUBSCRIPTIONS).ok::<FoundPage>();
    api.add("lookUpMessage", "GET /messages/state", "Show the state and the result of one message, or wait until it is finished")
        .about("Give `id`, or `topic` and `idempotency_key`. The wait ends with the state at that time. An unknown ID ends it at once.")
        .query::<StateQuery>().ok::<MessageSummary>();
    api.add("editMessages", &subscription("POST", "/messages/edit"),
        "Cancel, reschedule, run or dead-letter messages by offset, or run finished ones again")
        .query::<query::Preview>().body::<request::MessageEdit>().ok::<Edited>();
    api.add("listDelayed", "GET /topics/{topic}/delayed", "List a topic's delayed messages that are not due yet")
        .about(SEARCH)
        .query::<query::Start>().query::<query::Limit>().query_without::<Selection>(OF_SUBSCRIPTIONS).ok::<MessagePage>();
    api.add("editDelayed", "POST /topics/{topic}/delayed/edit",
        "Cancel, reschedule or run delayed messages for all queue subscriptions")
        .query::<query::Preview>().body::<request::MessageEdit>().ok::<Edited>();

    api.tag = "jobs";
    api.add("startMessageJob", &subscription("POST", "/messages/jobs"), "Start a job that changes all matching messages")
        .about(JOB).query::<query::Preview>().query::<query::Start>()
        .body_without::<request::NewMessageJob>("NewMessageJob", &["reason"]).ok::<JobStart>();
    api.add("startDelayedJob", "POST /topics/{topic}/delayed/jobs", "Start a job that changes all matching delayed messages")
        .about(JOB).query::<query::Preview>().query::<query::Start>()
        .body_without::<request::NewMessageJob>("NewDelayedJob", OF_SUBSCRIPTIONS).ok::<JobStart>();
    api.add("listJobs", "GET /jobs", "List the running jobs and the latest finished ones, including all redrives")
        .query::<query::Jobs>().ok::<Vec<Job>>();
    api.add("showJob", "GET /jobs/{job}", "Show a job's progress").ok::<Job>();
    api.add("cancelJob", "POST /jobs/{job}/cancel", "Stop a job; its changes so far remain").ok::<Job>();
}

#[rustfmt::skip]
fn dead_letters(api: &mut Paths<'_>) {
    api.tag = "dead letters";
    api.add("listDeadLetters", &subscription("GET", "/dead"), "List dead letters, oldest first")
        .query::<query::Start>().query::<query::Limit>().query_without::<Selection>(&["state"])
        .ok::<Vec<DeadLetter>>().paged();
    api.add("showDeadLetter", &subscription("GET", "/dead/{offset}"), "Show a dead letter").ok::<DeadLetter>();
    api.add("redrive", &subscription("POST", "/dead/redrive"), "Start a job that returns dead letters")
        .body_without::<NewRedrive>("NewRedrive", OF_MESSAGES).ok::<Redrive>();
    api.add("purgeDeadLetters", &subscription("POST", "/dead/purge"), "Delete dead letters")
        .query::<query::Preview>().body_without::<DeadLetterFilter>("DeadLetterFilter", &["state"])
        .ok::<Change<DeadLetterPurgeCounts>>();
    api.add("groupDeadLetters", &subscription("GET", "/dead/groups"), "Count dead letters by reason, code and error text")
        .about("The broker counts for about half a second. While `next` is set, continue from it and add up equal groups.")
        .query::<query::Start>().query::<query::Groups>().query_without::<Selection>(&["state"]).ok::<DeadLetterGroups>();
    api.add("exportDeadLetters", &subscription("GET", "/dead/export"),
        "Export dead letters as JSON lines, in pages of up to 1,000")
        .query::<query::Start>().query_without::<Selection>(&["state"])
        .raw_response(200, "One `DeadLetter` per line.", json!({"application/x-ndjson": {}})).paged();
    api.add("startDeadLetterJob", &subscription("POST", "/dead/jobs"),
        "Start a job that redrives or purges all matching dead letters")
        .about(JOB).query::<query::Preview>().query::<query::Start>()
        .body_without::<NewDeadLetterJob>("NewDeadLetterJob", OF_MESSAGES)
        .ok::<JobStart>();
    api.add("resendDeadLetter", &subscription("POST", "/dead/{offset}/resend"),
        "Replace a dead letter with an edited copy in its source topic")
        .body::<request::Resend>().ok::<Resent>();
    api.add("listRedrives", "GET /redrives", "List the running redrive jobs and the latest 64 finished ones")
        .query::<query::Jobs>().ok::<Vec<RedriveJob>>();
    api.add("showRedrive", "GET /redrives/{job}", "Show a redrive job's progress").ok::<Redrive>();
    api.add("cancelRedrive", "POST /redrives/{job}/cancel", "Stop a redrive job").ok::<Redrive>();
}

#[rustfmt::skip]
fn schedules(api: &mut Paths<'_>) {
    api.tag = "schedules";
    api.add("listSchedules", "GET /schedules", "List schedules by name")
        .query::<query::Schedules>().ok::<Vec<Schedule>>().paged();
    api.add("showSchedule", "GET /schedules/{schedule}", "Show a schedule with its message").ok::<Schedule>();
    api.add("createSchedule", "PUT /schedules/{schedule}", "Create a schedule")
        .body::<request::NewSchedule>().created::<Created<Schedule>>();
    api.add("updateSchedule", "PATCH /schedules/{schedule}", "Change the settings that are given")
        .about("Only a different timing moves the next slot.").body::<request::ScheduleSettings>().ok::<Schedule>();
    api.add("deleteSchedule", "DELETE /schedules/{schedule}", "Delete a schedule").ok::<Deleted>();
    api.add("pauseSchedule", "POST /schedules/{schedule}/pause", "Drop the slots until the schedule is resumed")
        .ok::<Schedule>();
    api.add("resumeSchedule", "POST /schedules/{schedule}/resume", "Go on with the first slot from now on")
        .ok::<Schedule>();
    api.add("runSchedule", "POST /schedules/{schedule}/run-now", "Publish the schedule's message now")
        .about("`last_offset` is the message's offset.").ok::<Schedule>();
}

#[rustfmt::skip]
fn tokens(api: &mut Paths<'_>) {
    api.tag = "tokens";
    api.add("listTokens", "GET /tokens", "List tokens by name").query::<query::After>().ok::<Vec<Token>>().paged();
    api.add("showToken", "GET /tokens/{token}", "Show a token, without its secret").ok::<Token>();
    api.add("createToken", "PUT /tokens/{token}", "Create a token")
        .about("Fails with 409 if the name is taken. A token cannot be changed.")
        .body::<request::NewToken>().response::<Created<SecretToken>>(201, "Created.");
    api.add("revokeToken", "DELETE /tokens/{token}", "Revoke a token").ok::<Deleted>();
    api.add("showSqsKey", "GET /sqs-key", "Show the SQS key pair of the caller's token").ok::<SqsKeyPair>();
    api.add("whoami", "GET /whoami", "Show the caller's token and scopes").ok::<Caller>();
}

#[rustfmt::skip]
fn broker(api: &mut Paths<'_>) {
    api.tag = "broker";
    api.add("overview", "GET /overview", "Show totals, what needs attention, and a page of subscriptions")
        .about(OVERVIEW).query::<query::Overview>().ok::<Overview>();
    api.add("overviewTopics", "GET /overview/topics", "Search topics, with the sums of their subscriptions")
        .about(OVERVIEW).query::<query::TopicOverview>().ok::<TopicOverview>();
    api.add("stats", "GET /stats", "Show the rates, backlogs and times of the last hour or day")
        .about("Without `topic`, it adds up all topics that the token may see.").query::<query::Stats>().ok::<Stats>();
    api.add("status", "GET /status", "Show the broker, its topics and its subscriptions").ok::<StatusWithSpace>();
    api.add("advanceClock", "POST /clock/advance", "Move a manual clock from timer to timer")
        .about("The status is 409 unless the broker was started with `--manual-clock`.")
        .body::<request::AdvanceClock>().ok::<ClockAdvanced>();
    api.add("openapi", "GET /openapi.json", "Get this document").set("security", json!([]))
        .raw_response(200, "Success.", json!({"application/json": {"schema": {"type": "object"}}}));
}

#[rustfmt::skip]
fn cluster(api: &mut Paths<'_>) {
    api.tag = "cluster";
    api.add("showCluster", "GET /cluster", "Show the cluster as its leader sees it")
        .about("A single broker refuses all cluster routes with 409.").ok::<Cluster>();
    api.add("inviteMember", "POST /cluster/invite", "Create a token with which one broker can join").ok::<Invitation>();
    api.add("transferLeader", "POST /cluster/transfer", "Start handing leadership over").body::<request::Transfer>()
        .response::<Handover>(200, "The handover has begun. `GET /v1/cluster` shows its outcome.");
    api.add("upgradeCluster", "POST /cluster/upgrade", "Raise the feature level after a rolling upgrade").ok::<Upgraded>();
    api.add("removeMember", "DELETE /cluster/members/{member}", "Remove a member for good").ok::<RemovedMember>();
}

/// Returns a route below a subscription.
fn subscription(method: &str, rest: &str) -> String {
    format!("{method} /topics/{{topic}}/subscriptions/{{subscription}}{rest}")
}
