//! Decides who sent a request, by verifying its signature with the key pair of a token.
//!
//! A client that needs no token may send any `Authorization` header, unless it names a token's access key. The broker still
//! requires that header, or a presigned URL that verifies: a web page can make a browser fetch any URL on loopback, but
//! cannot add the header.

use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use ring::{digest, hmac};

use super::error::{Kind, SqsError};
use super::signature::{ALGORITHM, Malformed, RequestHead, Signature};
use crate::service::Context;
use crate::service::access::auth::{self, Caller};

/// Marks a request that was admitted because it names a token's access key, and so must not pass as one without a token.
/// As a header, it reaches the leader with a forwarded request.
pub const NAMES_TOKEN: &str = "millpond-names-token";
/// How far the client's clock may be from the broker's.
const SKEW_S_MAX: i64 = 15 * 60;
/// The region in the ARNs of a request that names none.
const REGION_DEFAULT: &str = "us-east-1";

/// Returns the caller of a request, and the region for which it was signed.
pub fn authenticate(
    context: &Context,
    parts: &Parts,
    body: &[u8],
) -> Result<(Caller, String), SqsError> {
    let head = head_of(parts);
    let accepts_any = !context.config.tokens_required()
        && parts.headers.contains_key(AUTHORIZATION)
        && !parts.headers.contains_key(NAMES_TOKEN);
    let signature = match parse(&head) {
        Err(_) if accepts_any => {
            return Ok((Caller::anonymous(context), REGION_DEFAULT.to_owned()));
        }
        parsed => parsed?,
    };
    let caller = match auth::sqs_key(context, &signature.access_key) {
        Some((caller, secret)) => {
            verify(&signature, &head, body, &secret, Timestamp::now())?;
            caller
        }
        None if accepts_any => Caller::anonymous(context),
        None => return Err(unknown_key()),
    };
    Ok((caller, signature.region))
}

/// Returns the error for a request in which the listener has found no known access key.
pub fn unidentified(parts: &Parts) -> SqsError {
    parse(&head_of(parts)).err().unwrap_or_else(unknown_key)
}

/// Returns the service for which a request is signed, unless that is SQS.
pub fn other_service(parts: &Parts) -> Option<String> {
    let service = parse(&head_of(parts)).ok()?.service;
    (service != "sqs").then_some(service)
}

fn head_of(parts: &Parts) -> RequestHead<'_> {
    let headers = parts.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes()));
    RequestHead {
        method: parts.method.as_str(),
        path: parts.uri.path(),
        query: parts.uri.query().unwrap_or_default(),
        headers: headers.collect(),
    }
}

fn parse(head: &RequestHead<'_>) -> Result<Signature, SqsError> {
    let parsed = Signature::parse(head)
        .map_err(|Malformed(text)| SqsError::new(Kind::IncompleteSignature, text))?;
    let text = "The request is not signed. Sign it with Signature Version 4. If the broker requires no token, any key \
        pair will do. If the request is meant for Millpond's own HTTP API, its path must start with /v1.";
    parsed.ok_or_else(|| SqsError::new(Kind::MissingAuthentication, text))
}

fn unknown_key() -> SqsError {
    let text = "The security token included in the request is invalid. The access key belongs to no API token, or its \
        token was revoked or has expired. `millpond token sqs` prints a token's key pair.";
    SqsError::new(Kind::InvalidClientTokenId, text)
}

fn verify(
    signature: &Signature,
    head: &RequestHead<'_>,
    body: &[u8],
    secret: &str,
    now: Timestamp,
) -> Result<(), SqsError> {
    let refuse = |text| SqsError::new(Kind::SignatureDoesNotMatch, text);
    if signature.service != "sqs" {
        return Err(refuse("Credential should be scoped to correct service: 'sqs'."));
    }
    check_time(signature, now)?;
    is_authentic(signature, head, body, secret).then_some(()).ok_or_else(|| {
        refuse(
            "The request signature we calculated does not match the signature you provided. Check the secret key, and \
             that no proxy changes the Host header.",
        )
    })
}

fn check_time(signature: &Signature, now: Timestamp) -> Result<(), SqsError> {
    let text = &signature.timestamp;
    let signed_at =
        DateTime::strptime("%Y%m%dT%H%M%SZ", text).and_then(|time| Offset::UTC.to_timestamp(time));
    let signed_at = signed_at
        .map_err(|_| SqsError::new(Kind::IncompleteSignature, "X-Amz-Date is not a valid time."))?;
    let age_s = now.as_second() - signed_at.as_second();
    let valid_s = signature.expires_s.map_or(SKEW_S_MAX, i64::from);
    let problem = if age_s > valid_s {
        format!("Signature expired: {text} is more than {valid_s} s earlier")
    } else if age_s < -SKEW_S_MAX {
        format!("Signature not yet current: {text} is more than {SKEW_S_MAX} s later")
    } else {
        return Ok(());
    };
    Err(SqsError::new(
        Kind::SignatureDoesNotMatch,
        format!("{problem} than the broker's time, {now:.0}."),
    ))
}

fn is_authentic(signature: &Signature, head: &RequestHead<'_>, body: &[u8], secret: &str) -> bool {
    let sha256 = |bytes: &[u8]| hex::encode(digest::digest(&digest::SHA256, bytes));
    let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
    let scope = [signature.day(), &signature.region, &signature.service, "aws4_request"];
    let request = sha256(&signature.canonical_request(head, &sha256(body)));
    let signed = [ALGORITHM, &signature.timestamp, &scope.join("/"), &request].join("\n");
    // The signing key is the secret, narrowed to each part of the scope in turn.
    let root = key(format!("AWS4{secret}").as_bytes());
    let narrow = |wider, part: &str| key(hmac::sign(&wider, part.as_bytes()).as_ref());
    // `verify` compares in constant time.
    hmac::verify(&scope.into_iter().fold(root, narrow), signed.as_bytes(), &signature.tag).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The case `get-vanilla` of the examples that AWS publishes for Signature Version 4.
    const HEADER: &str = "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
        SignedHeaders=host;x-amz-date, Signature=5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31";
    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";

    fn example() -> (RequestHead<'static>, Signature) {
        let head = RequestHead {
            method: "GET",
            path: "/",
            query: "",
            headers: vec![
                ("authorization", HEADER.as_bytes()),
                ("host", b"example.amazonaws.com"),
                ("x-amz-date", b"20150830T123600Z"),
            ],
        };
        let signature = Signature::parse(&head).unwrap().unwrap();
        (head, signature)
    }

    #[test]
    fn the_published_example_verifies_only_as_it_is() {
        let (mut head, signature) = example();
        assert!(is_authentic(&signature, &head, b"", SECRET));
        assert!(!is_authentic(&signature, &head, b"x", SECRET));
        assert!(!is_authentic(&signature, &head, b"", "other"));
        head.query = "Action=DeleteQueue";
        assert!(!is_authentic(&signature, &head, b"", SECRET));
    }

    #[test]
    fn a_signature_is_valid_for_fifteen_minutes_or_as_long_as_its_url_says() {
        let (_, mut signature) = example();
        let is_valid = |signature: &Signature, time: &str| {
            check_time(signature, format!("2015-08-30T{time}Z").parse().unwrap()).is_ok()
        };
        let times = ["12:20:59", "12:21:00", "12:51:00", "12:51:01"];
        assert_eq!(times.map(|time| is_valid(&signature, time)), [false, true, true, false]);
        signature.expires_s = Some(3_600);
        assert_eq!(["13:36:00", "13:36:01"].map(|time| is_valid(&signature, time)), [true, false]);
    }
}
