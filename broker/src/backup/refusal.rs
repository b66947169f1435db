//! Interprets the error responses of an S3 store: whether the request should be repeated, and what the operator can do.

use std::fmt;

use hyper::header::IF_NONE_MATCH;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};

/// The codes that ask for another attempt although their status may be 400, 403 or 409. The first two report a race
/// with another write, and the next three an upload that was damaged on its way. The rest are those that Amazon's SDKs
/// repeat.
const TRANSIENT_CODES: [&str; 14] = [
    "ConditionalRequestConflict",
    "OperationAborted",
    "BadDigest",
    "IncompleteBody",
    "XAmzContentSHA256Mismatch",
    "RequestTimeout",
    "RequestTimeoutException",
    "PriorRequestNotComplete",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "RequestThrottled",
    "RequestLimitExceeded",
    "IDPCommunicationError",
];
/// The most characters of an error code or a region that are shown.
const NAME_CHARS_MAX: usize = 64;

/// An error response.
#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    code: String,
    remedy: Option<String>,
}

impl Refusal {
    /// Interprets a response that is not a success. Returns `None` if it only says that an object is missing or exists.
    pub fn of(
        request: &Parts,
        status: StatusCode,
        headers: &HeaderMap,
        code: &str,
    ) -> Option<Self> {
        let is_about_object = match status.as_u16() {
            404 => code != "NoSuchBucket",
            304 | 409 | 412 => !TRANSIENT_CODES.contains(&code),
            _ => false,
        };
        (!is_about_object).then(|| Self {
            status,
            code: code.to_owned(),
            remedy: remedy(request, status, headers, code),
        })
    }

    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        match self.status.as_u16() {
            // The store lacks a feature.
            501 | 505 => false,
            408 | 429 | 500.. => true,
            _ => TRANSIENT_CODES.contains(&self.code.as_str()),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the store responded with {}", self.status)?;
        if !self.code.is_empty() {
            write!(f, " ({})", self.code)?;
        }
        match &self.remedy {
            Some(remedy) => write!(f, "; {remedy}"),
            None => Ok(()),
        }
    }
}

/// Reduces an error response to its code, such as `AccessDenied`. The rest would end up in logs, and S3 repeats the
/// access key and the session token in it.
pub(super) fn error_code(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    leading_name(text.split_once("<Code>").unwrap_or_default().1)
}

fn remedy(request: &Parts, status: StatusCode, headers: &HeaderMap, code: &str) -> Option<String> {
    let sent =
        |prefix: &str| (request.headers.keys()).any(|name| name.as_str().starts_with(prefix));
    let is_put = request.method == Method::PUT;
    let is_unsupported = matches!(status.as_u16(), 400 | 405 | 501);
    let region = headers.get("x-amz-bucket-region");
    let region = region.and_then(|value| value.to_str().ok());
    let text = match code {
        _ if TRANSIENT_CODES.contains(&code) => return None,
        "NoSuchBucket" => "create the bucket first",
        "InvalidObjectState" => {
            "the object is archived; thaw all objects of the prefix, as with `aws s3api restore-object`, and remove the \
             rule that archives them"
        }
        "RequestTimeTooSkewed" => "correct this machine's clock",
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken" => {
            "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
        }
        _ if status.is_redirection() || code == "AuthorizationHeaderMalformed" => match region {
            Some(region) => return Some(format!("set AWS_REGION={}", leading_name(region))),
            None => {
                "set AWS_REGION and AWS_ENDPOINT_URL to those of the bucket; redirects are not followed"
            }
        },
        // The data was written before this request, so its condition is the only new thing in it.
        _ if is_unsupported && request.headers.contains_key(IF_NONE_MATCH) => {
            "if it has no conditional writes, set AWS_CONDITIONAL_PUT=disabled"
        }
        _ if is_unsupported && request.uri.query() == Some("delete") => {
            "if it cannot delete several objects in one request, set AWS_DISABLE_BULK_DELETE=true"
        }
        _ if is_unsupported && is_put && !sent("x-amz-checksum-") => {
            "if the bucket has Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256"
        }
        _ if is_unsupported && is_put => {
            "check that it supports the values of AWS_CHECKSUM_ALGORITHM and AWS_SERVER_SIDE_ENCRYPTION"
        }
        "AccessDenied" if is_put && !sent("x-amz-server-side-encryption") => {
            "allow writing, and set AWS_SERVER_SIDE_ENCRYPTION if the bucket's policy requires encryption"
        }
        _ => return None,
    };
    Some(text.to_owned())
}

fn leading_name(text: &str) -> String {
    let is_plain = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    text.chars().take_while(is_plain).take(NAME_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_response_keeps_only_its_code() {
        let body = b"<Error><Code>SignatureDoesNotMatch</Code><AWSAccessKeyId>AKIA1</AWSAccessKeyId></Error>";
        assert_eq!(error_code(body), "SignatureDoesNotMatch");
        assert_eq!(error_code(b"<html>x-amz-security-token: t"), "");
    }

    #[test]
    fn both_the_status_and_the_code_decide_whether_a_request_is_repeated() {
        let (request, ()) = hyper::Request::new(()).into_parts();
        for (status, code, expected) in [
            (404, "NoSuchKey", None),
            (412, "PreconditionFailed", None),
            (404, "NoSuchBucket", Some(false)),
            (403, "AccessDenied", Some(false)),
            (501, "NotImplemented", Some(false)),
            (307, "TemporaryRedirect", Some(false)),
            (400, "RequestTimeout", Some(true)),
            (409, "OperationAborted", Some(true)),
            (429, "", Some(true)),
            (503, "SlowDown", Some(true)),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let refusal = Refusal::of(&request, status, &HeaderMap::new(), code);
            let is_transient = refusal.map(|refusal| refusal.is_transient());
            assert_eq!(is_transient, expected, "{status} {code}");
        }
    }
}
