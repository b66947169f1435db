//! The call that checks a request or another call without carrying it out.

use bytes::Bytes;

use crate::call::{Method, tagged};
use crate::wire::control::Request;

tagged! {
    /// Checks a request or a call as the broker would, including the caller's rights, and changes nothing. The reply
    /// counts the messages that a purge, a deletion, a seek or an update would affect, and is otherwise empty.
    ///
    /// It takes the requests for which [`has_impact`](crate::call::has_impact) holds, also inside `Configure`, and
    /// `TokenRevoke`, `RedriveCancel`, `CancelJob`, `ResendDeadLetter`, `DeleteSchedule`, `Replay`, `RemoveMember` and
    /// `UpgradeCluster`. Others are refused with `ErrorCode::Malformed`.
    #[non_exhaustive]
    pub struct DryRun {
        /// The request to check. Without one, the other two fields hold a call.
        1 => request: Option<Request>,
        2 => method: u32,
        3 => fields: Bytes,
    }
}

impl DryRun {
    /// Returns the dry run of a request.
    #[must_use]
    pub fn of_request(request: Request) -> Self {
        Self { request: Some(request), ..Self::default() }
    }

    /// Returns the dry run of a call.
    pub fn of_call<M: Method>(call: &M) -> Self {
        Self { request: None, method: M::NUMBER, fields: call.encode().into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::{CancelBulkAction, Value};

    #[test]
    fn a_dry_run_has_stable_bytes() {
        let of_call = DryRun::of_call(&CancelBulkAction { job: 7 }).encode();
        assert_eq!(of_call, [2, 2, 1, 24, 3, 5, 4, 1, 1, 1, 7]);
        let of_request = DryRun::of_request(Request::Ping).encode();
        assert_eq!(of_request, [1, 1, 3, 1, 1, 0]);
    }
}
