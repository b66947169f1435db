//! The `[alerts]` section of the configuration. Its URLs are secrets, so no error quotes one.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

use millpond_parse::text_file;
use serde::{Deserialize, Serialize};
use url::Url;

use super::{ConfigError, check_range, values};

const URL_BYTES_MAX: usize = 4096;
/// Stands for a URL wherever the settings are shown.
const REDACTED: &str = "REDACTED";

/// The settings for posting problems to a webhook, and for the heartbeat.
#[derive(Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AlertsConfig {
    /// The URL to which the broker posts when a problem begins or ends. Default: `None`, which posts nothing.
    pub webhook_url: Option<String>,
    /// A file that holds `webhook_url`.
    pub webhook_url_file: Option<PathBuf>,
    /// The format of the posts. Default: [`AlertFormat::Auto`].
    pub format: AlertFormat,
    /// The name of this broker or cluster in the posts, such as `production`. Default: the machine's host name.
    pub name: Option<String>,
    /// How long a problem must last before it is posted, in milliseconds. The other waits are multiples of it. Range: 100
    /// ms to 10 min. Default: 30 s.
    #[serde(deserialize_with = "values::ms")]
    pub delay_ms: u64,
    /// The codes of the problems that are never posted. At most 100.
    pub ignore: Vec<String>,
    /// Whether posts quote the errors of jobs. Default: false.
    pub include_errors: bool,
    /// The URL that the broker requests regularly while it is ready. Default: `None`.
    pub heartbeat_url: Option<String>,
    /// A file that holds `heartbeat_url`.
    pub heartbeat_url_file: Option<PathBuf>,
    /// The time between heartbeats, in milliseconds. Range: 100 ms to 1 h. Default: 1 min.
    #[serde(deserialize_with = "values::ms")]
    pub heartbeat_interval_ms: u64,
    /// The certificates of the CAs to trust for `https`, beside the system's.
    pub ca: Option<PathBuf>,
}

/// The format of the posts to the webhook.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlertFormat {
    /// That of the service which the URL belongs to, and otherwise JSON.
    #[default]
    Auto,
    /// For an incoming webhook of Slack.
    Slack,
    /// For a webhook of Discord.
    Discord,
    /// For an incoming webhook of Mattermost.
    Mattermost,
    /// For programs.
    Json,
}

impl Default for AlertsConfig {
    fn default() -> Self {
        Self {
            webhook_url: None,
            webhook_url_file: None,
            format: AlertFormat::Auto,
            name: None,
            delay_ms: 30_000,
            ignore: Vec::new(),
            include_errors: false,
            heartbeat_url: None,
            heartbeat_url_file: None,
            heartbeat_interval_ms: 60_000,
            ca: None,
        }
    }
}

impl fmt::Debug for AlertsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = self.clone();
        shown.redact();
        write!(f, "AlertsConfig {}", serde_json::json!(shown))
    }
}

impl AlertsConfig {
    /// Replaces both URLs with `REDACTED`, so that the settings can be shown.
    pub fn redact(&mut self) {
        for url in [&mut self.webhook_url, &mut self.heartbeat_url] {
            *url = url.as_ref().map(|_| REDACTED.to_owned());
        }
    }

    /// Reduces each URL to whether there is one, here or in a file, for the comparison between members.
    pub(crate) fn summarize(&mut self) {
        let summary = |source: UrlSource<'_>| {
            (source.text.is_some() || source.file.is_some()).then(|| "set".to_owned())
        };
        (self.webhook_url, self.heartbeat_url) =
            (summary(self.webhook()), summary(self.heartbeat()));
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.webhook().check()?;
        self.heartbeat().check()?;
        let is_plain = |c: char| c.is_alphanumeric() || " -./".contains(c);
        let is_name = |name: &str| (1..=64).contains(&name.len()) && name.chars().all(is_plain);
        if self.name.as_deref().is_some_and(|name| !is_name(name)) {
            let problem = "must be 1 to 64 bytes of letters, digits, spaces, `-`, `.` and `/`";
            return Err(invalid("alerts.name", problem));
        }
        check_range("alerts.ignore", self.ignore.len(), 0..=100)?;
        let is_code = |code: &String| code.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        if !self.ignore.iter().all(is_code) {
            let problem = "must list codes of problems, such as \"task_new_dead_letters\"";
            return Err(invalid("alerts.ignore", problem));
        }
        check_range("alerts.delay_ms", self.delay_ms, 100..=600_000)?;
        check_range("alerts.heartbeat_interval_ms", self.heartbeat_interval_ms, 100..=3_600_000)
    }

    pub(crate) fn webhook(&self) -> UrlSource<'_> {
        UrlSource {
            key: "alerts.webhook_url",
            text: self.webhook_url.as_deref(),
            file_key: "alerts.webhook_url_file",
            file: self.webhook_url_file.as_deref(),
        }
    }

    pub(crate) fn heartbeat(&self) -> UrlSource<'_> {
        UrlSource {
            key: "alerts.heartbeat_url",
            text: self.heartbeat_url.as_deref(),
            file_key: "alerts.heartbeat_url_file",
            file: self.heartbeat_url_file.as_deref(),
        }
    }
}

/// The two settings that can give one URL.
#[derive(Copy, Clone)]
pub(crate) struct UrlSource<'a> {
    key: &'static str,
    text: Option<&'a str>,
    file_key: &'static str,
    file: Option<&'a Path>,
}

impl UrlSource<'_> {
    /// Returns the URL, if there is one. Reads its file.
    pub fn load(self) -> Result<Option<Url>, ConfigError> {
        self.check()?;
        let Some(path) = self.file else {
            return Ok(self.text.and_then(parse_url));
        };
        let unusable = |problem: &dyn fmt::Display| ConfigError::file(self.file_key, path, problem);
        let file = File::open(path).map_err(|error| unusable(&error))?;
        let text = text_file::read(file, millpond_net::credentials::FILE_BYTES_MAX)
            .map_err(|error| unusable(&error))?;
        let url = parse_url(&text).ok_or_else(|| unusable(&format!("it must hold {}", wanted())));
        url.map(Some)
    }

    fn check(self) -> Result<(), ConfigError> {
        match (self.text, self.file) {
            (Some(_), Some(_)) => {
                let problem = format!("conflicts with `{}`; remove one of them", self.key);
                Err(invalid(self.file_key, &problem))
            }
            (Some(text), None) if parse_url(text).is_none() => {
                Err(invalid(self.key, &format!("must be {}", wanted())))
            }
            // The error of a missing file would quote it.
            (None, Some(path)) if path.to_string_lossy().contains("://") => {
                let problem = format!("must be a path; give a URL in `{}`", self.key);
                Err(invalid(self.file_key, &problem))
            }
            _ => Ok(()),
        }
    }
}

fn parse_url(text: &str) -> Option<Url> {
    let text = text.trim();
    // The parser would join two lines into one URL.
    let is_one_word = text.len() <= URL_BYTES_MAX && !text.contains(char::is_whitespace);
    let url = Url::parse(text).ok()?;
    (is_one_word && matches!(url.scheme(), "http" | "https")).then_some(url)
}

fn wanted() -> String {
    format!("one http or https URL of at most {URL_BYTES_MAX} bytes")
}

fn invalid(key: &'static str, problem: &str) -> ConfigError {
    let problem = problem.to_owned();
    ConfigError::Value { key, problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_debug_nor_the_summary_for_other_members_has_a_url() {
        let text = "webhook_url = 'https://a/hunter2'\nheartbeat_url_file = 'heartbeat'";
        let mut config: AlertsConfig = toml::from_str(text).unwrap();
        let shown = format!("{config:?}");
        assert!(shown.contains(REDACTED) && !shown.contains("hunter2"));
        config.summarize();
        let urls = [config.webhook_url, config.heartbeat_url];
        assert_eq!(urls.map(Option::unwrap), ["set", "set"]);
    }
}
