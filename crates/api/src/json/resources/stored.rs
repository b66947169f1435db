//! The schemas of topics' and subscriptions' settings in responses, which come from the table of settings.

use std::borrow::Cow;
use std::marker::PhantomData;

use millpond_protocol::policy::{SubscriptionConfig, TopicConfig};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::settings::{SubscriptionSettings, TopicSettings, schema};

/// Stands for the schema of `T`, a configuration or a set of rules, in a response.
pub(crate) struct Stored<T>(PhantomData<T>);

macro_rules! stored {
    ($($type:ident => $schema:expr,)*) => {$(
        impl JsonSchema for Stored<$type> {
            fn schema_name() -> Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                $schema.try_into().expect("it is an object")
            }
        }
    )*};
}

stored! {
    TopicConfig => schema::config::<TopicSettings>(),
    TopicRules => schema::rules::<TopicSettings>(),
    SubscriptionConfig => schema::config::<SubscriptionSettings>(),
    SubscriptionRules => schema::rules::<SubscriptionSettings>(),
}
