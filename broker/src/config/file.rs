//! Reads the configuration file, and adds the key and the line number to its errors.

use std::borrow::Cow;
use std::fs::File;
use std::ops::Range;
use std::path::Path;

use millpond_parse::text_file::{self, TextError, line_at};
use millpond_parse::toml_shape::{self, SECTION_TOKENS_MAX};
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use super::{Config, ConfigError, values};

/// A value from an environment variable, which replaces the file's.
pub(crate) struct Override<'a> {
    /// The variable's name.
    pub name: &'static str,
    pub key: &'static str,
    pub value: DeValue<'a>,
}

/// Sets a dotted key.
pub(super) fn insert<'a>(table: &mut DeTable<'a>, key: &'a str, value: DeValue<'a>) {
    let Some((section, rest)) = key.split_once('.') else {
        let key = Spanned::new(0..0, Cow::Borrowed(key));
        table.insert(key, Spanned::new(0..0, value));
        return;
    };
    let entry = table.entry(Spanned::new(0..0, Cow::Borrowed(section)));
    let entry = entry.or_insert_with(|| Spanned::new(0..0, DeValue::Table(DeTable::new())));
    // Anything else is a mistake in the file, and is reported as one.
    if let DeValue::Table(section) = entry.get_mut() {
        insert(section, rest, value);
    }
}

/// Reads the file at `path`, if there is one, applies `overrides`, and checks the result. Each override must have the
/// type of its setting.
pub(crate) fn load(path: Option<&Path>, overrides: &[Override<'_>]) -> Result<Config, ConfigError> {
    let text = path.map(read).transpose()?.unwrap_or_default();
    let path = path.unwrap_or(Path::new(""));
    if !toml_shape::is_small(&text) {
        return Err(ConfigError::Invalid {
            path: path.to_owned(),
            detail: format!(
                "it has more than {SECTION_TOKENS_MAX} words and signs; check that this is the right file"
            ),
        });
    }
    let parsed = DeTable::parse(&text).and_then(|mut root| {
        for Override { key, value, .. } in overrides {
            insert(root.get_mut(), key, value.clone());
        }
        Config::deserialize(Deserializer::from(root))
    });
    let config = parsed.map_err(|error| ConfigError::Invalid {
        path: path.to_owned(),
        detail: hide_urls(&describe(&error, &text)),
    })?;
    // Before the checks, because such a value may be why one fails.
    for Entry { key, span, doubt } in entries(&text) {
        if let Some(doubt) = doubt {
            let line = line_at(text.as_bytes(), span.start);
            tracing::warn!("{}, line {line}, `{}`: {doubt}", path.display(), key.escape_debug());
        }
    }
    for Override { name, key, value } in overrides {
        if let Some(doubt) = value.as_str().and_then(|text| values::doubt(key, text)) {
            tracing::warn!("{name}: {doubt}");
        }
    }
    config.check().map_err(|mut error| {
        if let ConfigError::Value { key, problem } = &mut error {
            if let Some(found) = overrides.iter().find(|it| it.key == *key) {
                *problem = format!("{problem} (from {})", found.name);
            } else if let Some(entry) = entries(&text).iter().find(|entry| entry.key == *key) {
                let line = line_at(text.as_bytes(), entry.span.start);
                *problem = format!("{problem} (line {line} of {})", path.display());
            }
        }
        error
    })?;
    Ok(config)
}

fn read(path: &Path) -> Result<String, ConfigError> {
    let file = File::open(path).map_err(TextError::Io);
    let text = file.and_then(|file| text_file::read(file, FILE_BYTES_MAX));
    let path = path.to_owned();
    text.map_err(|error| match error {
        TextError::Io(source) => ConfigError::Unreadable { path, source },
        invalid => ConfigError::Invalid { path, detail: invalid.to_string() },
    })
}

/// Describes a TOML error on one line, without control characters.
fn describe(error: &toml::de::Error, text: &str) -> String {
    let message = error.message().replace(char::is_control, " ");
    let Some(span) = error.span() else {
        return message;
    };
    let line = line_at(text.as_bytes(), span.start);
    let entries = entries(text);
    // Children follow their table, so the last match is the innermost key.
    match entries.iter().rfind(|entry| entry.span.contains(&span.start)) {
        Some(entry) => format!("line {line}, `{}`: {message}", entry.key.escape_debug()),
        None => {
            let source = text.lines().nth(line - 1).unwrap_or_default().trim();
            let source: String = source.chars().take(QUOTED_CHARS_MAX).collect();
            let source = source.replace(char::is_control, " ");
            let hint = if source.contains('\u{a0}') {
                "; the line contains a no-break space: replace it with a plain space"
            } else {
                ""
            };
            format!("line {line}, `{source}`: {message}{hint}")
        }
    }
}

/// Removes all but the scheme of each URL that an error quotes. It may be a secret, such as a webhook's.
pub(super) fn hide_urls(detail: &str) -> String {
    let mut parts = detail.split("://");
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find([' ', '"', '`']).unwrap_or(part.len());
        hidden.push_str("://REDACTED");
        hidden.push_str(&part[end..]);
    }
    hidden
}

/// A dotted key, and the bytes of the file that hold it and its value.
struct Entry {
    key: String,
    span: Range<usize>,
    /// A warning, if the value is valid but may have been meant differently.
    doubt: Option<String>,
}

/// Lists every key of the file. Returns nothing if the file has a syntax error.
fn entries(text: &str) -> Vec<Entry> {
    let mut entries = Vec::new();
    if let Ok(table) = DeTable::parse(text) {
        collect_entries(table.get_ref(), "", &mut entries);
    }
    entries
}

fn collect_entries(table: &DeTable<'_>, prefix: &str, entries: &mut Vec<Entry>) {
    for (name, value) in table {
        let key = format!("{prefix}{}", name.get_ref());
        let children = format!("{key}.");
        let span = name.span().start.min(value.span().start)..value.span().end;
        let text = value.get_ref().as_str();
        let doubt = text.and_then(|text| values::doubt(&key, text));
        entries.push(Entry { key, span, doubt });
        if let DeValue::Table(table) = value.get_ref() {
            collect_entries(table, &children, entries);
        }
    }
}

/// The maximum size of the file. It stops a wrong path, such as a device or a log, from filling memory.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of characters that an error quotes from a line.
const QUOTED_CHARS_MAX: usize = 80;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(bytes: impl AsRef<[u8]>) -> Result<Config, ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        Config::load(Some(file.path()))
    }

    const WITH_UNITS: &str = r#"listen = "localhost:7401"
http = ":8081"
shutdown_grace_ms = "10s"
memory.budget_bytes = "2GiB"
log = { segment_bytes = "8Mi", snapshot_every_bytes = "1.5 MB" }
[disk]
soft_percent = "20%"
hard_percent = "4"
soft_bytes = "3GB"
hard_bytes = "1GB"
reserve_bytes = "16MiB"
[quic]
idle_timeout_ms = "1 minute"
keep_alive_ms = "1.5s"
handshake_deadline_ms = "4000"
streams_max = "500"
stream_window_bytes = "2MiB"
send_window_bytes = "4MiB"
"#;

    const WITH_NUMBERS: &str = r#"listen = "127.0.0.1:7401"
http = "0.0.0.0:8081"
shutdown_grace_ms = 10000
memory.budget_bytes = 2147483648
log = { segment_bytes = 8388608, snapshot_every_bytes = 1500000 }
[disk]
soft_percent = 20
hard_percent = 4
soft_bytes = 3000000000
hard_bytes = 1000000000
reserve_bytes = 16777216
[quic]
idle_timeout_ms = 60000
keep_alive_ms = 1500
handshake_deadline_ms = 4000
streams_max = 500
stream_window_bytes = 2097152
send_window_bytes = 4194304
"#;

    #[test]
    fn every_size_duration_and_address_accepts_a_string() {
        let config = parse(WITH_UNITS).unwrap();
        assert_eq!(config, parse(WITH_NUMBERS).unwrap());
        assert_eq!(config.memory.budget_bytes, 2 << 30);
        assert_eq!(parse("http = false").unwrap().http, None);
    }

    #[test]
    fn encoding_and_line_endings_do_not_matter() {
        let expected = parse(WITH_UNITS).unwrap();
        let windows = format!("\u{feff}{}", WITH_UNITS.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(utf16).unwrap(), expected);
        assert_eq!(parse(windows).unwrap(), expected);
        assert_eq!(parse(WITH_UNITS.replace('\n', "\r")).unwrap(), expected);
    }

    #[test]
    fn errors_name_the_key_and_the_line() {
        for (text, expected) in [
            (
                &b"\n[memory]\nbudget_bytes = \"1,5GB\""[..],
                "line 3, `memory.budget_bytes`: the number in \"1,5GB\" is ambiguous",
            ),
            (b"\nquic.keep_alive_ms = -1", "line 2, `quic.keep_alive_ms`: invalid value"),
            (
                b"listen = 7400",
                "line 1, `listen`: invalid type: integer `7400`, expected an address",
            ),
            (b"[log]\nmemory.budget_bytes = 1", "line 2, `log.memory`: unknown field"),
            (b"tls.names = [\n\"a\",\n7]", "line 3, `tls.names`: invalid type"),
            (b"quic.send_window_bytes = \"8GiB\"", "`quic.send_window_bytes`: 8GiB is too large"),
            (b"\nshutdown_grace_ms = 10s", "line 2, `shutdown_grace_ms = 10s`: "),
            (
                b"\n\nshutdown_grace_ms = \"1h\"",
                "`shutdown_grace_ms` is 1h, but must be from 0ms to 10m (line 3 of ",
            ),
            (b"\nbackup.lagg = 1", "line 2, `backup.lagg`: unknown field"),
            (
                b"\nbackup.lag_ms = \"2d\"",
                "`backup.lag_ms` is 2d, but must be from 100ms to 1d (line 2 of ",
            ),
            (b"read_threads =\xc2\xa02", "no-break space"),
            (b"\n# caf\xe9", "line 2 is not UTF-8"),
            (b"\xff\xfe\n\0a", "line 2: the input starts as UTF-16"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_endless_file_is_refused() {
        let error = Config::load(Some(Path::new("/dev/zero"))).unwrap_err().to_string();
        assert!(error.contains("NUL byte"), "{error}");
        let error = parse("#".repeat(5 << 20)).unwrap_err().to_string();
        assert!(error.contains("limit of 4 MiB"), "{error}");
    }
}
