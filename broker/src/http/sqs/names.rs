//! Reads the name of a queue from its URL or its ARN, and encodes the opaque tokens of this API.
//!
//! There is one set of queues, so the host, the region and the account are ignored. Any topic name is accepted,
//! including those that CreateQueue refuses.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use millpond_protocol::name::check_topic;

/// Returns the last segment of a URL or a path, if it can name a queue.
pub fn queue_of_url(url: &str) -> Option<&str> {
    let name = url.trim_end_matches('/').rsplit('/').next()?;
    check_topic(name).is_ok().then_some(name)
}

/// Returns the name in `arn:PARTITION:sqs:REGION:ACCOUNT:NAME`.
pub fn queue_of_arn(arn: &str) -> Option<&str> {
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, "sqs", _, _, name] => check_topic(name).is_ok().then_some(name),
        _ => None,
    }
}

/// Encodes a page token or a task handle.
pub fn to_token(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(text)
}

pub fn from_token(token: &str) -> Option<String> {
    String::from_utf8(URL_SAFE_NO_PAD.decode(token).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_segment_names_the_queue() {
        for url in ["https://sqs.example/1/orders.eu", "/1/orders.eu/", "orders.eu"] {
            assert_eq!(queue_of_url(url), Some("orders.eu"));
        }
        assert_eq!(queue_of_url("http://host:7480/"), None);
        assert_eq!(queue_of_arn("arn:aws-cn:sqs:r:1:orders"), Some("orders"));
        assert_eq!(queue_of_arn("arn:aws:sns:r:1:orders"), None);
        assert_eq!(queue_of_arn("arn:aws:sqs:r:1:orders:x"), None);
    }
}
