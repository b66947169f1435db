//! Reads a topic file, and reports all of its problems with their lines.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use millpond_api::settings::kind::with_text;
use millpond_api::settings::{
    Change, Settings, Spelling, SubscriptionSettings, TopicSettings, resolve,
};
use millpond_client::{ScheduleSettings, StartAt, SubscriptionMode};
use millpond_parse::doubt::duration_doubt;
use millpond_parse::text_file::{self, TextError};
use millpond_parse::toml_shape::{self, Part};
use millpond_protocol::cron;
use millpond_protocol::name::{NameError, check_subscription, check_topic};
use serde_json::Value;
use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use super::{normalized, schedules};
use crate::failure::{Failure, Problem, Problems};
use crate::values::timestamp;

/// The maximum size of a file. It has room for the broker's 100,000 topics and 100,000 subscriptions.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of table headers. It has room for those, and for 10,000 schedules.
const HEADERS_MAX: usize = 250_000;

/// A valid topic file.
#[derive(Debug)]
pub struct TopicFile {
    /// The file's name in messages.
    pub name: String,
    pub topics: BTreeMap<String, DeclaredTopic>,
    /// The values that may not mean what they appear to say, each with its line.
    pub warnings: Vec<(usize, String)>,
}

#[derive(Debug)]
pub struct DeclaredTopic {
    pub line: usize,
    pub settings: TopicSettings,
    /// The file gives `history`. Otherwise a topic keeps the one that it has, which a library may have set.
    pub gives_history: bool,
    pub subscriptions: BTreeMap<String, DeclaredSubscription>,
    pub schedules: BTreeMap<String, DeclaredSchedule>,
}

#[derive(Debug)]
pub struct DeclaredSchedule {
    pub line: usize,
    pub settings: ScheduleSettings,
}

#[derive(Debug)]
pub struct DeclaredSubscription {
    pub line: usize,
    pub settings: SubscriptionSettings,
    /// Where the subscription starts if it has to be created.
    pub from: StartAt,
    key_lines: BTreeMap<String, usize>,
}

impl DeclaredSubscription {
    /// Returns the line of a key, or that of the subscription if the key is omitted.
    pub fn line_of(&self, key: &str) -> usize {
        self.key_lines.get(key).copied().unwrap_or(self.line)
    }
}

impl TopicFile {
    /// Reads the file at `path`, or standard input for `-`. Blocks.
    pub fn load(path: &Path) -> Result<Self, Failure> {
        let unreadable = |error| Failure::Read { path: path.to_owned(), error };
        let (name, input): (_, Box<dyn Read>) = if path == Path::new("-") {
            ("<stdin>".to_owned(), Box::new(io::stdin()))
        } else {
            (path.display().to_string(), Box::new(File::open(path).map_err(unreadable)?))
        };
        match text_file::read(input, FILE_BYTES_MAX) {
            Ok(text) => Ok(Self::parse(name, &text)?),
            Err(TextError::Io(error)) => Err(unreadable(error)),
            Err(invalid) => Err(unreadable(io::Error::other(invalid))),
        }
    }

    pub fn parse(name: String, text: &str) -> Result<Self, Problems> {
        let parts = toml_shape::parts(text, HEADERS_MAX)
            .map_err(|error| Problems::one(&name, Problem::at(error.line(), &error.to_string())))?;
        // A parsed file takes up to a hundred times its size. Each part of a valid file is valid, so a large file of
        // another kind is refused for the memory of one part.
        if parts.len() > 1 {
            for part in &parts {
                Self::parse_part(name.clone(), part)?;
            }
        }
        Self::parse_part(name, &Part { first_line: 1, text })
    }

    fn parse_part(name: String, &Part { first_line, text }: &Part<'_>) -> Result<Self, Problems> {
        let mut reader = Reader {
            first_line,
            line_ends: text.match_indices('\n').map(|(at, _)| at).collect(),
            problems: Vec::new(),
            warnings: Vec::new(),
            schedule_lines: BTreeMap::new(),
        };
        let topics = match DeTable::parse(text) {
            Ok(root) => reader.root(root.get_ref()),
            Err(error) => {
                let line = reader.line(error.span().map_or(0, |span| span.start));
                let source = text.lines().nth(line - first_line).unwrap_or_default();
                reader.report(line, syntax_error(error.message(), source));
                BTreeMap::new()
            }
        };
        Problems::refuse(&name, reader.problems)?;
        reader.warnings.sort();
        Ok(Self { name, topics, warnings: reader.warnings })
    }
}

/// A key of a table with its line, and its value.
type Entry<'a, 'i> = (usize, &'a DeValue<'i>);

struct Reader {
    /// The line of the file on which the text starts.
    first_line: usize,
    /// The position of each line feed.
    line_ends: Vec<usize>,
    problems: Vec<Problem>,
    warnings: Vec<(usize, String)>,
    /// The line of each schedule read so far. Their names are unique among all topics.
    schedule_lines: BTreeMap<String, usize>,
}

impl Reader {
    fn root(&mut self, root: &DeTable<'_>) -> BTreeMap<String, DeclaredTopic> {
        let mut entries = self.entries(root);
        let topics = self.children(entries.remove("topics"), "topics", check_topic);
        for (key, (line, _)) in entries {
            self.report(
                line,
                format!(
                    "unknown key `{key}`; start each topic with a header such as [topics.orders]"
                ),
            );
        }
        let topic = |(name, line, table): (String, _, _)| {
            let topic = self.topic(&name, line, table);
            (name, topic)
        };
        topics.into_iter().map(topic).collect()
    }

    fn topic(&mut self, topic: &str, line: usize, table: &DeTable<'_>) -> DeclaredTopic {
        let mut entries = self.entries(table);
        let children =
            self.children(entries.remove("subscriptions"), "subscriptions", check_subscription);
        let subscription = |(name, line, table): (String, _, _)| {
            let subscription = self.subscription(topic, &name, line, table);
            (name, subscription)
        };
        let subscriptions = children.into_iter().map(subscription).collect();
        let children = self.children(entries.remove("schedules"), "schedules", check_topic);
        let schedule = |(name, line, table): (String, _, _)| {
            let schedule = self.schedule(&name, line, table);
            (name, schedule)
        };
        let schedules = children.into_iter().map(schedule).collect();
        let hint = |key: &str, value: &DeValue<'_>| match value {
            _ if SubscriptionSettings::setting(key).is_some() => Some(format!(
                "it belongs in a subscription, such as [topics.{}.subscriptions.NAME]",
                super::write::quoted(topic)
            )),
            DeValue::Table(_) if !key.starts_with("subscr") && !key.starts_with("sched") => {
                Some(format!("if it is part of the topic's name, write [topics.\"{topic}.{key}\"]"))
            }
            _ => None,
        };
        let gives_history = entries.contains_key("history");
        let settings = self.settings::<TopicSettings>(&mut entries, |_| Ok(()));
        let known = keys::<TopicSettings>().chain(["subscriptions", "schedules"]);
        self.report_unknown(entries, known, hint);
        DeclaredTopic { line, settings, gives_history, subscriptions, schedules }
    }

    fn schedule(&mut self, name: &str, line: usize, table: &DeTable<'_>) -> DeclaredSchedule {
        let mut entries = self.entries(table);
        if !entries.contains_key("cron") && !entries.contains_key("every") {
            self.report(line, format!("schedule {name} needs `cron` or `every`"));
        }
        if let Some(other) = self.schedule_lines.insert(name.to_owned(), line) {
            let text = format!("schedule {name} is also on line {other}; give each its own name");
            self.report(line, text);
        }
        let hint = |key: &str, value: &DeValue<'_>| {
            value
                .is_table()
                .then(|| format!("if it is part of the name, write \"{name}.{key}\" in quotes"))
        };
        if let Some((line, DeValue::String(every))) = entries.get("every") {
            self.warnings.extend(duration_doubt(every).map(|text| (*line, text)));
        }
        let mut settings = ScheduleSettings::new();
        for key in schedules::KEYS {
            self.take(&mut entries, key.name, |value| {
                let mut next = settings.clone();
                (key.set)(&mut next, value)?;
                schedules::check(&next)?;
                settings = next;
                Ok(())
            });
        }
        self.report_unknown(entries, schedules::KEYS.iter().map(|key| key.name), hint);
        let settings = schedules::normalized(settings);
        let doubts = cron::warnings(settings.cron.as_deref(), settings.time_zone.as_deref());
        self.warnings.extend(doubts.into_iter().map(|text| (line, text)));
        DeclaredSchedule { line, settings }
    }

    fn subscription(
        &mut self,
        topic: &str,
        name: &str,
        line: usize,
        table: &DeTable<'_>,
    ) -> DeclaredSubscription {
        let mut entries = self.entries(table);
        let key_lines: BTreeMap<_, _> =
            entries.iter().map(|(key, entry)| (key.clone(), entry.0)).collect();
        let mut from = StartAt::default();
        self.take(&mut entries, "from", |value| {
            from = with_text(value, timestamp::parse_start)?;
            Ok(())
        });
        let hint = |key: &str, _: &DeValue<'_>| {
            TopicSettings::setting(key)
                .map(|_| "it belongs in the topic, above its subscriptions".to_owned())
        };
        let settings = self.settings(&mut entries, check_rules);
        self.report_unknown(entries, keys::<SubscriptionSettings>().chain(["from"]), hint);
        DeclaredSubscription { line, settings: normalized(settings, topic, name), from, key_lines }
    }

    /// Takes the settings out of a table's entries. `check` may refuse more than the resolver does.
    fn settings<S: Settings>(
        &mut self,
        entries: &mut BTreeMap<String, Entry<'_, '_>>,
        check: fn(&S) -> Result<(), String>,
    ) -> S {
        let mut change = Change::<S>::default();
        let mut settings = S::default();
        for setting in S::TABLE {
            let mut warnings = Vec::new();
            // Resolving after each key, and leaving a bad one out, blames the right line.
            let line = self.take(entries, setting.name, |value| {
                let mut next = change.clone();
                next.give(setting, value)?;
                let resolved =
                    resolve(None, &next).map_err(|error| error.message(Spelling::Keys))?;
                check(&resolved.settings)?;
                let earlier = change.warnings(Spelling::Keys);
                warnings = next.warnings(Spelling::Keys);
                warnings.retain(|text| !earlier.contains(text));
                change = next;
                settings = resolved.settings;
                Ok(())
            });
            self.warnings.extend(warnings.into_iter().filter_map(|text| Some((line?, text))));
        }
        settings
    }

    /// Removes the entry of a key and reads its value. Reports an error, and returns the line if the key is there.
    fn take(
        &mut self,
        entries: &mut BTreeMap<String, Entry<'_, '_>>,
        key: &str,
        read: impl FnOnce(&Value) -> Result<(), String>,
    ) -> Option<usize> {
        let (line, value) = entries.remove(key)?;
        if let Err(error) = plain(value).and_then(|value| read(&value)) {
            self.report(line, format!("`{key}`: {error}"));
        }
        Some(line)
    }

    /// Reports the entries that are left. `hint` may explain one better than the list of `known` keys does.
    fn report_unknown(
        &mut self,
        entries: BTreeMap<String, Entry<'_, '_>>,
        known: impl Iterator<Item = &'static str> + Clone,
        hint: impl Fn(&str, &DeValue<'_>) -> Option<String>,
    ) {
        for (key, (line, value)) in entries {
            let list = || format!("use one of {}", known.clone().collect::<Vec<_>>().join(", "));
            let hint = hint(&key, value).unwrap_or_else(list);
            self.report(line, format!("unknown key `{key}`; {hint}"));
        }
    }

    /// Returns the entries of a table. Hyphens in a key count as underscores, so that flags can be copied.
    fn entries<'a, 'i>(&mut self, table: &'a DeTable<'i>) -> BTreeMap<String, Entry<'a, 'i>> {
        let mut entries = BTreeMap::new();
        for (key, value) in table {
            let line = self.line_of(key);
            let is_table = value.get_ref().is_table();
            let name =
                if is_table { key.get_ref().to_string() } else { key.get_ref().replace('-', "_") };
            if let Some((first, _)) = entries.insert(name.clone(), (line, value.get_ref())) {
                self.report(
                    line.max(first),
                    format!("`{name}` is also set on line {}", line.min(first)),
                );
            }
        }
        entries
    }

    /// Returns the name, line and table of each topic or subscription in `parent`, whose key is `key`.
    fn children<'a, 'i>(
        &mut self,
        parent: Option<Entry<'a, 'i>>,
        key: &str,
        check_name: fn(&str) -> Result<(), NameError>,
    ) -> Vec<(String, usize, &'a DeTable<'i>)> {
        let header = match key {
            "topics" => "[topics.NAME]",
            "schedules" => "[topics.TOPIC.schedules.NAME]",
            _ => "[topics.TOPIC.subscriptions.NAME]",
        };
        let mut children = Vec::new();
        match parent {
            Some((_, DeValue::Table(table))) => {
                for (name, value) in table {
                    let line = self.line_of(name);
                    let name = name.get_ref().to_string();
                    match (check_name(&name), value.get_ref()) {
                        (Ok(()), DeValue::Table(table)) => children.push((name, line, table)),
                        (Ok(()), _) => self.report(
                            line,
                            format!("`{name}` must be a table that starts with {header}"),
                        ),
                        (Err(error), _) => {
                            self.report(line, format!("invalid name {name:?}: {error}"))
                        }
                    }
                }
            }
            Some((line, _)) => self.report(
                line,
                format!("`{key}` must hold one table per name, which starts with {header}"),
            ),
            None => {}
        }
        children
    }

    fn report(&mut self, line: usize, message: String) {
        self.problems.push(Problem::at(line, &message));
    }

    fn line_of(&self, key: &Spanned<DeString<'_>>) -> usize {
        self.line(key.span().start)
    }

    fn line(&self, position: usize) -> usize {
        self.first_line + self.line_ends.partition_point(|end| *end < position)
    }
}

fn keys<S: Settings>() -> impl Iterator<Item = &'static str> + Clone {
    S::TABLE.iter().map(|setting| setting.name)
}

/// Refuses the combinations that the broker's queue refuses, so that a file fails before anything is changed.
fn check_rules(
    SubscriptionSettings { config, rules }: &SubscriptionSettings,
) -> Result<(), String> {
    let needs_queue = config.dead_letter.is_some() || millpond_queue::needs_queue_mode(rules);
    let conflict = if needs_queue && config.mode == SubscriptionMode::Stream {
        Some("a stream subscription cannot have this setting; remove it, or use a queue")
    } else {
        millpond_queue::rule_conflict(None, rules)
    };
    conflict.map_or(Ok(()), |text| Err(text.to_owned()))
}

/// Converts a value that is not a table. A number becomes its decimal text's value, and a time its text.
fn plain(value: &DeValue<'_>) -> Result<Value, String> {
    Ok(match value {
        DeValue::String(text) => text.as_ref().into(),
        DeValue::Boolean(flag) => (*flag).into(),
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
            .map_err(|_| "the number is too large for TOML; put it in quotes")?
            .into(),
        DeValue::Float(number) => number.as_str().into(),
        DeValue::Datetime(time) => time.to_string().into(),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| plain(item.get_ref()));
            items.collect::<Result<Value, _>>()?
        }
        DeValue::Table(_) => return Err("expected a value, not a table".to_owned()),
    })
}

fn syntax_error(message: &str, source: &str) -> String {
    let hint = if source.contains('\u{a0}') {
        "; replace the no-break space with a plain space"
    } else if source.contains(['“', '”', '‘', '’']) {
        "; replace the curly quotes with straight ones"
    } else {
        ""
    };
    let source = crate::values::text::short(source.trim().as_bytes(), 80);
    format!("`{source}`: {message}{hint}")
}
