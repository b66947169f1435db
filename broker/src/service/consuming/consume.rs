//! Opens consumer sessions, and attaches the registration that carries their settlements.

use millpond_protocol::control::{ConsumerOpened, OpenConsumer, OpenSettlements};
use millpond_protocol::limits::CONSUMER_NAME_BYTES_MAX;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{ErrorCode, StartAt, WireError};

use crate::service::access::auth::{Action, Caller};
use crate::service::access::rights::{self, Need};
use crate::service::admin::command::Target;
use crate::service::admin::subscriptions::resolve_time;
use crate::service::admin::wire::new_subscription;
use crate::service::{Context, Registration, ServiceError};
use crate::shard::admin::properties::HasProperties;
use crate::shard::admin::subscriptions::position;
use crate::shard::io::{Input, Output};

/// Opens or resumes a session, whose deliveries then arrive in the mailbox of `registration`.
///
/// After a success the caller must send `Input::Detach` when it stops serving the session.
pub async fn open_session(
    context: &Context,
    caller: &Caller,
    registration: &mut Registration,
    mut open: OpenConsumer,
) -> Result<ConsumerOpened, ServiceError> {
    let name_bytes = open.consumer_name.len();
    if name_bytes > CONSUMER_NAME_BYTES_MAX {
        let text = format!(
            "the consumer name has {name_bytes} bytes, but the limit is {CONSUMER_NAME_BYTES_MAX}; shorten it"
        );
        return Err(WireError::new(ErrorCode::Malformed, text).into());
    }
    rights::check(context, caller, Need::On(Action::Consume, &open.topic)).await?;
    if let Some(resume) = open.resume {
        // The shard finds a session by its ID, whatever topic the client names.
        rights::check(context, caller, Need::Session(resume.session)).await?;
    }
    if open.create.is_some() && subscription_exists(context, &open).await? {
        // The settings would not be used, so do not refuse them: the start time may be ahead of the broker's clock, or
        // the dead-letter topic outside the token's scopes.
        open.create = None;
    }
    let Some(create) = &mut open.create else {
        return open_checked(context, registration, open).await;
    };
    let at = Target { topic: open.topic.clone(), subscription: open.subscription.clone() };
    let new = new_subscription(at, create.config.clone(), SubscriptionRules::new(), create.start);
    create.config = new.change.on_defaults().config;
    let properties = new.properties();
    let need = properties.need;
    let audit = properties.audit(caller);
    let result = match rights::check(context, caller, need).await {
        Ok(()) => open_checked(context, registration, open).await,
        Err(error) => Err(error),
    };
    match &result {
        Ok(_) => audit.finish(None),
        Err(ServiceError::Refused(error)) => audit.finish(Some(error)),
        Err(_) => {}
    }
    result
}

/// Opens a session for a caller whose rights have been checked.
async fn open_checked(
    context: &Context,
    registration: &mut Registration,
    open: OpenConsumer,
) -> Result<ConsumerOpened, ServiceError> {
    let start = open.create.as_ref().map_or(StartAt::Earliest, |create| create.start);
    let start = position(resolve_time(context, &open.topic, start).await?)?;
    let input =
        Input::OpenConsumer { stream: registration.id, open, token: session_secret(), start };
    context.shard.input(input).await?;
    match registration.open_response().await {
        Output::ConsumerOpened(opened) => Ok(*opened),
        Output::End(error) => Err(error.into()),
        _ => Err(ServiceError::NoResponse),
    }
}

/// Makes `registration` the source of an open session's settlements. The shard checks the session's secret.
pub async fn open_settlements(
    context: &Context,
    caller: &Caller,
    registration: &mut Registration,
    OpenSettlements { session, token }: OpenSettlements,
) -> Result<(), ServiceError> {
    rights::check(context, caller, Need::Session(session)).await?;
    let input = Input::OpenSettlements { stream: registration.id, session, token };
    context.shard.input(input).await?;
    match registration.open_response().await {
        Output::SettlementsOpened => Ok(()),
        Output::End(error) => Err(error.into()),
        _ => Err(ServiceError::NoResponse),
    }
}

async fn subscription_exists(context: &Context, open: &OpenConsumer) -> Result<bool, ServiceError> {
    let topic = open.topic.clone();
    let name = open.subscription.clone();
    let found = context.shard.inspect(move |shard| {
        let topic = shard.queue().topic_id(&topic);
        topic.and_then(|topic| shard.queue().subscription_id(topic, &name))
    });
    Ok(found.await?.is_some())
}

/// Generates the secret with which a client proves that a session is its own.
pub(in crate::service) fn session_secret() -> u64 {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).expect("the kernel provides random numbers");
    u64::from_le_bytes(bytes)
}
