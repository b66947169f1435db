//! The calls of a worker that runs tasks, and of a sender that waits for their results.
//!
//! None of them uses the control stream. Each is the first frame of a stream of its own, except for [`SettleJobs`].

use crate::basics::ids::Offset;
use crate::call::{
    CallFrame, DecodeError, GroupRole, Method, SaveValues, StartGroup, UnknownTags, tagged,
};
use crate::wire::control::{Outcome, SessionResume};
use crate::wire::fields::{for_each_field, postcard_values};

/// The maximum number of jobs that one session holds, and so of the receipts in [`OpenJobs`] and the items of [`SettleJobs`].
pub const SESSION_JOBS_MAX: usize = 2_048;
/// The extra header of a delivery that has the job's ID, as text.
pub const JOB_ID_HEADER: &str = "mp-job-id";
/// The extra header that has the receipt of the job's lease, as text.
pub const JOB_RECEIPT_HEADER: &str = "mp-job-receipt";
/// The extra header that has the job's deliveries so far, in decimal. Unlike the lease's number, it leaves out the free ones,
/// such as those of an outage.
pub const JOB_DELIVERIES_HEADER: &str = "mp-job-deliveries";
/// The extra header that has the milliseconds for which to release the job if its arguments do not fit, in decimal. With 0,
/// it has waited an hour for a deployment. It is absent until the job has been released.
pub const JOB_MISFIT_WAIT_HEADER: &str = "mp-job-misfit-wait-ms";
/// The extra header that is present, and empty, if a failure makes the job a dead letter.
pub const JOB_LAST_ATTEMPT_HEADER: &str = "mp-job-last-attempt";

postcard_values!(Outcome, SessionResume);

/// Decodes the arguments of one of these calls. A decoded item takes many times its size, so a list is measured first.
pub fn worker_arguments<M: Method>(call: &CallFrame) -> Result<M, DecodeError> {
    if call.method != M::NUMBER {
        return Err(DecodeError::UnknownMethod(call.method));
    }
    for_each_field(&call.fields, |tag, value| match (call.method, tag) {
        (OpenJobs::NUMBER, 7)
        | (SettleJobs::NUMBER, 1)
        | (SaveValues::NUMBER, 4)
        | (FinishJob::NUMBER, 4 | 8)
        | (StartGroup::NUMBER, 1 | 2) => match postcard::take_from_bytes::<usize>(value) {
            Ok((..=SESSION_JOBS_MAX, _)) => Ok(()),
            _ => Err(DecodeError::Malformed),
        },
        _ => Ok(()),
    })?;
    M::decode(&call.fields, UnknownTags::Refuse)
}

tagged! {
    /// States a worker's tasks, or shows that it is alive.
    #[non_exhaustive]
    pub struct RegisterWorker {
        /// The body of `POST /v1/workers`.
        1 => json: String,
    }
}

tagged! {
    /// Makes settings and schedules follow an application's code.
    #[non_exhaustive]
    pub struct DeclareSettings {
        /// The body of `POST /v1/declare`.
        1 => json: String,
    }
}

tagged! {
    /// Reads the states and results of messages by their IDs or keys, or waits for their end.
    #[non_exhaustive]
    pub struct LookUpMessages {
        /// The body of `POST /v1/messages/state`.
        1 => json: String,
    }
}

tagged! {
    /// The reply to a call that stands for a route of the HTTP API.
    #[non_exhaustive]
    pub struct JsonReply {
        /// The body of the route's response.
        1 => json: String,
    }
}

tagged! {
    /// Stands for the reply to a call that gets the ordinary response of its stream.
    #[non_exhaustive]
    pub struct NoReply {}
}

tagged! {
    /// Opens a delivery stream that gets only one worker's tasks. The response is `ConsumerOpened`.
    #[non_exhaustive]
    pub struct OpenJobs {
        1 => topic: String,
        2 => subscription: String,
        3 => consumer_name: String,
        /// The `worker` of the registration.
        4 => worker: String,
        /// The body of `POST /v1/workers` with the worker's tasks. It is sent first if the queue does not know the worker.
        5 => registration: String,
        /// The session that this one continues. It does so unless a receipt is not of this subscription.
        6 => resume: Option<SessionResume>,
        /// The receipts of the jobs that the worker holds, and of those whose settlement has no response yet.
        7 => receipts: Vec<String>,
        /// How much of its credit serves only the tasks of which the session has no job.
        8 => reserved_slots: u32,
    }
}

tagged! {
    /// Settles jobs on the settlement stream of a session that [`OpenJobs`] has opened. `Settled` counts each item.
    #[non_exhaustive]
    pub struct SettleJobs {
        1 => items: Vec<JobSettlement>,
    }
}

tagged! {
    /// A settlement, and what its handler reports with it. A report that does not suit the outcome is ignored.
    #[non_exhaustive]
    pub struct JobSettlement {
        1 => offset: Offset,
        2 => delivery: u32,
        /// `None` for an ack.
        3 => outcome: Option<Outcome>,
        /// With an ack, the result as JSON.
        4 => result: Option<String>,
        /// With an ack, why there is no result.
        5 => result_error: Option<String>,
        /// With a nack or a rejection.
        6 => stack: Option<String>,
        /// With `Extend`, as JSON.
        7 => progress: Option<String>,
        /// With a release, the job's task if the worker cannot run the job.
        8 => unrunnable_task: Option<String>,
        9 => unrunnable_reason: Option<String>,
        /// With a release, the job returns at once and its delivery is not counted.
        13 => gives_back: bool,
    }
}

tagged! {
    /// Stands in for the frame `AckAndPublish`, for a job of a session that [`OpenJobs`] has opened.
    #[non_exhaustive]
    pub struct FinishJob {
        1 => topic: String,
        2 => subscription: String,
        3 => receipt: String,
        /// The topics of the messages in the `Outputs` frame that follows.
        4 => topics: Vec<OutputTopic>,
        /// The result as JSON.
        5 => result: Option<String>,
        /// Why there is no result.
        6 => result_error: Option<String>,
        /// The session that holds the job, and then stops renewing it. It may have ended.
        7 => session: Option<SessionResume>,
        /// One for each output that is a follow-up or a part.
        8 => roles: Vec<GroupRole>,
    }
}

tagged! {
    /// A topic, and the number of consecutive outputs that go to it.
    #[non_exhaustive]
    pub struct OutputTopic {
        1 => name: String,
        2 => count: u32,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::Value;

    #[test]
    fn a_list_of_more_jobs_than_a_session_holds_is_refused() {
        let decoded = |count| {
            let items = vec![JobSettlement::default(); count];
            let call = CallFrame {
                id: 0,
                method: SettleJobs::NUMBER,
                fields: SettleJobs { items }.encode().into(),
            };
            worker_arguments::<SettleJobs>(&call).map(|it| it.items.len())
        };
        assert_eq!(decoded(SESSION_JOBS_MAX), Ok(SESSION_JOBS_MAX));
        assert_eq!(decoded(SESSION_JOBS_MAX + 1), Err(DecodeError::Malformed));
    }
}
