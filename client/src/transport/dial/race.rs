//! Tries a host's addresses concurrently, with staggered starts ("Happy Eyeballs", RFC 8305).

use std::net::SocketAddr;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use crate::error::Error;
use crate::limits::{DIAL_AFTER_REFUSAL, DIAL_STAGGER};

/// Returns the first connection that succeeds, and drops the other attempts. The next address is dialled after
/// `DIAL_STAGGER`, or at once when an attempt fails.
///
/// # Errors
/// The most informative failure, or `None` if every address stayed silent until `deadline`. An error from `dial` itself,
/// such as for an IPv6 address on a machine without IPv6, is returned only if no address could be dialled.
pub async fn race<T, F>(
    addresses: &[SocketAddr],
    mut deadline: Instant,
    mut dial: impl FnMut(SocketAddr) -> Result<F, Error>,
) -> Result<T, Option<Error>>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut next_at = Instant::now();
    // With a short deadline, every address still gets its turn in the first half.
    let share = deadline.saturating_duration_since(next_at) / (2 * addresses.len().max(1) as u32);
    let stagger = DIAL_STAGGER.min(share);
    let mut waiting = addresses.iter().copied().peekable();
    let mut attempts = FuturesUnordered::new();
    let mut undialled = None;
    let mut refusal = None;
    loop {
        if waiting.peek().is_none() {
            if attempts.is_empty() {
                return Err(refusal.or(undialled));
            }
            if refusal.is_some() {
                deadline = deadline.min(Instant::now() + DIAL_AFTER_REFUSAL);
            }
        }
        tokio::select! {
            biased;
            Some(result) = attempts.next() => match result {
                Ok(connection) => return Ok(connection),
                Err(error) => {
                    // A rejected token or certificate says more than a network error from another address.
                    if refusal.is_none() || !matches!(error, Error::Connect(_)) {
                        refusal = Some(error);
                    }
                    next_at = Instant::now();
                }
            },
            () = sleep_until(next_at), if waiting.peek().is_some() => {
                match waiting.next().map(&mut dial) {
                    Some(Ok(attempt)) => {
                        attempts.push(attempt);
                        next_at = Instant::now() + stagger;
                    }
                    Some(Err(error)) => undialled = Some(error),
                    None => {}
                }
            }
            () = sleep_until(deadline) => return Err(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn hosts(count: u16) -> Vec<SocketAddr> {
        let host = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        (1..=count).map(host).collect()
    }

    fn in_an_hour() -> Instant {
        Instant::now() + Duration::from_secs(3_600)
    }

    #[tokio::test]
    async fn silent_addresses_delay_the_next_only_briefly() {
        let only_the_last = |at: SocketAddr| {
            Ok(async move {
                if at.port() < 3 {
                    pending::<()>().await;
                }
                Ok(at.port())
            })
        };
        let hosts = hosts(3);
        let raced = timeout(TIMEOUT, race(&hosts, in_an_hour(), only_the_last));
        assert_eq!(raced.await, Ok(Ok(3)));
    }

    #[tokio::test]
    async fn a_slow_address_keeps_its_chance_while_others_are_tried() {
        let slow_first = |at: SocketAddr| {
            Ok(async move {
                match at.port() {
                    1 => sleep(2 * DIAL_STAGGER).await,
                    _ => pending().await,
                }
                Ok(at.port())
            })
        };
        assert_eq!(race(&hosts(3), in_an_hour(), slow_first).await, Ok(1));
    }

    #[tokio::test]
    async fn a_refusal_is_reported_without_waiting_for_a_silent_address() {
        let first_refuses = |at: SocketAddr| {
            Ok(async move {
                if at.port() > 1 {
                    pending::<()>().await;
                }
                Err::<(), _>(Error::Fenced)
            })
        };
        let hosts = hosts(2);
        let raced = timeout(TIMEOUT, race(&hosts, in_an_hour(), first_refuses));
        assert_eq!(raced.await, Ok(Err(Some(Error::Fenced))));
        let soon = Instant::now() + Duration::from_millis(20);
        assert_eq!(race(&hosts[1..], soon, first_refuses).await, Err(None));
    }

    #[tokio::test]
    async fn an_address_that_cannot_be_dialled_says_nothing_about_the_others() {
        let hosts = hosts(2);
        let refuses = |at: SocketAddr| match at.port() {
            1 => Ok(ready(Err::<(), _>(Error::Fenced))),
            _ => Err(Error::Closed),
        };
        let is_silent = |at| refuses(at).map(|_| pending::<Result<(), Error>>());
        let raced = race(&hosts, in_an_hour(), refuses).await;
        assert_eq!(raced, Err(Some(Error::Fenced)));
        let soon = Instant::now() + Duration::from_millis(20);
        assert_eq!(race(&hosts, soon, is_silent).await, Err(None));
        let none = race(&hosts[1..], in_an_hour(), refuses).await;
        assert_eq!(none, Err(Some(Error::Closed)));
    }
}
