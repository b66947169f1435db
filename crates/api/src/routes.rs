//! The table of the HTTP API's routes, from which both the broker's router and the OpenAPI document are built.
//!
//! ```text
//! METHOD "PATH BELOW /v1" [NAMES THAT THE QUERY STRING MAY HAVE] body => HANDLER,
//!     "OPERATION ID": "SUMMARY"
//!     .DESCRIPTION();
//! ```
//!
//! Routes are grouped by their tag in the document. Without the word `body`, the body must be empty or `{}`. The handler
//! is a function below the broker's `http/native/`. The description calls the methods of `openapi/operation.rs`, and may use
//! the names in `openapi/routes.rs`.

/// Passes the table to the macro `$build`.
#[macro_export]
macro_rules! http_routes { ($build:ident) => { $build! {
    "messages" {
        POST "/topics/{topic}/messages"
            [key, header, delay, ttl, priority, max_attempts, backoff_initial, idempotency_key, unique, coalesce_key, debounce, debounce_max] body => publish::single,
            "publish": "Publish one message"
            .about("Valid `traceparent` and `tracestate` request headers become headers of the message, unless it has its own.")
            .query::<query::Publish>().query::<request::CoalesceOptions>()
            .parameter(idempotency_key("An alternative to the parameter `idempotency_key`."))
            .set("requestBody", json!({
                "description": "The payload, of at most 16 MiB. It is stored as it is, whatever its content type.",
                "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
            }))
            .response::<Published>(200, "The message is durable.");
        POST "/topics/{topic}/messages/batch" [unique] body => publish::batch,
            "publishBatch": "Publish messages atomically"
            .about("Valid `traceparent` and `tracestate` request headers become headers of each message that has none.")
            .parameter(idempotency_key(
                "The key of the first message. The others get KEY#2, KEY#3 and so on. A message's own key takes precedence.",
            ))
            .query::<query::PublishBatch>()
            .batch(1, requests::reference::<request::NewMessage>)
            .response::<PublishedBatch>(200, "All messages are durable.");
        POST "/messages/batch" [] body => publish::batches,
            "publishMany": "Publish a batch to each of many topics"
            .about("Valid `traceparent` and `tracestate` request headers become headers of each message that has none.")
            .body::<request::NewBatches>()
            .response::<BatchResults>(200, "Each batch is durable as a whole, or fails on its own.");
        POST "/groups" [] body => groups::start,
            "startGroup": "Publish a follow-up and its first parts atomically"
            .about("It takes at most 1,000 messages of 16 MiB, to at most 16 topics. The follow-up's idempotency key covers all of them.")
            .required_body::<request::Output>("NewGroup", "after", &["join", "part_key", "part_key_base64"])
            .response::<Published>(200, "All messages are durable. This is the follow-up.");
        GET "/topics/{topic}/messages" [from, limit] => topics::peek,
            "peek": "Read messages without consuming them" .query::<query::Peek>().ok::<PeekedPage>();
        POST "/topics/{topic}/subscriptions/{subscription}/take" [] body => consume::take,
            "take": "Lease messages"
            .about("A lease that runs out counts as a failed attempt, and its message is then handed out alone.")
            .body::<request::Take>()
            .response::<Taken>(200, "The leases are durable. The list is empty if no message became ready in time.");
        POST "/topics/{topic}/subscriptions/{subscription}/settle" [] body => consume::settle,
            "settle": "Settle leased messages"
            .batch(0, requests::settlement)
            .response::<Settled>(200, "The settlements that succeeded are durable. Each succeeds or fails on its own.");
        POST "/take" [] body => worker::take,
            "takeMany": "Lease the messages of many subscriptions, and settle others"
            .about("A lease that runs out counts as a failed attempt only for a suspect. Two in a row make their message one.")
            .body::<request::WorkerTake>()
            .response::<tasks::worker::WorkerTaken>(200, "The leases and settlements are durable. Each subscription fails on its own.");
        POST "/workers" [] body => registration::register,
            "registerWorker": "State a worker's tasks and their policies, or show that it is alive"
            .about("It makes each subscription a queue of tasks. A worker is alive for 10 s after its last request.")
            .body::<request::RegisterWorker>()
            .response::<WorkerRegistration>(200, "The policies are durable. Each subscription fails on its own.");
        POST "/settle" [] body => worker::settle,
            "settleMany": "Settle the messages of many subscriptions, or cancel a take"
            .body::<request::WorkerSettle>()
            .response::<Settled>(200, "The settlements that succeeded are durable. Each succeeds or fails on its own.");
        POST "/topics/{topic}/subscriptions/{subscription}/ack-and-publish" [] body => ack_and_publish::run,
            "ackAndPublish": "Acknowledge a message and publish others atomically"
            .about("It is safe to repeat. If the message is finished or leased to another consumer, the status is 409.")
            .body::<request::AckAndPublish>()
            .response::<AckedAndPublished>(200, "The ack and the messages are durable. The parts inside `after` have no entries.");
    }

    "topics" {
        GET "/topics" [after, limit] => topics::list,
            "listTopics": "List topics by name" .query::<query::Topics>().ok::<Vec<Topic>>().paged();
        GET "/topics/{topic}" [] => topics::show,
            "showTopic": "Show a topic" .ok::<TopicReport>();
        PUT "/topics/{topic}" [] body => topics::create,
            "createTopic": "Create a topic" .named_body("TopicSettings", settings::topic()).created::<Created<TopicDetails>>();
        PATCH "/topics/{topic}" [preview] body => topics::update,
            "updateTopic": "Change a topic's settings"
            .query::<query::Preview>().named_body("TopicSettings", settings::topic()).ok::<Update<Topic>>();
        DELETE "/topics/{topic}" [force, preview, position] => topics::delete,
            "deleteTopic": "Delete a topic and its subscriptions"
            .query::<query::Force>().query::<query::Preview>().query::<query::CountedAt>().ok::<Deletion<TopicDeletionCounts>>();
        POST "/topics/{topic}/purge" [preview, position] => topics::purge,
            "purgeTopic": "Remove every message"
            .query::<query::Preview>().query::<query::CountedAt>().ok::<Change<TopicPurgeCounts>>();
    }

    "subscriptions" {
        GET "/topics/{topic}/subscriptions" [] => subscriptions::list,
            "listSubscriptions": "List a topic's subscriptions" .ok::<Vec<Subscription>>();
        POST "/declare" [] body => declare::run,
            "declare": "Make settings and schedules follow an application's code"
            .about("It creates missing schedules, but no topics or subscriptions. A problem with one object is a notice.")
            .body::<request::Declare>().ok::<DeclarationResult>();
        GET "/topics/{topic}/subscriptions/{subscription}" [] => subscriptions::show,
            "showSubscription": "Show a subscription" .ok::<SubscriptionReport>();
        PUT "/topics/{topic}/subscriptions/{subscription}" [] body => subscriptions::create,
            "createSubscription": "Create a subscription"
            .named_body("NewSubscription", settings::new_subscription()).created::<Created<SubscriptionDetails>>();
        PATCH "/topics/{topic}/subscriptions/{subscription}" [preview] body => subscriptions::update,
            "updateSubscription": "Change a subscription's settings"
            .query::<query::Preview>().named_body("SubscriptionSettings", settings::subscription())
            .ok::<Update<Subscription>>();
        DELETE "/topics/{topic}/subscriptions/{subscription}" [preview, position] => subscriptions::delete,
            "deleteSubscription": "Delete a subscription"
            .query::<query::Preview>().query::<query::CountedAt>().ok::<Deletion<SubscriptionDeletionCounts>>();
        POST "/topics/{topic}/subscriptions/{subscription}/pause" [] => subscriptions::pause,
            "pauseSubscription": "Stop deliveries" .ok::<Done>();
        POST "/topics/{topic}/subscriptions/{subscription}/resume" [] => subscriptions::resume,
            "resumeSubscription": "Resume deliveries" .ok::<Done>();
        POST "/topics/{topic}/subscriptions/{subscription}/replay" [preview] body => subscriptions::replay,
            "replaySubscription": "Deliver finished messages again, and skip none"
            .query::<query::Preview>().body::<request::Replay>().ok::<Change<ReplayCounts>>();
        POST "/topics/{topic}/subscriptions/{subscription}/seek" [preview, position] body => subscriptions::seek,
            "seekSubscription": "Move a subscription to a position"
            .query::<query::Preview>().query::<query::CountedAt>().body::<request::Seek>().ok::<Change<SeekCounts>>();
        GET "/topics/{topic}/subscriptions/{subscription}/push-secret" [] => push::secrets,
            "showPushSecrets": "Show the secrets with which pushes are signed" .ok::<PushSecrets>();
        POST "/topics/{topic}/subscriptions/{subscription}/push-secret/rotate" [] => push::rotate,
            "rotatePushSecret": "Add a new secret beside the current one"
            .about("It is refused while two secrets are active.").ok::<PushSecrets>();
        POST "/topics/{topic}/subscriptions/{subscription}/push-secret/retire" [] => push::retire,
            "retirePushSecret": "Drop the older of two secrets" .ok::<PushSecrets>();
        GET "/topics/{topic}/subscriptions/{subscription}/ready" [from] => subscriptions::ready,
            "listReady": "List the messages that a take could get now"
            .query::<query::Start>().ok::<Vec<ReadyMessage>>().paged();
        GET "/topics/{topic}/subscriptions/{subscription}/keys" [blocked, from, limit] => subscriptions::keys,
            "listKeys": "List the keys of a subscription that has order by key or fair sharing"
            .about("The keys come in no meaningful order. A page may be short or empty although more follow.")
            .query::<query::Keys>().query::<query::Limit>().ok::<KeyPage>();
        GET "/topics/{topic}/subscriptions/{subscription}/messages/{offset}" [] => subscriptions::message,
            "showMessageState": "Show the state of one message" .ok::<MessageStatus>();
        GET "/topics/{topic}/subscriptions/{subscription}/messages/{offset}/explain" [] => subscriptions::explain,
            "explainMessage": "Show a message's failures, and its outcome or why it is waiting"
            .ok::<FullExplanation>();
        GET "/topics/{topic}/subscriptions/{subscription}/finished" [outcome, task, since, until, before, limit] => finished::list,
            "listFinished": "List the finished messages that the topic retains, newest first"
            .about("A page may be short or empty although more follow. `since` and `until` need `task`.")
            .query::<query::Finished>().query::<request::OfTask>().query::<request::Period>()
            .query::<query::Limit>().ok::<FinishedPage>();
        POST "/topics/{topic}/subscriptions/{subscription}/finished/count" [] body => finished::count,
            "countFinished": "Count finished messages in the history"
            .about("It changes nothing, and counts for about half a second. While `next` is set, continue with that as `from`.")
            .body::<request::FinishedFilter>().ok::<FinishedCount>();
        POST "/topics/{topic}/subscriptions/{subscription}/finished/purge" [preview] body => finished::purge,
            "purgeFinished": "Remove finished messages from the history"
            .about("One request removes at most 4,096. While `next` is set, repeat it with that as `from`.")
            .query::<query::Preview>().body::<request::FinishedFilter>().ok::<FinishedPurged>();
        GET "/topics/{topic}/subscriptions/{subscription}/counts" [] => lookup::counts,
            "countMessages": "Count a subscription's messages by state"
            .about("If the subscription does not exist yet, these are the messages with which it would start.")
            .ok::<Counts>();
        GET "/topics/{topic}/subscriptions/{subscription}/tasks" [dead, filter, from] => task_status::count,
            "countTasks": "Count messages by task and state"
            .about("The broker counts for about half a second. While `next` is set, continue from it and add up each task's figures.")
            .query::<query::Start>().query::<request::TaskQuery>().ok::<TaskCounts>();
        GET "/topics/{topic}/subscriptions/{subscription}/activity" [] => overview::activity,
            "subscriptionActivity": "Show a subscription's counters, problems and consumers"
            .ok::<SubscriptionActivity>();
    }

    "tasks" {
        GET "/tasks" [topic, subscription, task, span, points, problems, skip, limit] => task_status::list,
            "listTasks": "List tasks with their jobs, limits, times and problems"
            .about(TASKS).query::<request::TaskScope>().query::<request::TaskOptions>().query::<request::TaskWindow>()
            .ok::<TaskPage>();
        POST "/topics/{topic}/subscriptions/{subscription}/tasks/control" [] body => task_status::control,
            "controlTask": "Pause, resume or limit one task"
            .about("The broker need not know the task yet. The subscription becomes a queue of tasks for good.")
            .body::<request::TaskControl>().ok::<TaskStatus>();
        GET "/workers" [topic, subscription, task, lost, skip, limit] => task_status::workers,
            "listWorkers": "List the live or the lost workers with their versions and tasks"
            .about(TASKS).query::<request::TaskScope>().query::<request::WorkerOptions>().query::<request::TaskWindow>()
            .ok::<WorkerPage>();
        GET "/running" [topic, subscription, task, limit] => task_status::running,
            "listRunning": "List the running jobs, starting with the one that has run longest"
            .about(TASKS).query::<request::TaskScope>().query::<query::Limit>().ok::<RunningPage>();
    }

    "edits" {
        GET "/topics/{topic}/subscriptions/{subscription}/messages"
            [from, limit, state, code, error, error_contains, error_shape, filter, search, failing_for, since, until] => edits::list,
            "listMessages": "List a subscription's unfinished messages"
            .about(SEARCH)
            .query::<query::Start>().query::<query::Limit>().query_without::<Selection>(&["reason"])
            .query::<request::FailingFor>().query::<request::Period>().ok::<MessagePage>();
        GET "/messages" [topic, id, key, idempotency_key, filter, search, from, limit] => find::run,
            "findMessages": "Find stored messages, newest first, with their state in each subscription"
            .about(SEARCH)
            .query::<query::Find>().query::<query::Limit>()
            .query_without::<Selection>(OF_SUBSCRIPTIONS).ok::<FoundPage>();
        GET "/messages/state" [id, idempotency_key, topic, subscription, wait] => lookup::state,
            "lookUpMessage": "Show the state and the result of one message, or wait until it is finished"
            .about("Give `id`, or `topic` and `idempotency_key`. The wait ends with the state at that time. An unknown ID ends it at once.")
            .query::<request::StateQuery>().ok::<MessageSummary>();
        POST "/messages/state" [] body => lookup::states,
            "lookUpMessages": "Show the states and the results of many messages, or wait until one is finished"
            .about("It changes nothing. Each message fails on its own, which also ends the wait. The summaries stop at about 1 MiB.")
            .body::<request::SoughtMessages>().ok::<LookupResults>();
        GET "/messages/parts" [id, from, limit, state, results] => groups::parts,
            "listParts": "List the parts of a follow-up, with their states and results"
            .about("It needs the right to read the topics of the follow-up and of all its parts. A page stops at about 1 MiB.")
            .query::<request::PartQuery>().query::<query::Limit>().ok::<PartPage>();
        POST "/topics/{topic}/subscriptions/{subscription}/messages/edit" [preview] body => edits::edit,
            "editMessages": "Cancel, reschedule, run or dead-letter messages by offset, or run finished ones again"
            .query::<query::Preview>().body::<request::MessageEdit>().ok::<Edited>();
        GET "/topics/{topic}/delayed" [from, limit, filter, search] => edits::list,
            "listDelayed": "List a topic's delayed messages that are not due yet"
            .about(SEARCH)
            .query::<query::Start>().query::<query::Limit>().query_without::<Selection>(OF_SUBSCRIPTIONS).ok::<MessagePage>();
        POST "/topics/{topic}/delayed/edit" [preview] body => edits::edit,
            "editDelayed": "Cancel, reschedule or run delayed messages for all queue subscriptions"
            .query::<query::Preview>().body::<request::MessageEdit>().ok::<Edited>();
    }

    "jobs" {
        POST "/topics/{topic}/subscriptions/{subscription}/messages/jobs" [preview, from] body => edits::start_on_messages,
            "startMessageJob": "Start a bulk action that changes all matching messages"
            .about(JOB).query::<query::Preview>().query::<query::Start>()
            .body_without::<request::NewMessageJob>("NewMessageJob", &["reason"]).ok::<JobStart>();
        POST "/topics/{topic}/delayed/jobs" [preview, from] body => edits::start_on_messages,
            "startDelayedJob": "Start a bulk action that changes all matching delayed messages"
            .about(JOB).query::<query::Preview>().query::<query::Start>()
            .body_without::<request::NewDelayedJob>("NewDelayedJob", OF_SUBSCRIPTIONS).ok::<JobStart>();
        GET "/jobs" [topic, subscription] => edits::list_bulk_actions,
            "listJobs": "List the running bulk actions and the latest finished ones, including all redrives"
            .query::<query::Jobs>().ok::<Vec<Job>>();
        GET "/jobs/{job}" [] => edits::show_bulk_action,
            "showJob": "Show a bulk action's progress" .ok::<Job>();
        POST "/jobs/{job}/cancel" [] => edits::cancel_bulk_action,
            "cancelJob": "Stop a bulk action; its changes so far remain" .ok::<Job>();
    }

    "dead letters" {
        GET "/topics/{topic}/subscriptions/{subscription}/dead"
            [from, order, limit, reason, code, error, error_contains, error_shape, filter, search, since, until] => dead_letters::list,
            "listDeadLetters": "List dead letters, oldest or newest first"
            .query::<query::DeadLetters>().query::<query::Limit>().query_without::<Selection>(&["state"]).query::<request::Period>()
            .ok::<Vec<DeadLetter>>().paged();
        GET "/topics/{topic}/subscriptions/{subscription}/dead/{offset}" [] => dead_letters::show,
            "showDeadLetter": "Show a dead letter" .ok::<DeadLetter>();
        POST "/topics/{topic}/subscriptions/{subscription}/dead/redrive" [] body => dead_letters::redrive,
            "redrive": "Start a bulk action that returns dead letters"
            .body_without::<request::NewRedrive>("NewRedrive", OF_MESSAGES).ok::<Redrive>();
        POST "/topics/{topic}/subscriptions/{subscription}/dead/purge" [preview] body => dead_letters::purge,
            "purgeDeadLetters": "Delete dead letters"
            .query::<query::Preview>().body_without::<request::DeadLetterFilter>("DeadLetterFilter", &["state"])
            .ok::<Change<DeadLetterPurgeCounts>>();
        GET "/topics/{topic}/subscriptions/{subscription}/dead/groups"
            [from, by, reason, code, error, error_contains, error_shape, filter, search, since, until] => dead_letters::groups,
            "groupDeadLetters": "Count dead letters by reason, code and error text"
            .about("The broker counts for about half a second. While `next` is set, continue from it and add up equal groups.")
            .query::<query::Start>().query::<query::Groups>().query_without::<Selection>(&["state"]).query::<request::Period>().ok::<DeadLetterGroups>();
        GET "/topics/{topic}/subscriptions/{subscription}/dead/export"
            [from, reason, code, error, error_contains, error_shape, filter, search, since, until] => dead_letters::export,
            "exportDeadLetters": "Export dead letters as JSON lines, in pages of up to 1,000"
            .query::<query::Start>().query_without::<Selection>(&["state"]).query::<request::Period>()
            .raw_response(200, "One `DeadLetter` per line.", json!({"application/x-ndjson": {}})).paged();
        POST "/topics/{topic}/subscriptions/{subscription}/dead/jobs" [preview, from] body => edits::start_on_dead_letters,
            "startDeadLetterJob": "Start a bulk action that redrives or purges all matching dead letters"
            .about(JOB).query::<query::Preview>().query::<query::Start>()
            .body_without::<request::NewDeadLetterJob>("NewDeadLetterJob", OF_MESSAGES)
            .ok::<JobStart>();
        POST "/topics/{topic}/subscriptions/{subscription}/dead/{offset}/resend" [] body => dead_letters::resend,
            "resendDeadLetter": "Replace a dead letter with an edited copy in its source topic"
            .body::<request::Resend>().ok::<Resent>();
        GET "/redrives" [topic, subscription] => dead_letters::list_redrives,
            "listRedrives": "List the running redrives and the latest 64 finished ones"
            .query::<query::Jobs>().ok::<Vec<ListedRedrive>>();
        GET "/redrives/{job}" [] => dead_letters::show_redrive,
            "showRedrive": "Show a redrive's progress" .ok::<Redrive>();
        POST "/redrives/{job}/cancel" [] => dead_letters::cancel_redrive,
            "cancelRedrive": "Stop a redrive" .ok::<Redrive>();
    }

    "schedules" {
        GET "/schedules" [topic, after] => schedules::list,
            "listSchedules": "List schedules by name" .query::<query::Schedules>().ok::<Vec<Schedule>>().paged();
        GET "/schedules/{schedule}" [] => schedules::show,
            "showSchedule": "Show a schedule with its message" .ok::<Schedule>();
        PUT "/schedules/{schedule}" [] body => schedules::create,
            "createSchedule": "Create a schedule" .body::<request::NewSchedule>().created::<Created<Schedule>>();
        PATCH "/schedules/{schedule}" [] body => schedules::update,
            "updateSchedule": "Change the settings that are given"
            .about("Only a different timing moves the next occurrence.").body::<request::ScheduleSettings>().ok::<Schedule>();
        DELETE "/schedules/{schedule}" [] => schedules::delete,
            "deleteSchedule": "Delete a schedule" .ok::<Deleted>();
        POST "/schedules/{schedule}/pause" [] => schedules::pause,
            "pauseSchedule": "Drop the occurrences until the schedule is resumed" .ok::<Schedule>();
        POST "/schedules/{schedule}/resume" [] => schedules::resume,
            "resumeSchedule": "Go on with the first occurrence from now on" .ok::<Schedule>();
        POST "/schedules/{schedule}/run-now" [] => schedules::run_now,
            "runSchedule": "Publish the schedule's message now"
            .about("`last_offset` is the message's offset.").ok::<Schedule>();
    }

    "tokens" {
        GET "/tokens" [after] => tokens::list,
            "listTokens": "List tokens by name" .query::<query::After>().ok::<Vec<Token>>().paged();
        GET "/tokens/{token}" [] => tokens::show,
            "showToken": "Show a token, without its secret" .ok::<Token>();
        PUT "/tokens/{token}" [] body => tokens::create,
            "createToken": "Create a token"
            .about("Fails with 409 if the name is taken. A token cannot be changed.")
            .body::<request::NewToken>().response::<Created<SecretToken>>(201, "Created.");
        DELETE "/tokens/{token}" [] => tokens::revoke,
            "revokeToken": "Revoke a token" .ok::<Deleted>();
        GET "/sqs-key" [] => tokens::sqs_key,
            "showSqsKey": "Show the SQS key pair of the caller's token" .ok::<SqsKeyPair>();
        GET "/whoami" [] => tokens::whoami,
            "whoami": "Show the caller's token and scopes" .ok::<Caller>();
    }

    "broker" {
        GET "/overview" [search, with_dead, sort, skip, limit] => overview::show,
            "overview": "Show totals, what needs attention, and a page of subscriptions"
            .about(OVERVIEW).query::<query::Overview>().ok::<Overview>();
        GET "/overview/topics" [search, dead_letter_topics, skip, limit] => overview::topics,
            "overviewTopics": "Search topics, with the sums of their subscriptions"
            .about(OVERVIEW).query::<query::TopicOverview>().ok::<TopicOverview>();
        GET "/stats" [topic, subscription, span] => overview::stats,
            "stats": "Show the rates, backlogs and times of the last hour or day"
            .about("Without `topic`, it adds up all topics that the token may see.").query::<query::Stats>().ok::<Stats>();
        GET "/status" [] => cluster::status,
            "status": "Show the broker, its topics and its subscriptions" .ok::<Status>();
        POST "/clock/advance" [] body => clock::advance,
            "advanceClock": "Move a manual clock from timer to timer"
            .about("The status is 409 unless the broker was started with `--manual-clock`.")
            .body::<request::AdvanceClock>().ok::<ClockAdvanced>();
    }

    "cluster" {
        GET "/cluster" [] => cluster::show,
            "showCluster": "Show the cluster as its leader sees it"
            .about("A single broker refuses all cluster routes with 409.").ok::<Cluster>();
        POST "/cluster/invite" [] => cluster::invite,
            "inviteMember": "Create a token with which one broker can join" .ok::<Invitation>();
        POST "/cluster/transfer" [] body => cluster::transfer,
            "transferLeader": "Start handing leadership over"
            .body::<request::Transfer>()
            .response::<Handover>(200, "The handover has begun. `GET /v1/cluster` shows its outcome.");
        POST "/cluster/upgrade" [] => cluster::upgrade,
            "upgradeCluster": "Raise the feature level after a rolling upgrade" .ok::<Upgraded>();
        DELETE "/cluster/members/{member}" [] => cluster::remove,
            "removeMember": "Remove a member for good" .ok::<RemovedMember>();
    }
}}}
