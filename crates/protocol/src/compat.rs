//! Hidden aliases for the released names that have since changed.

pub mod step {
    pub use crate::wire::ack_and_publish::{
        AckAndPublish, AckAndPublishResult as StepResult, OutputRun, Outputs, check_outputs,
    };
}

/// Re-exported by `crate::limits`.
pub(crate) mod limit_aliases {
    pub use crate::basics::limits::{
        ACK_OUTPUT_BYTES_MAX as STEP_BYTES_MAX, ACK_OUTPUT_TOPICS_MAX as STEP_TOPICS_MAX,
        ACK_OUTPUTS_MAX as STEP_MESSAGES_MAX,
    };
}
