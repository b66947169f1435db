//! Tries every request and every call with every kind of scope.

use millpond_protocol::call::{
    BulkEdit, Call, CancelBulkAction, Configure, ControlTask, CountMatches, CreateSchedule,
    DeleteSchedule, Describe, EditAction, EditMessages, Execute, Explain, FindDeadLetters,
    FindDeadLettersWithIds, FindMessages, GroupDeadLetterShapes, GroupDeadLetters, ListFinished,
    ListKeys, ListMessages, ListReady, ListRunning, ListSchedules, ListTasks, ListWorkers,
    MessageQuery, Method, NewToken, Preview, ReadMessages, ResendDeadLetter, RetirePushSecret,
    RotatePushSecret, RunSchedule, ScheduleName, ShowBulkAction, ShowLogSpace, ShowMessage,
    ShowMessageId, ShowPushSecrets, ShowSchedule, ShowStats, UpdateSchedule, has_impact,
};
use millpond_protocol::control::Request;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{ErrorCode, Offset};

use super::*;
use crate::EmbeddedBroker;
use crate::service::access::auth::{bearer, is_forbidden};
use crate::service::admin;
use crate::service::admin::command::{CreateQueue, ShowStatus, StartMove, Target, UpdateQueue};
use crate::service::admin::queues::{DeadLetterLink, QueueChange};
use crate::service::admin::session::AdminSession;
use crate::service::admin::wire::{WireRequest, WireResponse};
use crate::shard::io::Output;

/// The scopes that allow a request about the topic `t`. This restates the table in `docs/operate/tokens.md`.
#[derive(Copy, Clone, Debug)]
enum Allowed {
    Always,
    /// One of these actions, on topics that include `t`.
    OnTopic(&'static [&'static str]),
    /// One of these actions, on `*`.
    OnAll(&'static [&'static str]),
}

const SEE: Allowed = Allowed::OnTopic(&["publish", "consume", "read", "admin"]);
const BROWSE: Allowed = Allowed::OnTopic(&["consume", "read", "admin"]);
const CONSUME: Allowed = Allowed::OnTopic(&["consume", "admin"]);
const READ: Allowed = Allowed::OnTopic(&["read", "admin"]);
const ADMIN: Allowed = Allowed::OnTopic(&["admin"]);
const READ_ALL: Allowed = Allowed::OnAll(&["read", "admin"]);
const ADMIN_ALL: Allowed = Allowed::OnAll(&["admin"]);

impl Allowed {
    fn includes(self, action: &str, topics: &str) -> bool {
        match self {
            Self::Always => true,
            Self::OnTopic(actions) => {
                actions.contains(&action) && ["t", "t*", "*"].contains(&topics)
            }
            Self::OnAll(actions) => actions.contains(&action) && topics == "*",
        }
    }
}

/// Lists a sample of every variant of an enum with the scopes that allow it. A missing variant does not compile, unless it
/// is listed as an exception.
macro_rules! every {
    ($enum:ident: $($variant:ident $({ $($named:tt)* })? $(( $($unnamed:tt)* ))? => $allowed:expr,)* $(; except $($other:ident)*)?) => {{
        let _exhaustive = |value: &$enum| match value {
            $($enum::$variant { .. } => {})*
            $($($enum::$other { .. } => {})*)?
        };
        vec![$(($enum::$variant $({ $($named)* })? $(( $($unnamed)* ))?, $allowed)),*]
    }};
}

fn t() -> String {
    "t".to_owned()
}

fn s() -> String {
    "s".to_owned()
}

fn any<T: Default>() -> T {
    T::default()
}

#[rustfmt::skip]
fn requests() -> Vec<(Request, Allowed)> {
    every!(Request:
        Ping => Allowed::Always,
        Status => Allowed::Always,
        TopicList { after: None, limit: 1 } => Allowed::Always,
        TopicCreate { name: t(), config: any() } => ADMIN,
        TopicShow { name: t() } => SEE,
        TopicUpdate { name: t(), patch: any() } => ADMIN,
        TopicPurge { name: t() } => ADMIN,
        SubscriptionCreate { topic: t(), name: s(), config: any(), start: any() } => CONSUME,
        SubscriptionList { topic: t() } => SEE,
        SubscriptionShow { topic: t(), name: s() } => SEE,
        SubscriptionUpdate { topic: t(), name: s(), patch: any() } => ADMIN,
        SubscriptionPause { topic: t(), name: s() } => ADMIN,
        SubscriptionResume { topic: t(), name: s() } => ADMIN,
        SubscriptionSeek { topic: t(), name: s(), to: any() } => ADMIN,
        DeadList { topic: t(), subscription: s(), from: Offset(0), limit: 1 } => READ,
        DeadRedrive { topic: t(), subscription: s(), filter: any(), rate_per_s: None, target: any() } => ADMIN,
        DeadPurge { topic: t(), subscription: s(), filter: any() } => ADMIN,
        Peek { topic: t(), from: Offset(0), limit: 1 } => READ,
        SubscriptionDelete { topic: t(), name: s() } => ADMIN,
        TopicDelete { name: t(), force: true } => ADMIN,
        // This bulk action belongs to no topic. The end-to-end tests try bulk actions that do.
        RedriveShow { job: u64::MAX } => READ_ALL,
        RedriveCancel { job: u64::MAX } => ADMIN_ALL,
        TokenNew { name: s() } => ADMIN_ALL,
        TokenList => ADMIN_ALL,
        TokenRevoke { name: s() } => ADMIN_ALL,
    )
}

#[rustfmt::skip]
fn calls() -> Vec<(Call, Allowed)> {
    let schedule = || ScheduleName { name: s(), topic: Some(t()) };
    let mut calls = every!(Call:
        Preview(any()) => Allowed::Always,
        Execute(any()) => Allowed::Always,
        Configure(any()) => Allowed::Always,
        Describe(Describe { topic: t(), subscription: Some(s()) }) => SEE,
        ListRedrives(any()) => Allowed::Always,
        ListReady(ListReady { topic: t(), subscription: s(), from: Offset(0) }) => BROWSE,
        ReadMessages(ReadMessages { topic: t(), from: Offset(0), limit: 1 }) => BROWSE,
        ShowMessage(ShowMessage { topic: t(), subscription: s(), offset: Offset(0) }) => BROWSE,
        Explain(Explain { topic: t(), subscription: s(), offset: Offset(0) }) => BROWSE,
        ListFinished(ListFinished { topic: t(), subscription: s(), ..any() }) => BROWSE,
        ListKeys(ListKeys { topic: t(), subscription: s(), ..any() }) => BROWSE,
        ListMessages(ListMessages { topic: t(), subscription: Some(s()), ..any() }) => BROWSE,
        EditMessages(EditMessages { topic: t(), subscription: Some(s()), ..any() }) => ADMIN,
        BulkEdit(BulkEdit::new("t", Some("s"), EditAction::Purge, any())) => ADMIN,
        CountMatches(CountMatches { job: BulkEdit::new("t", None, EditAction::Cancel, any()), from: Offset(0) }) => ADMIN,
        FindMessages(FindMessages { query: MessageQuery::all().topic(t()), ..any() }) => READ,
        ListJobs(any()) => Allowed::Always,
        ShowJob(ShowBulkAction { job: u64::MAX }) => READ_ALL,
        CancelJob(CancelBulkAction { job: u64::MAX }) => ADMIN_ALL,
        FindDeadLetters(FindDeadLetters { topic: t(), subscription: s(), ..any() }) => READ,
        GroupDeadLetters(GroupDeadLetters { topic: t(), subscription: s(), ..any() }) => READ,
        ResendDeadLetter(ResendDeadLetter { topic: t(), subscription: s(), ..any() }) => ADMIN,
        CreateSchedule(CreateSchedule { name: s(), topic: t(), ..any() }) => ADMIN,
        UpdateSchedule(UpdateSchedule { schedule: schedule(), ..any() }) => ADMIN,
        ShowSchedule(ShowSchedule { schedule: schedule() }) => READ,
        ListSchedules(ListSchedules { topic: Some(t()), after: None }) => READ,
        RunSchedule(RunSchedule { schedule: schedule() }) => ADMIN,
        DeleteSchedule(DeleteSchedule { schedule: schedule() }) => ADMIN,
        CheckHealth(any()) => READ_ALL,
        ShowStats(ShowStats { topic: Some(t()), ..any() }) => SEE,
        GroupDeadLetterShapes(GroupDeadLetterShapes { of: GroupDeadLetters { topic: t(), subscription: s(), ..any() } }) => READ,
        ShowCluster(any()) => READ_ALL,
        InviteMember(any()) => ADMIN_ALL,
        TransferLeader(any()) => ADMIN_ALL,
        RemoveMember(any()) => ADMIN_ALL,
        UpgradeCluster(any()) => ADMIN_ALL,
        BeginBackup(any()) => ADMIN_ALL,
        ReadBackup(any()) => ADMIN_ALL,
        EndBackup(any()) => ADMIN_ALL,
        NewToken(NewToken { name: s(), ..any() }) => ADMIN_ALL,
        ListTokens(any()) => ADMIN_ALL,
        ShowSqsKey(any()) => Allowed::Always,
        ShowPushSecrets(ShowPushSecrets { topic: t(), subscription: s() }) => ADMIN,
        RotatePushSecret(RotatePushSecret { topic: t(), subscription: s() }) => ADMIN,
        RetirePushSecret(RetirePushSecret { topic: t(), subscription: s() }) => ADMIN,
        ; except
        // These are in `numbered_calls`.
        ShowLogSpace ListTasks ListWorkers ListRunning ControlTask FindDeadLettersWithIds ShowMessageId LocateMessage Replay
        TestAlerts PurgeFinished ListFinishedJobs AdoptSchedule
        // These have no sample here.
        PreviewConfigure DryRun CreateTogether ListProblems CountTasks ListParts
    );
    let none = SubscriptionRules::new;
    for subscription_rules in [none().push_url("u"), none().push_timeout_ms(1), none().push_concurrency(1), none().push_reject_codes([1])] {
        let request = Some(Request::SubscriptionCreate { topic: t(), name: s(), config: any(), start: any() });
        calls.push((Call::Configure(Configure { request, subscription_rules, ..any() }), ADMIN));
    }
    calls.push((Call::Describe(Describe { topic: t(), subscription: None }), SEE));
    // A request needs the same rights inside a call. A call that cannot carry it is refused to everybody as malformed.
    for (request, allowed) in requests() {
        let allowed_if = |is_carried| if is_carried { allowed } else { Allowed::Always };
        let is_creation = matches!(request, Request::TopicCreate { .. } | Request::SubscriptionCreate { .. });
        let is_update = matches!(request, Request::TopicUpdate { .. } | Request::SubscriptionUpdate { .. });
        let counted = allowed_if(has_impact(&request));
        let request = || Some(request.clone());
        calls.push((Call::Preview(Preview { request: request() }), counted));
        calls.push((Call::Execute(Execute { request: request(), position: None }), counted));
        calls.push((Call::Configure(Configure { request: request(), ..any() }), allowed_if(is_creation || is_update)));
    }
    calls
}

/// Returns the calls that the broker decodes by their numbers.
#[rustfmt::skip]
fn numbered_calls() -> Vec<(WireRequest, Allowed)> {
    fn of<M: Method>(call: &M) -> WireRequest {
        WireRequest::decode_call(M::NUMBER, &call.encode())
    }
    let mut tasks = ListTasks::default();
    let mut workers = ListWorkers::default();
    let mut running = ListRunning::default();
    let mut calls = Vec::from([of(&ShowLogSpace {}), of(&tasks), of(&workers), of(&running)].map(|call| (call, Allowed::Always)));
    tasks.topic = Some(t());
    workers.topic = Some(t());
    running.topic = Some(t());
    calls.extend([of(&tasks), of(&workers), of(&running)].map(|call| (call, BROWSE)));
    let mut control = ControlTask::default();
    control.topic = t();
    control.subscription = s();
    control.task = s();
    control.paused = Some(true);
    let dead = FindDeadLettersWithIds::from(FindDeadLetters { topic: t(), subscription: s(), ..any() });
    let id = ShowMessageId { topic: t(), offset: Offset(0) };
    calls.extend([(of(&control), ADMIN), (of(&dead), READ), (of(&id), SEE)]);
    // `tests/clients/messages/test_job_ids.py` has an ID that exists, whose topic the token must see.
    let mut locate = millpond_protocol::call::LocateMessage::default();
    locate.id = "00000000-0000-8000-8000-000000000000".to_owned();
    calls.push((of(&locate), Allowed::Always));
    let replay = millpond_protocol::call::Replay::new(&t(), &s(), millpond_protocol::StartAt::Earliest);
    calls.push((of(&replay), ADMIN));
    calls.push((of(&millpond_protocol::call::TestAlerts {}), ADMIN_ALL));
    let purge = millpond_protocol::call::PurgeFinished::new(&t(), &s(), &[millpond_protocol::call::MessageOutcome::Acked]);
    calls.push((of(&purge), ADMIN));
    calls.push((of(&millpond_protocol::call::AdoptSchedule { name: s(), topic: t(), dry_run: false }), ADMIN));
    let finished = ListFinished { topic: t(), subscription: s(), ..any() };
    calls.push((of(&millpond_protocol::call::ListFinishedJobs::new(finished, "a")), BROWSE));
    calls
}

async fn run(context: &Context, caller: &Caller, request: WireRequest) -> Result<(), WireError> {
    let mut registration = context.register().await.unwrap();
    let session = AdminSession::new(context, caller, registration.id);
    let slot = session.admit(&request).await;
    session.submit(1, request, slot, None).await.unwrap();
    let completed = loop {
        if let Output::Response { id, .. } = registration.outputs.recv().await {
            break session.complete(id).unwrap();
        }
    };
    context.unregister(registration.id).await;
    match completed.response {
        WireResponse::Response(result) => result.map(drop),
        WireResponse::Reply(result) => result.map(drop),
    }
}

/// Asserts that exactly the requests and calls for which `expected` holds get past authorization.
async fn try_everything(context: &Context, caller: &Caller, expected: impl Fn(Allowed) -> bool) {
    let mut all = Vec::new();
    // A dry run needs the same rights.
    for is_preview in [true, false] {
        let requests =
            requests().into_iter().map(|(it, allowed)| (WireRequest::of_request(it), allowed));
        let calls = calls().into_iter().map(|(it, allowed)| (WireRequest::of_call(it), allowed));
        for (mut request, allowed) in requests.chain(calls).chain(numbered_calls()) {
            if is_preview {
                request.command.is_preview = true;
                request.encode = Box::new(|result| WireResponse::Reply(result.map(|_| any())));
            }
            all.push((request, allowed));
        }
    }
    for (request, allowed) in all {
        let text = format!("{:?}", request.command);
        let result = run(context, caller, request).await;
        let is_denied = result.as_ref().is_err_and(is_forbidden);
        let scopes = caller.limits().map(|limits| &limits.allow);
        assert_eq!(is_denied, !expected(allowed), "{text} with {scopes:?}: {result:?}");
    }
}

#[tokio::test]
async fn every_request_is_allowed_by_exactly_the_documented_scopes() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    let context = embedded.broker().context();
    let client = embedded.client().await.unwrap();
    for action in ["publish", "consume", "read", "admin"] {
        for (number, topics) in ["t", "t*", "t.*", "u", "*"].into_iter().enumerate() {
            let scope = format!("{action}:{topics}").parse().unwrap();
            let options = millpond_client::TokenOptions::new().allow(scope);
            let created = client.new_token_with(&format!("{action}{number}"), options).await;
            let caller = bearer(context, Some(&created.unwrap().token)).unwrap();
            try_everything(context, &caller, |allowed| allowed.includes(action, topics)).await;
        }
    }
    let full = bearer(context, Some(&client.new_token("full").await.unwrap())).unwrap();
    try_everything(context, &full, |_| true).await;
    try_everything(context, &Caller::anonymous(context), |_| true).await;
    embedded.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_token_and_its_key_pair_work_from_creation_to_revocation_and_share_one_rate() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    let context = embedded.broker().context();
    let client = embedded.client().await.unwrap();
    let options = millpond_client::TokenOptions::new().publish_rate(1);
    let created = client.new_token_with("app", options).await.unwrap();
    let pair = created.sqs.unwrap();
    let find = || crate::service::access::auth::sqs_key(context, &pair.access_key_id);
    let (signed, secret) = find().unwrap();
    assert_eq!((signed.token.as_deref(), secret), (Some("app"), pair.secret_access_key.clone()));

    let caller = bearer(context, Some(&created.token)).unwrap();
    caller.charge_publish(100).unwrap();
    let refusal = signed.charge_publish(1).unwrap_err();
    assert_eq!(refusal.code, ErrorCode::Quota);
    assert!(refusal.retry_after_ms > Some(60_000), "{refusal:?}");

    client.revoke_token("app").await.unwrap();
    assert!(find().is_none() && bearer(context, Some(&created.token)).is_err());
    let ping = run(context, &caller, WireRequest::of_request(Request::Ping)).await;
    let error = caller.revoked().await;
    assert!(!is_forbidden(&error));
    assert_eq!(ping, Err(error));
    embedded.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_action_is_audited_even_if_its_client_leaves_before_the_response() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    let context = embedded.broker().context();
    let caller = Caller::anonymous(context);
    let registration = context.register().await.unwrap();
    let session = AdminSession::new(context, &caller, registration.id);
    let request = WireRequest::of_request(Request::TopicPurge { name: t() });
    let slot = session.admit(&request).await;
    session.submit(1, request, slot, None).await.unwrap();
    drop(session);
    context.audit.flush().await;
    let text = std::fs::read_to_string(context.config.data.join("audit/actions.jsonl")).unwrap();
    let expected =
        r#""token":null,"address":null,"action":"topic.purge","target":"t","outcome":"unknown"}"#;
    assert!(text.trim_end().ends_with(expected), "{text}");
    embedded.shutdown().await.unwrap();
}

fn queue(topic: &str) -> Target {
    let topic = topic.to_owned();
    let subscription = s();
    Target { topic, subscription }
}

async fn create_queue(
    context: &Context,
    caller: &Caller,
    name: &str,
    change: QueueChange,
) -> Result<(), WireError> {
    let at = queue(name);
    let rules = any();
    admin::run(context, caller, CreateQueue { at, change, rules }).await.map(drop)
}

#[tokio::test]
async fn an_sqs_queue_is_no_way_around_the_scopes_of_another_topic() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    let context = embedded.broker().context();
    let client = embedded.client().await.unwrap();
    let operator = Caller::anonymous(context);
    create_queue(context, &operator, "dead", any()).await.unwrap();
    let link = DeadLetterLink { topic: "dead".to_owned(), max_deliveries: 1 };
    let change = QueueChange {
        labels: vec![("unenforced:Policy".to_owned(), Some(s()))],
        dead_letter: Some(Some(link)),
        ..any()
    };
    create_queue(context, &operator, "secret", change).await.unwrap();
    let options = millpond_client::TokenOptions::new().allow("admin:dead".parse().unwrap());
    let token = client.new_token_with("narrow", options).await.unwrap().token;
    let caller = bearer(context, Some(&token)).unwrap();
    for destination in [None, Some("secret".to_owned())] {
        let start = StartMove { at: queue("dead"), destination, rate_per_s: None };
        let moved = admin::run(context, &caller, start).await.map(drop);
        assert!(moved.as_ref().is_err_and(is_forbidden), "{moved:?}");
    }
    for (caller, is_shown) in [(&operator, true), (&caller, false)] {
        let status = admin::run(context, caller, ShowStatus {}).await.unwrap().value;
        assert!(status.ready, "{status:?}");
        assert_eq!(status.remarks.concat().contains("secret"), is_shown, "{status:?}");
    }
    embedded.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_sqs_queue_does_not_take_a_foreign_topic_as_its_default() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    let context = embedded.broker().context();
    let client = embedded.client().await.unwrap();
    let options = millpond_client::TokenOptions::new().allow("admin:t".parse().unwrap());
    let token = client.new_token_with("narrow", options).await.unwrap().token;
    let caller = bearer(context, Some(&token)).unwrap();
    let operator = Caller::anonymous(context);
    create_queue(context, &operator, "dead", any()).await.unwrap();
    client.create_topic("t.s.dead", any()).await.unwrap();
    let created = create_queue(context, &caller, "t", any()).await;
    assert!(created.as_ref().is_err_and(is_forbidden), "{created:?}");

    // This removes the unused default.
    let linking = |link| QueueChange { dead_letter: Some(link), ..any() };
    let link = DeadLetterLink { topic: "dead".to_owned(), max_deliveries: 1 };
    create_queue(context, &operator, "t", linking(Some(link))).await.unwrap();
    client.create_topic("t.s.dead", any()).await.unwrap();
    admin::run(context, &caller, UpdateQueue { at: queue("t"), change: any() }).await.unwrap();
    let unlinked =
        admin::run(context, &caller, UpdateQueue { at: queue("t"), change: linking(None) })
            .await
            .map(drop);
    assert!(unlinked.as_ref().is_err_and(is_forbidden), "{unlinked:?}");
    embedded.shutdown().await.unwrap();
}
