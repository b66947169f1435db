//! Creates the token with which an operator first administers a broker, or regains it when the last such token is gone.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;

use millpond_protocol::scope::Action;

use super::Store;
use crate::config::{Config, ConfigError};
use crate::host::clock::SystemClock;
use crate::host::small_file::{Readers, replace};
use crate::service::access::token;
use crate::shard::Shard;
use crate::start_error::StartError;

/// The variable in which the operator can give the first token.
pub(crate) const TOKEN_VARIABLE: &str = "MILLPOND_BROKER_ADMIN_TOKEN";
/// The name of the first token, if one is needed and the configuration names none.
pub(crate) const DEFAULT_NAME: &str = "admin";
/// The file in the data directory that gets a generated token which is not printed.
pub(crate) const FILE: &str = "first-token";
/// The file that marks a data directory which was empty, and has served no client since.
const NEW_MARKER: &str = "first-start";
/// The fewest different characters that a chosen token must have, and different steps from one character to the next.
/// A random token has about 32 of each, and fewer than this about once in a billion times.
const VARIETY_MIN: usize = 18;
const HOW_TO_CREATE: &str =
    "create it with `echo mp_$(openssl rand -base64 32 | tr +/ _- | tr -d =)`";

/// Returns whether the data directory is new, and remembers that until [`end_first_start`], because a first start that
/// fails leaves a log behind. Call it before the log is opened.
pub(crate) fn is_first_start(data: &Path, storage: &Store) -> bool {
    let marker = data.join(NEW_MARKER);
    let is_unused = matches!(millpond_wal::is_unused(storage), Ok(true));
    if is_unused {
        // Whatever prevents this also prevents the log, whose error says more.
        let _ = replace(&marker, b"", Readers::Everyone);
    }
    is_unused || marker.exists()
}

/// Durably notes that the directory is no longer new. Call it before any client can revoke a token.
pub(crate) fn end_first_start(data: &Path) -> Result<(), StartError> {
    let removed = match std::fs::remove_file(data.join(NEW_MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(data)?.sync_all()),
    };
    removed.map_err(|e| StartError::io("write", data, e))
}

/// Returns whether the log has a token. Such a log is not new, even if it was copied into a directory that was.
pub(crate) fn has_tokens(shard: &Shard<Store, SystemClock>) -> bool {
    shard.queue().stored_tokens(None).next().is_some()
}

/// Gives a new single broker the token that its operator has chosen. Any other only warns if it lacks that token.
pub(crate) fn adopt_chosen(
    config: &Config,
    shard: &mut Shard<Store, SystemClock>,
    is_new: bool,
) -> Result<(), StartError> {
    let from_file = config.cluster.first_token_file.as_deref().map(load);
    match from_file.or(config.cluster.first_token_hash.map(Ok)) {
        Some(hash) if is_new && !has_tokens(shard) => {
            let name = config.first_token.as_deref().unwrap_or(DEFAULT_NAME);
            adopt(name, hash?, shard)
                .map_err(|e| StartError::io("write a token to", &config.data, e))?;
        }
        Some(Ok(hash)) => warn_if_unknown(hash, shard),
        _ => {}
    }
    Ok(())
}

/// Warns if data that is not new lacks the operator's token. It may have been revoked, so it is not added.
pub(crate) fn warn_if_unknown(hash: [u8; 32], shard: &Shard<Store, SystemClock>) {
    if shard.queue().token_by_hash(&hash).is_none() {
        tracing::warn!(
            "the token in {TOKEN_VARIABLE} or `cluster.first_token_file` is not accepted, because it applies only to an \
             empty data directory; create further tokens with `millpond token new`, or restore with --admin-token-file"
        );
    }
}

/// Creates the first token if configured. Fails if tokens are required and none exists.
pub(crate) fn at_startup(
    config: &Config,
    shard: &mut Shard<Store, SystemClock>,
) -> Result<Option<String>, StartError> {
    match &config.first_token {
        Some(name) => {
            let file = config.cluster.saves_first_token.then(|| config.data.join(FILE));
            let token = create(name, shard, file.as_deref())
                .map_err(|e| StartError::io("write a token to", &config.data, e))?;
            if let (Some(_), Some(file)) = (&token, file) {
                tracing::info!(token_file = %file.display(), "created the first API token; move it to a safe place");
            }
            Ok(token)
        }
        None if has_tokens(shard) => Ok(None),
        None if config.require_tokens == Some(true) => Err(StartError::NoRequiredToken),
        None if config.tokens_required() => Err(StartError::NoToken { listen: config.listen }),
        None => Ok(None),
    }
}

/// Returns the hash of the token in `cluster.first_token_file`.
pub(crate) fn load(path: &Path) -> Result<[u8; 32], ConfigError> {
    load_as("cluster.first_token_file", path)
}

/// Returns the hash of the token in a file. An error names the file's setting as `key`.
pub(crate) fn load_as(key: &'static str, path: &Path) -> Result<[u8; 32], ConfigError> {
    let unusable = |problem: &dyn std::fmt::Display| ConfigError::file(key, path, problem);
    let bytes = millpond_net::credentials::read_file(path).map_err(|error| unusable(&error))?;
    let text = millpond_net::credentials::token::from_file(&bytes).unwrap_or_default();
    token::hash(&text)
        .ok_or_else(|| unusable(&format!("it must hold one API token; {HOW_TO_CREATE}")))
}

/// Returns the hash of the token in [`TOKEN_VARIABLE`]. Refuses one that was evidently not made at random.
pub(crate) fn from_variable(text: &str) -> Result<[u8; 32], ConfigError> {
    let text = millpond_net::credentials::token::trim(text);
    let characters = text.as_bytes();
    let steps = characters.windows(2).map(|it| it[1].wrapping_sub(it[0]));
    let variety = BTreeSet::from_iter(characters).len().min(steps.collect::<BTreeSet<u8>>().len());
    let problem = match token::hash(text) {
        Some(hash) if variety >= VARIETY_MIN => return Ok(hash),
        Some(_) => "is too easy to guess",
        None => "must be mp_ and 32 random bytes in base64url, 46 characters in all",
    };
    Err(ConfigError::Value { key: TOKEN_VARIABLE, problem: format!("{problem}; {HOW_TO_CREATE}") })
}

/// Refuses two first tokens, one of which would be ignored.
pub(crate) fn check_one_source(config: &Config) -> Result<(), ConfigError> {
    if config.cluster.first_token_file.is_none() || config.cluster.first_token_hash.is_none() {
        return Ok(());
    }
    Err(ConfigError::Value {
        key: "cluster.first_token_file",
        problem: format!("cannot be set together with {TOKEN_VARIABLE}; remove one of them"),
    })
}

/// Gives full rights to the operator's token, unless it is known already. Restored data may have a token called `name`,
/// which stays; a number is then added to the name.
pub(crate) fn adopt(
    name: &str,
    hash: [u8; 32],
    shard: &mut Shard<Store, SystemClock>,
) -> io::Result<()> {
    if shard.queue().token_by_hash(&hash).is_some() {
        return Ok(());
    }
    let is_taken = |name: &str| shard.queue().stored_tokens(None).any(|(taken, _)| taken == name);
    let mut free = name.to_owned();
    let mut number = 1;
    while is_taken(&free) {
        number += 1;
        free = format!("{name}-{number}");
    }
    shard.add_token(&free, hash).map_err(io::Error::other)?;
    match shard.queue().token_by_hash(&hash) {
        Some(_) => Ok(()),
        None => Err(io::Error::other(
            "the chosen first token cannot be added: there are too many tokens, or `first_token` is too long",
        )),
    }
}

/// Creates a token with full rights and returns its text, unless a valid token has them already.
///
/// The text is written to `file` first, so that a crash cannot leave a valid token whose text is lost.
pub(crate) fn create(
    name: &str,
    shard: &mut Shard<Store, SystemClock>,
    file: Option<&Path>,
) -> io::Result<Option<String>> {
    let now = shard.now();
    let has_admin = shard.queue().stored_tokens(None).any(|(_, token)| {
        let is_valid = token.limits.expires_at.is_none_or(|at| now < at);
        is_valid && token.limits.allows(Action::Admin, None)
    });
    if has_admin {
        return Ok(None);
    }
    let (text, hash) = token::new_token();
    if let Some(file) = file {
        replace(file, format!("{text}\n").as_bytes(), Readers::Owner)?;
    }
    shard.add_token(name, hash).map_err(io::Error::other)?;
    if shard.queue().token_by_hash(&hash).is_none() {
        tracing::warn!(
            name,
            "the first token was not created: an expired or scoped token has its name, or there are too many tokens"
        );
        return Ok(None);
    }
    Ok(Some(text))
}
