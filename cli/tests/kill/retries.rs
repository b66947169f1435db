//! A consumer nacks every message repeatedly while the broker is killed. The responses to its nacks are checked against
//! the attempt numbers and times of the redeliveries.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use millpond_client::{Client, Delivery, Error, Nack, Subscription};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::common::Broker;
use crate::kill::{lines, rounds};

const MESSAGES: u64 = 200;
const BACKOFF: Duration = Duration::from_millis(300);
/// Deliveries between two kills. Not a multiple of `MESSAGES`, so that the kills hit every phase.
const KILL_EVERY: u64 = 347;
/// The longest wait for a delivery.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The allowed difference between this process's clock and the broker's, which is slewed and has microsecond
/// resolution.
const CLOCK_SLACK: Duration = Duration::from_millis(1);

#[test]
fn retries_across_kills_count_each_failure_once_and_are_never_early() {
    let mut broker = Broker::fresh();
    let input = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(input.path(), lines(0, MESSAGES)).unwrap();
    broker.good("topic create orders");
    broker.good(
        "subscription create orders work --max-attempts 60000 --max-deliveries 60000 \
         --backoff-list 300ms --jitter none",
    );
    broker.good(&format!("send orders --file {}", input.path().display()));
    let runtime = Runtime::new().unwrap();
    let tracker = runtime.block_on(fail_and_kill(&mut broker));
    assert_eq!(tracker.messages.len() as u64, MESSAGES);
    let left = broker.json("subscription show orders work");
    for (name, expected) in [("backlog", 0), ("dead", 0), ("floor", MESSAGES)] {
        assert_eq!(left[name], expected, "{name} in {left}");
    }
}

/// Nacks every delivery until the last kill has passed, then acknowledges every message.
async fn fail_and_kill(broker: &mut Broker) -> Tracker {
    let client = Client::builder().ca_file(broker.data.join("tls/ca.pem"));
    let url = format!("millpond://{}", broker.listen);
    let client = client.connect(&url).await.unwrap();
    let mut subscription = client.subscribe("orders", "work").open().await.unwrap();
    let mut tracker = Tracker::default();
    let mut deliveries = 0;
    let mut nacking = FuturesUnordered::new();
    while tracker.kills < rounds() || deliveries % KILL_EVERY != 0 {
        let delivery = tokio::select! {
            biased;
            Some((nacked, response)) = nacking.next() => {
                tracker.record_response(nacked, response);
                continue;
            }
            delivery = next(&mut subscription) => delivery,
        };
        let arrived_at = Instant::now();
        // If a commit took as long as the backoff, the retry is sent together with the nack's response and may overtake
        // it.
        while tracker.is_awaiting_response(&delivery) {
            let (nacked, response) = nacking.next().await.expect("its nack");
            tracker.record_response(nacked, response);
        }
        let nacked = tracker.delivered(&delivery, arrived_at);
        let receipt = delivery.nack(Nack::new("no"));
        nacking.push(async move { (nacked, receipt.await) });
        deliveries += 1;
        if deliveries % KILL_EVERY == 0 && tracker.kills < rounds() {
            tokio::task::block_in_place(|| {
                broker.kill();
                broker.restart();
            });
            tracker.kills += 1;
            tracker.restarted_at = Some(Instant::now());
        }
    }
    while let Some((nacked, response)) = nacking.next().await {
        tracker.record_response(nacked, response);
    }
    for _ in 0..MESSAGES {
        let delivery = next(&mut subscription).await;
        tracker.delivered(&delivery, Instant::now());
        delivery.ack().await.unwrap();
    }
    subscription.close().await;
    client.close().await.expect("no failure is left unreported");
    tracker
}

async fn next(subscription: &mut Subscription) -> Delivery {
    let next = timeout(TIMEOUT, subscription.next()).await;
    next.expect("a retry is overdue").unwrap().unwrap()
}

/// Tracks each message's last delivery, and checks the next one against it.
#[derive(Default)]
struct Tracker {
    kills: u64,
    restarted_at: Option<Instant>,
    /// The number of kills that the client is known to have reconnected after.
    survived: u64,
    /// The last delivery and the result of its nack, by offset.
    messages: BTreeMap<u64, (NackedDelivery, NackResult)>,
}

/// A delivery that was nacked on arrival.
#[derive(Copy, Clone, Debug)]
struct NackedDelivery {
    offset: u64,
    delivery: u32,
    attempt: u32,
    /// A time no later than the sending of the nack.
    sent_at: Instant,
    /// The value of [`Tracker::survived`] at the time of the delivery.
    survived: u64,
}

/// The broker's response to a nack.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum NackResult {
    Pending,
    Counted,
    /// The lease was lost in a crash, or the nack had been counted before the client resent it and the message was
    /// redelivered in between.
    Refused,
}

impl Tracker {
    /// Returns true if this message's last nack went to the current broker process and is still in flight.
    fn is_awaiting_response(&self, delivery: &Delivery) -> bool {
        let last = self.messages.get(&delivery.offset().0);
        last.is_some_and(|(last, word)| *word == NackResult::Pending && last.survived == self.kills)
    }

    fn delivered(&mut self, delivery: &Delivery, arrived_at: Instant) -> NackedDelivery {
        let mut nacked = NackedDelivery {
            offset: delivery.offset().0,
            delivery: delivery.delivery(),
            attempt: delivery.attempt(),
            sent_at: arrived_at,
            survived: self.survived,
        };
        let mut known = NackResult::Pending;
        match self.messages.get(&nacked.offset).copied() {
            None => assert_eq!(nacked.attempt, 1, "nothing has failed: {nacked:?}"),
            Some((last, response)) if last.delivery == nacked.delivery => {
                // The lease was lost in the crash, and the restarted broker reissued the same lease ID. One nack counts
                // for both deliveries.
                assert_eq!(nacked.attempt, last.attempt, "{nacked:?} after {last:?}");
                assert!(last.survived < self.kills, "{nacked:?} again");
                known = response;
                if response != NackResult::Refused {
                    nacked.sent_at = last.sent_at;
                }
            }
            Some((last, response)) => self.check_successor(&nacked, &last, response),
        }
        self.messages.insert(nacked.offset, (nacked, known));
        nacked
    }

    /// Checks a delivery against the one before it.
    fn check_successor(
        &self,
        nacked: &NackedDelivery,
        last: &NackedDelivery,
        response: NackResult,
    ) {
        let why = || format!("{nacked:?} after {last:?}, whose nack was {response:?}");
        let is_uncertain = response != NackResult::Counted;
        assert!(!is_uncertain || last.survived < self.kills, "{}", why());
        if is_uncertain && nacked.attempt == last.attempt {
            return;
        }
        assert_eq!(nacked.attempt, last.attempt + 1, "{}", why());
        let waited = nacked.sent_at - last.sent_at;
        assert!(waited + CLOCK_SLACK >= BACKOFF, "early: {}", why());
    }

    fn record_response(&mut self, nacked: NackedDelivery, response: Result<(), Error>) {
        if response.is_ok() && self.restarted_at.is_some_and(|at| nacked.sent_at > at) {
            self.survived = self.kills;
        }
        let result = match response {
            Ok(()) => NackResult::Counted,
            Err(Error::LeaseLost { .. }) if nacked.survived < self.kills => NackResult::Refused,
            Err(error) => panic!("the nack of {nacked:?}: {error}"),
        };
        // If the message has been redelivered since, the new delivery is checked separately.
        if let Some((last, known)) = self.messages.get_mut(&nacked.offset)
            && last.delivery == nacked.delivery
            && *known != NackResult::Counted
        {
            *known = result;
            last.sent_at = last.sent_at.min(nacked.sent_at);
        }
    }
}
