//! Stores, lists and revokes API tokens. `service::admin::tokens` generates their secrets.

use millpond_protocol::call::{TokenDetails, TokenPage};
use millpond_protocol::{ErrorCode, Timestamp, WireError, name};
use millpond_queue::{Queue, Record};

use super::command::StoreToken;
use super::properties::properties;
use super::{Plan, Planned};

properties! {
    // No API sends this command directly, because that would skip the checks of `NewToken`.
    StoreToken(c) => action("token.create", &[&c.name], Unlimited);
    RevokeToken(c) => action("token.revoke", &[&c.name], Broker(Admin)).previews();
    ListTokens(_) => query("token.list", &[], Broker(Admin)).lists();
    ListTokenNames(_) => query("token.list", &[], Broker(Admin)).lists();
}

/// The number of tokens in a page. If each has the maximum number of scopes, a page takes 700 KB.
const PAGE_TOKENS_MAX: usize = 100;

pub(super) fn list(queue: &Queue, after: Option<&str>, now: Timestamp) -> TokenPage {
    let mut tokens = queue.stored_tokens(after);
    let mut page = TokenPage::default();
    for (name, token) in tokens.by_ref().take(PAGE_TOKENS_MAX) {
        let mut details = TokenDetails::default();
        details.name = name.to_owned();
        details.created_at = token.created_at;
        details.limits = token.limits.clone();
        details.expired = token.limits.expires_at.is_some_and(|at| at <= now);
        page.tokens.push(details);
    }
    page.more = tokens.next().is_some();
    page
}

pub(super) fn store(token: &StoreToken) -> Planned<'_, ()> {
    name::check_topic(&token.name)
        .map_err(|e| WireError::new(ErrorCode::InvalidName, e.to_string()))?;
    let record = Record::add_token(&token.name, token.hash, token.limits.clone());
    Ok(Plan::done(record))
}

pub(super) fn revoke<'a>(queue: &Queue, name: &'a str) -> Planned<'a, ()> {
    if !queue.stored_tokens(None).any(|(stored, _)| stored == name) {
        let text =
            format!("there is no token {name:?}; list the tokens with `millpond token list`");
        return Err(WireError::new(ErrorCode::UnknownToken, text));
    }
    Ok(Plan::done(Record::TokenRevoke { name }))
}
