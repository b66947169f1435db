//! Parses and prints one condition.
//!
//! ```text
//! condition  name | "!" name | name operator values
//! name       plain | "@" quoted
//! operator   "=" | "!=" | "^="
//! values     plain, split at commas except after "^=" | "=" quoted ("," quoted)*
//! quoted     text in double quotes, in which \" is a quote and \\ a backslash
//! ```
//!
//! No plain condition has `@"` at the start of its name or `=` at the start of its values, so the quoted forms change the
//! meaning of no stored filter.

use super::{Condition, KEY, Test};

impl Condition {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let after_not = text.strip_prefix('!');
        let quoted_name = after_not.unwrap_or(text).strip_prefix('@');
        let quoted_name = quoted_name.filter(|rest| rest.starts_with('"'));
        let (name, rest) = match quoted_name {
            Some(quoted) => unquote(quoted)?,
            None => plain_name(after_not.unwrap_or(text))?,
        };
        let (test, has_quoted_values) = match (after_not, rest.split_once('=')) {
            (Some(_), _) if rest.is_empty() => (Test::Absent, false),
            (None, _) if rest.is_empty() => (Test::Present, false),
            (None, Some((operator, values))) => {
                (comparison(operator, values)?, values.starts_with('='))
            }
            _ => return None,
        };
        (!name.is_empty()).then(|| Self {
            text: text.to_owned(),
            name,
            test,
            has_quoted_name: quoted_name.is_some(),
            has_quoted_values,
        })
    }

    /// Returns the same condition with its values in quotes, and its name too if it needs them or has no values.
    pub(super) fn quoted(&self) -> Self {
        let values: Vec<_> = self.test.values().iter().map(|one| quote(one)).collect();
        let has_quoted_name = values.is_empty() || !super::slips::is_ordinary_name(self);
        let name =
            if has_quoted_name { format!("@{}", quote(&self.name)) } else { self.name.clone() };
        let operator = self.test.operator();
        Self {
            text: if values.is_empty() {
                format!("{operator}{name}")
            } else {
                format!("{name}{operator}={}", values.join(","))
            },
            has_quoted_name,
            has_quoted_values: !values.is_empty(),
            ..self.clone()
        }
    }

    /// Returns the same condition without quotes, if it can be written that way.
    pub(super) fn plain(&self) -> Option<Self> {
        let name = &self.name;
        let operator = self.test.operator();
        let text = match self.test.values() {
            [] => format!("{operator}{name}"),
            values => format!("{name}{operator}{}", values.join(",")),
        };
        Self::parse(&text).filter(|plain| plain == self && !plain.has_quotes())
    }
}

impl Test {
    pub(super) fn values(&self) -> &[String] {
        match self {
            Self::OneOf(list) | Self::NoneOf(list) => list,
            Self::Prefix(prefix) => std::slice::from_ref(prefix),
            Self::Present | Self::Absent => &[],
        }
    }

    const fn operator(&self) -> &'static str {
        match self {
            Self::OneOf(_) => "=",
            Self::NoneOf(_) => "!=",
            Self::Prefix(_) => "^=",
            Self::Present => "",
            Self::Absent => "!",
        }
    }
}

/// Splits `text` before its operator, if it has one.
fn plain_name(text: &str) -> Option<(String, &str)> {
    let name = match text.split_once('=') {
        Some((left, _)) => left.strip_suffix(['!', '^']).unwrap_or(left),
        None => text,
    };
    // Taken literally, a slip such as `a != b` would match every message.
    let is_valid = name.trim() == name && (!name.starts_with(['!', '@']) || name == KEY);
    is_valid.then(|| (name.to_owned(), &text[name.len()..]))
}

/// Parses the parts before and after the operator's `=`.
fn comparison(operator: &str, values: &str) -> Option<Test> {
    let mut list = match values.strip_prefix('=') {
        Some(quoted) => quoted_list(quoted)?,
        None if values.starts_with(' ') => return None,
        None if operator == "^" => vec![values.to_owned()],
        None => values.split(',').map(str::to_owned).collect(),
    };
    match operator {
        "" => Some(Test::OneOf(list)),
        "!" => Some(Test::NoneOf(list)),
        "^" if list.len() == 1 => list.pop().map(Test::Prefix),
        _ => None,
    }
}

fn quoted_list(mut text: &str) -> Option<Vec<String>> {
    let mut list = Vec::new();
    loop {
        let (value, rest) = unquote(text)?;
        list.push(value);
        if rest.is_empty() {
            return Some(list);
        }
        text = rest.strip_prefix(',')?.trim_start_matches(' ');
    }
}

/// Returns the quoted text at the start of `text`, and the rest.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut characters = text.strip_prefix('"')?.chars();
    let mut unquoted = String::new();
    loop {
        match characters.next()? {
            '"' => return Some((unquoted, characters.as_str())),
            '\\' => unquoted.push(characters.next().filter(|c| matches!(c, '"' | '\\'))?),
            other => unquoted.push(other),
        }
    }
}

fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
}
