//! Decides which tokens must be replaced before they expire.
//!
//! A token counts until it is revoked. Neither a newer token with the same scopes nor a lack of recent use shows that no
//! client needs it: that one may be another application's, it may run monthly, and a restart forgets all use.

use millpond_parse::duration::format_ms;
use millpond_protocol::Timestamp;

use crate::runner::tokens::TokenMap;
use crate::status::finding::{Finding, Kind};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;
/// A token with at most this lifetime is meant to expire.
const SHORT_LIFETIME_MS: u64 = 7 * DAY_MS;
/// The warning comes in the last quarter of a token's lifetime, but no earlier than this.
const NOTICE_MS_MAX: u64 = 30 * DAY_MS;
/// An expired token counts as in use for this long, which covers a client that runs daily.
const IN_USE_MS: u64 = DAY_MS + 60 * MINUTE_MS;

/// The outlook for the tokens that clients depend on.
#[derive(Clone, Debug, Default)]
pub(super) struct Expiries {
    pub earliest: Option<Timestamp>,
    pub finding: Option<Finding>,
}

/// The facts about one token that expires.
struct Facts {
    created_at: Timestamp,
    expires_at: Timestamp,
    used_at: Option<Timestamp>,
}

/// Judges all tokens. Call it regularly, because it also dates their use.
pub(super) fn check(tokens: &TokenMap, now: Timestamp) -> Expiries {
    let facts = tokens.values().filter_map(|live| {
        Some(Facts {
            created_at: live.created_at,
            expires_at: live.limits.expires_at?,
            used_at: live.usage.last_at(now),
        })
    });
    judge(facts, now)
}

fn judge(tokens: impl Iterator<Item = Facts>, now: Timestamp) -> Expiries {
    let mut needed = Vec::new();
    let mut due = Vec::new();
    for token in tokens {
        let lifetime_ms = token.expires_at.ms_since(token.created_at);
        let recent_use = token.used_at.filter(|at| now.ms_since(*at) < IN_USE_MS);
        let is_needed = token.expires_at > now || recent_use > Some(token.expires_at);
        if is_needed && lifetime_ms > SHORT_LIFETIME_MS {
            needed.push(token.expires_at);
            let is_due = token.expires_at.ms_since(now) <= NOTICE_MS_MAX.min(lifetime_ms / 4);
            due.extend(is_due.then_some(token.expires_at));
        }
    }
    let first_due = due.iter().min();
    Expiries {
        earliest: needed.into_iter().min(),
        finding: first_due.map(|&first| finding(first, due.len() - 1, now)),
    }
}

/// Names no token, because every token may see findings.
fn finding(first: Timestamp, others: usize, now: Timestamp) -> Finding {
    let minutes = |ms: u64| format_ms(ms.div_ceil(MINUTE_MS).max(1) * MINUTE_MS);
    let mut problem = if first > now {
        format!("a token expires in {}", minutes(first.ms_since(now)))
    } else {
        format!(
            "a token expired {} ago, and clients still present it",
            minutes(now.ms_since(first))
        )
    };
    if others > 0 {
        problem = format!("{problem} (the first of {})", others + 1);
    }
    Kind::TokenExpiring.finding(
        &problem,
        "find it with `millpond token list`, move its clients to a `millpond token new NAME --like OLD`, and revoke it",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The days of a token's creation, expiry and last use.
    type Row = (u64, u64, Option<u64>);

    fn day(number: u64) -> Timestamp {
        Timestamp(0).plus_ms(number * DAY_MS)
    }

    fn on(today: u64, rows: &[Row]) -> Expiries {
        let facts = rows.iter().map(|row| Facts {
            created_at: day(row.0),
            expires_at: day(row.1),
            used_at: row.2.map(day),
        });
        judge(facts, day(today))
    }

    fn problem(today: u64, rows: &[Row]) -> Option<String> {
        on(today, rows).finding.map(|finding| finding.problem)
    }

    #[test]
    fn the_warning_comes_in_the_last_quarter_or_month_and_never_for_a_short_lifetime() {
        for (lifetime, first_day) in [(365, Some(335)), (90, Some(68)), (8, Some(6)), (7, None)] {
            let rows = [(0, lifetime, None)];
            let warned = (0..400).find(|&today| problem(today, &rows).is_some());
            assert_eq!(warned, first_day, "{lifetime}");
        }
        let rows = [(0, 90, None), (0, 95, None)];
        assert_eq!(on(1, &rows).earliest, Some(day(90)));
        let expected = "a token expires in 2d (the first of 2)";
        assert_eq!(problem(88, &rows).unwrap(), expected);
    }

    #[test]
    fn a_newer_token_hides_no_expiry() {
        // Its use is unknown after a restart, and a weekly client leaves long gaps.
        for used in [None, Some(79), Some(82)] {
            let rows = [(0, 90, used), (80, 170, None)];
            assert!(problem(85, &rows).is_some(), "{used:?}");
            assert_eq!(on(85, &rows).earliest, Some(day(90)));
        }
    }

    #[test]
    fn an_expired_token_is_reported_only_while_clients_present_it() {
        assert_eq!(problem(91, &[(0, 90, Some(90))]), None);
        let presented = problem(93, &[(0, 90, Some(93))]).unwrap();
        assert!(presented.starts_with("a token expired 3d ago"));
    }
}
