//! The options with which several messages lead to one run. A JSON object's own fields override the command line's.

use clap::Args;
use millpond_api::json::request::CoalesceOptions;
use millpond_client::Message;

use crate::failure::InputError;
use crate::values::duration;

#[derive(Clone, Debug, Default, Args)]
pub struct CoalesceArgs {
    /// Merge the waiting messages that have this key, and run them one at a time. At most 200 bytes.
    #[arg(long, value_name = "KEY", conflicts_with = "unique")]
    pub coalesce_key: Option<String>,
    /// Instead, replace the message with the same coalesce key that is not due yet, and deliver after this quiet time.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms, conflicts_with_all = ["delay", "at"])]
    pub debounce: Option<u64>,
    /// The longest wait after the first of the messages that replace each other [default: ten times --debounce].
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms, requires = "debounce")]
    pub debounce_max: Option<u64>,
}

impl CoalesceArgs {
    /// Adds these options to a message, and those of `defaults` that are missing here.
    pub fn apply(&self, defaults: &Self, message: Message) -> Result<Message, InputError> {
        let key = self.coalesce_key.as_ref().or(defaults.coalesce_key.as_ref());
        let options = CoalesceOptions {
            coalesce_key: key.cloned(),
            debounce_ms: self.debounce.or(defaults.debounce),
            debounce_max_ms: self.debounce_max.or(defaults.debounce_max),
        };
        let applied = options.apply(message);
        applied.map_err(|(name, problem)| InputError::Option { name, problem })
    }
}
