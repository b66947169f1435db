//! Creates, lists and revokes API tokens.

use millpond_api::json::request::{self as given, Request as _, query};
use millpond_api::json::{self, Caller, Deleted, SecretToken, SqsKeyPair, Time, Token};
use millpond_protocol::call::{ListTokens, NewToken, ShowSqsKey};
use millpond_protocol::{ErrorCode, WireError};

use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, created, ok, page};
use crate::service::admin::command::RevokeToken;
use crate::status::cluster_state::LEVEL_MIN;

/// The last feature level with which requests gained fields or routes.
const API_LEVEL: u32 = 7;
// Otherwise a cluster may report it only once its upgrade is finished.
const _: () = assert!(API_LEVEL <= LEVEL_MIN);

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let query::After { after } = request.query()?;
    let list = request.run(ListTokens { after }).await?;
    let next = list.tokens.last().filter(|_| list.more).map(|last| {
        let name = form_urlencoded::byte_serialize(last.name.as_bytes());
        format!("after={}", name.collect::<String>())
    });
    page(list.tokens.iter().map(Token::from), next)
}

pub(crate) async fn show(mut request: ApiRequest) -> Handled {
    let name = request.url.text("token")?.unwrap_or_default();
    // Tokens are listed in name order, so the wanted one is on a page that follows its own prefix.
    let mut after = name.clone();
    after.pop();
    loop {
        let list = request.run(ListTokens { after: Some(after) }).await?;
        if let Some(token) = list.tokens.iter().find(|token| token.name == name) {
            return ok(&Token::from(token));
        }
        let Some(last) = list.tokens.last().filter(|last| list.more && last.name < name) else {
            let text = "there is no token of this name";
            return Err(WireError::new(ErrorCode::UnknownToken, text).into());
        };
        after = last.name.clone();
    }
}

pub(crate) async fn create(mut request: ApiRequest) -> Handled {
    let name = request.url.text("token")?.unwrap_or_default();
    let given::NewToken { allow, expires_in_ms, publish_rate_per_s } =
        given::NewToken::read_all(request.narrowing_object()?)?;
    let create = NewToken { name: name.clone(), allow, expires_in_ms, publish_rate_per_s };
    let token = request.run(create).await?;
    created(SecretToken::new(&name, &token), true)
}

pub(crate) async fn revoke(mut request: ApiRequest) -> Handled {
    let name = request.url.text("token")?.unwrap_or_default();
    request.run(RevokeToken { name }).await?;
    ok(&Deleted::EXISTED)
}

pub(crate) async fn sqs_key(request: ApiRequest) -> Handled {
    ok(&SqsKeyPair::from(&*request.run(ShowSqsKey {}).await?))
}

/// Describes the caller. A caller without a token has full rights.
pub(crate) async fn whoami(request: ApiRequest) -> Handled {
    let caller = &request.caller;
    let context = &request.context;
    let limits = caller.limits().cloned().unwrap_or_default();
    ok(&Caller {
        token: caller.token.as_deref(),
        allow: json::scopes(&limits),
        expires_at: limits.expires_at.map(Time),
        tokens_required: context.config.tokens_required(),
        cluster: context.cluster.members().is_some(),
        api_level: API_LEVEL,
        manual_clock: context.has_manual_clock,
    })
}
