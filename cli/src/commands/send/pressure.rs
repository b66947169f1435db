//! Tells the user why a send is waiting while the broker applies backpressure.

use std::convert::Infallible;
use std::time::Duration;

use millpond_client::limits::SEND_TIMEOUT;
use millpond_client::{ErrorCode, Producer};
use tokio::sync::watch::Receiver;

use crate::values::duration::format_ms;

/// Calls `warn` once for each reason that the broker gives. Never returns.
pub async fn watch(producer: Receiver<Producer>, topic: &str, warn: impl Fn(String)) -> Infallible {
    let mut reported = Vec::new();
    let mut polls_under_pressure = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(reason) = producer.borrow().pressure().map(|pressure| pressure.reason) else {
            polls_under_pressure = 0;
            continue;
        };
        polls_under_pressure += 1;
        // Any large send meets the other reasons for a moment, as ordinary flow control.
        let is_lasting = matches!(reason, ErrorCode::BacklogLimit | ErrorCode::DiskLow)
            || polls_under_pressure >= LASTING_POLLS;
        if is_lasting && !reported.contains(&reason) {
            reported.push(reason);
            warn(message(reason, topic));
        }
    }
}

fn message(reason: ErrorCode, topic: &str) -> String {
    let cause = match reason {
        ErrorCode::BacklogLimit => {
            format!(
                "topic {topic:?} is full: it has reached its --max-bytes or --max-messages limit"
            )
        }
        ErrorCode::DiskLow => "the broker's disk is nearly full".to_owned(),
        ErrorCode::Memory => "the broker's memory budget is used up".to_owned(),
        ErrorCode::Quota => {
            "this client has reached its token's publish rate or its share of the broker's memory"
                .to_owned()
        }
        ErrorCode::CommitQueue => "the broker's disk cannot keep up".to_owned(),
        _ => "the broker is busy".to_owned(),
    };
    let timeout = format_ms(SEND_TIMEOUT.as_millis() as u64);
    format!("{cause}; waiting up to {timeout} for it to accept each message")
}

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of consecutive polls after which a transient reason is reported.
const LASTING_POLLS: u64 = 10;
