//! Words a post, for a chat service or as JSON.
//!
//! In a chat, the alerts of one kind form a group, with the remedy and the link of the first. Their texts hold names that
//! clients have chosen, so they stand in a code block, where no service reads formatting. [`Format::inert`] disarms
//! what a service reads even there.

use millpond_api::timestamp::rfc3339;
use millpond_parse::duration::format_ms;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use url::Url;

use super::tracker::News;
use crate::config::AlertFormat;
use crate::status::cluster_state::AlertKey;

/// The most alerts that a group spells out. It counts the others.
const LINES_MAX: usize = 10;
/// The most alerts in a post of JSON.
const JSON_ALERTS_MAX: usize = 100;
/// A longer link is replaced by one to the console's first page.
const LINK_BYTES_MAX: usize = 400;
const ESCAPED_IN_LINKS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
/// Discord's flag against previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Slack,
    Discord,
    Mattermost,
    Json,
}

/// The broker that posts.
pub(super) struct Sender {
    pub name: String,
    /// Its address, if it is a cluster member.
    pub member: Option<String>,
    /// The URL of its console, without a slash at the end.
    pub console: Option<String>,
}

/// Returns the body of a post, and leaves in `news` those that it covers. Those are at least one, if there is any.
pub(super) fn of_news(format: Format, sender: &Sender, news: &mut Vec<News>) -> Value {
    if format == Format::Json {
        news.truncate(JSON_ALERTS_MAX);
    }
    let mut groups: Vec<Vec<&News>> = Vec::new();
    for one in news.iter() {
        match groups.iter_mut().find(|group| kind(group[0]) == kind(one)) {
            Some(group) => group.push(one),
            None => groups.push(vec![one]),
        }
    }
    // Shorten all groups first. If one line of each is still too much, the last groups wait for the next post.
    let mut lines_max = LINES_MAX;
    let text = loop {
        let text = chat_text(format, sender, &groups, lines_max);
        if text.encode_utf16().count() <= format.length_max() {
            break text;
        } else if lines_max > 1 {
            lines_max -= 1;
        } else if groups.len() > 1 {
            groups.pop();
        } else {
            break text;
        }
    };
    *news = groups.into_iter().flatten().cloned().collect();
    format.body(sender, &text, news)
}

/// Returns the body of a test.
pub(super) fn of_test(format: Format, sender: &Sender) -> Value {
    let title = format.bold(&format!("{}: this is a test", sender.title()));
    let link = format.link(sender.link(&AlertKey::default()));
    let text = format!("{title}{link}\nProblems will be posted here when they begin and end.");
    format.body(sender, &text, &[])
}

fn kind(news: &News) -> (bool, &str) {
    (news.ended_at.is_some(), &news.alert.key.code)
}

fn chat_text(format: Format, sender: &Sender, groups: &[Vec<&News>], lines_max: usize) -> String {
    let count = |has_ended: bool| -> usize {
        let alike = groups.iter().filter(|group| kind(group[0]).0 == has_ended);
        alike.map(Vec::len).sum()
    };
    let problems = |count: usize| format!("{count} problem{}", if count == 1 { "" } else { "s" });
    let summary = match (count(false), count(true)) {
        (began, 0) => format!("{} began", problems(began)),
        (0, ended) => format!("{} ended", problems(ended)),
        (began, ended) => format!("{} began, and {ended} ended", problems(began)),
    };
    let mut parts = vec![format.bold(&format!("{}: {summary}", sender.title()))];
    let texts = groups.iter();
    parts.extend(texts.map(|group| group_text(format, sender, group, lines_max)));
    parts.join("\n\n")
}

fn group_text(format: Format, sender: &Sender, group: &[&News], lines_max: usize) -> String {
    let alert = &group[0].alert;
    let has_ended = group[0].ended_at.is_some();
    let state = format.bold(match (has_ended, alert.is_critical) {
        (true, _) => "Ended",
        (false, true) => "Critical",
        (false, false) => "Warning",
    });
    let link = format.link(sender.link(&alert.key));
    let mut lines = vec![format!("{state} `{}`{link}", alert.key.code), "```".into()];
    for one in group.iter().take(lines_max) {
        // A backtick could end the block.
        let text = format.inert(&one.alert.text.replace('`', "'"));
        lines.push(match one.ended_at {
            Some(at) => {
                let seconds = at.ms_since(one.began_at).div_ceil(1_000);
                format!("after {}: {text}", format_ms(seconds * 1_000))
            }
            None if one.has_grown => format!("grown tenfold: {text}"),
            None => text,
        });
    }
    if let more @ 1.. = group.len().saturating_sub(lines_max) {
        lines.push(format!("and {more} more"));
    }
    lines.push("```".into());
    if !has_ended && !alert.remedy.is_empty() {
        let is_for_all = group.iter().all(|it| it.alert.remedy == alert.remedy);
        let label = if is_for_all { "Remedy" } else { "Remedy for the first" };
        lines.push(format!("{label}: {}", format.inert(&alert.remedy)));
    }
    lines.join("\n")
}

fn alert_json(sender: &Sender, news: &News) -> Value {
    let alert = &news.alert;
    let key = &news.alert.key;
    let own = sender.member.as_ref().filter(|_| key.is_own);
    json!({
        "state": if news.ended_at.is_some() { "ended" } else { "began" },
        "has_grown": news.has_grown,
        "code": key.code,
        "severity": if alert.is_critical { "critical" } else { "warning" },
        "member": key.member.as_ref().or(own),
        "topic": key.topic,
        "subscription": key.subscription,
        "task": key.task,
        "schedule": key.schedule,
        "problem": alert.text,
        "remedy": alert.remedy,
        "link": sender.link(key),
        "began_at": rfc3339(news.began_at),
        "ended_at": news.ended_at.map(rfc3339),
    })
}

impl Sender {
    fn title(&self) -> String {
        match &self.member {
            Some(member) => format!("Millpond on {} (member {member})", self.name),
            None => format!("Millpond on {}", self.name),
        }
    }

    /// Returns the console's page about an alert.
    fn link(&self, key: &AlertKey) -> Option<String> {
        let path: Vec<&str> = match (&key.topic, &key.subscription, &key.task) {
            (Some(topic), Some(name), Some(task)) => vec!["tasks", topic, name, task],
            (Some(topic), Some(name), None) => vec!["topics", topic, name],
            (Some(topic), None, _) => match &key.schedule {
                // It does not exist, so it has no page.
                Some(_) if key.code == "schedule_refused" => vec!["schedules"],
                Some(schedule) => vec!["schedules", schedule],
                None => vec!["topics", topic],
            },
            (None, ..) if key.member.is_some() => vec!["cluster"],
            (None, ..) => Vec::new(),
        };
        let escaped = |part: &&str| utf8_percent_encode(part, ESCAPED_IN_LINKS).to_string();
        let path = Vec::from_iter(path.iter().map(escaped)).join("/");
        let console = self.console.as_ref()?;
        let links = [format!("{console}/#/{path}"), format!("{console}/#/")];
        links.into_iter().find(|link| link.len() <= LINK_BYTES_MAX)
    }
}

impl Format {
    /// Returns the configured format, or else that of the service whose webhooks have such URLs.
    pub fn choose(configured: AlertFormat, url: &Url) -> Self {
        let host = url.host_str().unwrap_or_default();
        let path = url.path();
        let is_under = |domain: &str| format!(".{host}").ends_with(&format!(".{domain}"));
        let is_discord = is_under("discord.com") || is_under("discordapp.com");
        // Mattermost runs on any host, and its keys have 26 letters and digits.
        let key = path.rsplit_once("/hooks/").map_or("", |(_, key)| key);
        let is_mattermost = key.len() == 26 && key.bytes().all(|b| b.is_ascii_alphanumeric());
        match configured {
            AlertFormat::Slack => Self::Slack,
            AlertFormat::Discord => Self::Discord,
            AlertFormat::Mattermost => Self::Mattermost,
            AlertFormat::Auto if is_under("slack.com") || is_under("slack-gov.com") => Self::Slack,
            AlertFormat::Auto if is_discord => Self::Discord,
            AlertFormat::Auto if is_mattermost => Self::Mattermost,
            AlertFormat::Auto | AlertFormat::Json => Self::Json,
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Mattermost => "mattermost",
            Self::Json => "json",
        }
    }

    /// Returns the most UTF-16 units of a text that the service neither refuses nor splits.
    const fn length_max(self) -> usize {
        match self {
            Self::Discord => 2_000,
            Self::Slack | Self::Mattermost | Self::Json => 4_000,
        }
    }

    fn body(self, sender: &Sender, text: &str, news: &[News]) -> Value {
        match self {
            Self::Slack => json!({
                "text": text,
                "parse": "none",
                "unfurl_links": false,
                "unfurl_media": false,
            }),
            Self::Discord => json!({
                "content": text,
                "allowed_mentions": {"parse": []},
                "flags": SUPPRESS_EMBEDS,
            }),
            Self::Mattermost => json!({"text": text}),
            Self::Json => json!({
                "name": sender.name,
                "sender": sender.member,
                "test": news.is_empty(),
                "text": text,
                "alerts": Vec::from_iter(news.iter().map(|one| alert_json(sender, one))),
            }),
        }
    }

    /// Keeps a text from mentioning anybody.
    fn inert(self, text: &str) -> String {
        let text = text.replace('@', "@\u{200b}");
        match self {
            Self::Slack => {
                let text = text.replace('&', "&amp;");
                text.replace('<', "&lt;").replace('>', "&gt;")
            }
            // The body allows no mentions.
            Self::Discord => text,
            // Mattermost rewrites Slack's `<!channel>` and `<URL|TEXT>` before it looks for code blocks. JSON may reach
            // any service.
            Self::Mattermost | Self::Json => text.replace('<', "\u{ff1c}"),
        }
    }

    fn bold(self, text: &str) -> String {
        let mark = if self == Self::Slack { "*" } else { "**" };
        format!("{mark}{}{mark}", self.inert(text))
    }

    /// Returns a link to the console for the end of a line.
    fn link(self, url: Option<String>) -> String {
        url.map_or_else(String::new, |url| match self {
            Self::Slack => format!(" · <{url}|Open the console>"),
            Self::Discord | Self::Mattermost | Self::Json => {
                format!(" · [Open the console]({url})")
            }
        })
    }
}

#[cfg(test)]
mod tests;
