//! Recognizes conditions that are well formed but probably not what their author meant.
//!
//! Plain names and values are taken literally, so the syntax of another query language still parses. It then matches no
//! message, or every one. Quoted text is never doubted.

use super::{Condition, FilterError, KEY, Test};

const JOINED: &str = "it does not join conditions or values with spaces, AND, OR, &, | or ;, so give each \
                      condition separately (all must hold), and alternatives as NAME=A,B";
const OPERATORS: &str =
    "the only operators are =, != and ^= (starts with), and values are compared as text";

/// Returns the first slip in a filter.
pub(super) fn find(conditions: &[Condition]) -> Option<FilterError> {
    let ambiguous = conditions.iter().find_map(|condition| {
        let cause = in_name(condition).or_else(|| in_values(condition))?;
        Some(FilterError::Ambiguous {
            condition: condition.text.clone(),
            cause,
            literal: condition.quoted().text,
        })
    });
    ambiguous.or_else(|| contradiction(conditions))
}

/// Returns whether the name looks like that of a header, and not like an expression.
pub(super) fn is_ordinary_name(condition: &Condition) -> bool {
    let name = &condition.name;
    let is_letter = |c: char| c.is_alphanumeric() || c == '_';
    // Alone, `region:eu` is a comparison in many search languages.
    let has_values = !condition.test.values().is_empty();
    let is_inner = |c: char| is_letter(c) || "-./@#$%+".contains(c) || (c == ':' && has_values);
    name == KEY
        || (name.starts_with(is_letter) && name.ends_with(is_letter) && name.chars().all(is_inner))
}

fn in_name(condition: &Condition) -> Option<&'static str> {
    match condition.has_quoted_name || is_ordinary_name(condition) {
        true => None,
        false if has_keyword(&condition.name) || condition.name.contains([',', '&', '|', ';']) => {
            Some(JOINED)
        }
        false => Some(OPERATORS),
    }
}

fn in_values(condition: &Condition) -> Option<&'static str> {
    if condition.has_quoted_values {
        return None;
    }
    let values = condition.test.values();
    let text = values.join(",");
    let any = |is_slip: fn(&str) -> bool| values.iter().any(|value| is_slip(value));
    let causes = [
        (is_joined(&text), JOINED),
        (
            any(|value| value.trim() != value) || text.contains(is_invisible),
            "spaces and invisible characters count as part of a value, so write a list as NAME=A,B",
        ),
        (
            any(|value| value.starts_with(QUOTES) || value.starts_with(['[', '(', '{']))
                || text.contains(['，', '、']),
            "quotes and brackets count as part of a value, and only a plain comma separates values, as in NAME=A,B",
        ),
        (
            text.contains('*') || any(is_like_pattern),
            "there are no wildcards, so write NAME^=PREFIX for a prefix, or NAME for any value",
        ),
        (
            any(|value| value.starts_with(['<', '>', '~', '!', '^']) || is_range(value)),
            OPERATORS,
        ),
        (
            values.len() > 1 && any(|value| value.is_empty() || value == "000"),
            "every comma separates two values, so remove any other comma",
        ),
        (
            matches!(condition.test, Test::Prefix(_)) && text.contains(','),
            "^= takes one prefix, not a list",
        ),
    ];
    let mut found = causes.into_iter().filter(|(is_slip, _)| *is_slip);
    found.next().map(|(_, cause)| cause)
}

/// Returns whether the values go on with another condition or an alternative, as in `1 AND b=2`, `1,b=2` or `de|fr`.
fn is_joined(text: &str) -> bool {
    let mut later_parts = text.split([' ', '\t', ',', '&']).skip(1);
    // Base64 ends in `=`.
    let is_comparison = |part: &str| {
        part == "=" || part.starts_with('!') || part.trim_end_matches('=').contains(['=', '<', '>'])
    };
    has_keyword(text)
        || text.contains(['|', ';'])
        || text.contains("&&")
        || later_parts.any(is_comparison)
}

fn has_keyword(text: &str) -> bool {
    let mut later_words = text.split_whitespace().skip(1);
    later_words.any(|word| word.eq_ignore_ascii_case("and") || word.eq_ignore_ascii_case("or"))
}

fn is_invisible(c: char) -> bool {
    c.is_control() || (c.is_whitespace() && c != ' ') || matches!(c, '\u{200b}' | '\u{feff}')
}

/// Returns whether the value looks like a pattern of SQL's `LIKE`, and not like a percentage.
fn is_like_pattern(value: &str) -> bool {
    let before = value.strip_suffix('%');
    before.is_some_and(|before| !before.ends_with(|c: char| c.is_ascii_digit()))
}

fn is_range(value: &str) -> bool {
    let ends = value.split_once("..");
    ends.is_some_and(|(low, high)| low.parse::<f64>().is_ok() && high.parse::<f64>().is_ok())
}

/// Finds a name for which the plain conditions cannot all hold, as in `region=de` with `region=fr`.
fn contradiction(conditions: &[Condition]) -> Option<FilterError> {
    let plain = || conditions.iter().filter(|one| !one.has_quotes());
    plain().find_map(|first| {
        let same: Vec<_> = plain().filter(|one| one.name == first.name).collect();
        if same.len() == 1 {
            return None;
        }
        // If any value passes, so does one of these: a listed value, one that extends it and is in no list, or none.
        let listed = same.iter().flat_map(|one| one.test.values());
        let listed = listed.map(String::as_bytes).chain([&b""[..]]);
        let candidates = listed.flat_map(|value| [value.to_vec(), [value, b"\xff"].concat()]);
        let passes =
            |value: Option<Vec<u8>>| same.iter().all(|one| one.test.holds(value.as_deref()));
        let can_hold = candidates.map(Some).chain([None]).any(passes);
        (!can_hold).then(|| FilterError::Contradiction(first.name.clone()))
    })
}

const QUOTES: [char; 8] = ['"', '\'', '`', '“', '”', '„', '‘', '’'];
