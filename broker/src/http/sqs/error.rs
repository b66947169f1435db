//! The errors of SQS, and their relation to the broker's.
//!
//! Clients match on the codes, and some on the messages. Where SQS has the same error, the message is in its words.

use axum::http::StatusCode;
use millpond_protocol::{ErrorClass, ErrorCode, WireError};

use super::text::excerpt;
use crate::service::access::auth;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqsError {
    pub kind: Kind,
    pub message: String,
}

macro_rules! kinds {
    ($($kind:ident: $status:ident, $type:literal, $code:literal;)*) => {
        #[derive(Copy, Clone, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub fn status(self) -> StatusCode {
                match self { $(Self::$kind => StatusCode::$status,)* }
            }

            /// Returns the name of the error in the JSON protocol.
            pub fn json_type(self) -> &'static str {
                match self { $(Self::$kind => concat!("com.amazonaws.sqs#", $type),)* }
            }

            /// Returns the name of the error in the Query protocol, which SDKs also report for the JSON protocol.
            pub fn code(self) -> &'static str {
                match self { $(Self::$kind => $code,)* }
            }
        }
    };
}

kinds! {
    QueueDoesNotExist: BAD_REQUEST, "QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue";
    QueueNameExists: BAD_REQUEST, "QueueNameExists", "QueueAlreadyExists";
    InvalidParameter: BAD_REQUEST, "InvalidParameterValueException", "InvalidParameterValue";
    MissingParameter: BAD_REQUEST, "MissingRequiredParameterException", "MissingParameter";
    InvalidAttributeName: BAD_REQUEST, "InvalidAttributeName", "InvalidAttributeName";
    InvalidAttributeValue: BAD_REQUEST, "InvalidAttributeValue", "InvalidAttributeValue";
    InvalidMessageContents: BAD_REQUEST, "InvalidMessageContents", "InvalidMessageContents";
    EmptyBatch: BAD_REQUEST, "EmptyBatchRequest", "AWS.SimpleQueueService.EmptyBatchRequest";
    TooManyEntries: BAD_REQUEST, "TooManyEntriesInBatchRequest", "AWS.SimpleQueueService.TooManyEntriesInBatchRequest";
    BatchTooLong: BAD_REQUEST, "BatchRequestTooLong", "AWS.SimpleQueueService.BatchRequestTooLong";
    EntryIdsNotDistinct: BAD_REQUEST, "BatchEntryIdsNotDistinct", "AWS.SimpleQueueService.BatchEntryIdsNotDistinct";
    InvalidEntryId: BAD_REQUEST, "InvalidBatchEntryId", "AWS.SimpleQueueService.InvalidBatchEntryId";
    Unsupported: BAD_REQUEST, "UnsupportedOperation", "AWS.SimpleQueueService.UnsupportedOperation";
    InvalidAction: BAD_REQUEST, "InvalidAction", "InvalidAction";
    MissingAction: BAD_REQUEST, "MissingAction", "MissingAction";
    IncompleteSignature: BAD_REQUEST, "IncompleteSignature", "IncompleteSignature";
    PurgeInProgress: FORBIDDEN, "PurgeQueueInProgress", "AWS.SimpleQueueService.PurgeQueueInProgress";
    OverLimit: FORBIDDEN, "OverLimit", "OverLimit";
    Throttled: FORBIDDEN, "RequestThrottled", "RequestThrottled";
    MissingAuthentication: FORBIDDEN, "MissingAuthenticationToken", "MissingAuthenticationToken";
    InvalidClientTokenId: FORBIDDEN, "InvalidClientTokenId", "InvalidClientTokenId";
    SignatureDoesNotMatch: FORBIDDEN, "SignatureDoesNotMatch", "SignatureDoesNotMatch";
    AccessDenied: FORBIDDEN, "AccessDeniedException", "AccessDenied";
    InvalidReceipt: NOT_FOUND, "ReceiptHandleIsInvalid", "ReceiptHandleIsInvalid";
    ResourceNotFound: NOT_FOUND, "ResourceNotFoundException", "ResourceNotFoundException";
    RequestTimeout: REQUEST_TIMEOUT, "RequestTimeout", "RequestTimeout";
    Internal: INTERNAL_SERVER_ERROR, "InternalError", "InternalError";
    Unavailable: SERVICE_UNAVAILABLE, "ServiceUnavailable", "ServiceUnavailable";
}

impl SqsError {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    pub fn no_queue() -> Self {
        Self::new(Kind::QueueDoesNotExist, "The specified queue does not exist.")
    }

    pub fn missing(parameter: &str) -> Self {
        Self::new(
            Kind::MissingParameter,
            format!("The request must contain the parameter {parameter}."),
        )
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Kind::InvalidParameter, message)
    }

    pub fn invalid_value(parameter: &str, value: &str, reason: &str) -> Self {
        let value = excerpt(value);
        Self::invalid(format!(
            "Value {value} for parameter {parameter} is invalid. Reason: {reason}"
        ))
    }

    /// Returns `replacement` if this error says that a queue does not exist.
    pub fn if_no_queue(self, replacement: impl FnOnce() -> Self) -> Self {
        match self.kind {
            Kind::QueueDoesNotExist => replacement(),
            _ => self,
        }
    }
}

impl From<WireError> for SqsError {
    fn from(error: WireError) -> Self {
        use ErrorCode as Code;
        let kind = match (error.code, error.code.class()) {
            (Code::UnknownTopic | Code::UnknownSubscription | Code::Deleted, _) => {
                return Self::no_queue();
            }
            (Code::Unauthorized, _) if auth::is_forbidden(&error) => Kind::AccessDenied,
            (Code::Unauthorized, _) => Kind::InvalidClientTokenId,
            (Code::LimitReached, _) => Kind::OverLimit,
            (Code::WrongMode, _) | (_, ErrorClass::Version) => Kind::Unsupported,
            // SDKs retry these. As in SQS, a send that is repeated may store its message twice.
            (Code::ReadOnly, _)
            | (_, ErrorClass::Retriable | ErrorClass::Ambiguous | ErrorClass::HandleFatal) => {
                Kind::Unavailable
            }
            (_, ErrorClass::Backpressure) => Kind::Throttled,
            (_, ErrorClass::Corrupt) => Kind::Internal,
            (_, ErrorClass::RequestFatal | ErrorClass::LeaseLost) => Kind::InvalidParameter,
        };
        Self::new(kind, error.message)
    }
}
