//! Recognizes conditions that are well formed but probably not what their author meant.
//!
//! Plain names and values are taken literally, so the syntax of another query language still parses. It then matches no
//! message, or every one. Text that real names and values hardly ever have is refused. Text that they may well have gets
//! a warning, because released programs use it without quotes. Quoted text is always accepted as written.

use super::{Condition, FilterError, KEY, Test};

const JOINED: &str = "it does not join conditions or values with spaces, AND, OR, &, | or ;, so give each \
                      condition separately (all must hold), and alternatives as NAME=A,B";
const OPERATORS: &str =
    "the only operators are =, != and ^= (starts with), and values are compared as text";

/// One way to misread a condition.
struct Slip {
    /// The condition has the form of this slip, and deserves a warning.
    is_possible: bool,
    /// It can hardly be meant literally, and is refused.
    is_likely: bool,
    cause: &'static str,
}

/// Returns the first reason to refuse a filter.
pub(super) fn refusal(conditions: &[Condition]) -> Option<FilterError> {
    let ambiguous = conditions.iter().find_map(|condition| {
        let Slip { cause, .. } = slips(condition).find(|slip| slip.is_likely)?;
        Some(as_error(condition, cause))
    });
    ambiguous.or_else(|| contradiction(conditions))
}

/// Returns an error if the condition may be a slip, and would then hold for nearly every message.
pub(super) fn widening(condition: &Condition) -> Option<FilterError> {
    let is_wide = match &condition.test {
        Test::NoneOf(_) | Test::Absent => true,
        Test::Prefix(prefix) => prefix.is_empty(),
        Test::OneOf(_) | Test::Present => false,
    };
    let Slip { cause, .. } = slips(condition).next().filter(|_| is_wide)?;
    Some(as_error(condition, cause))
}

fn as_error(condition: &Condition, cause: &'static str) -> FilterError {
    let literal = condition.quoted().text;
    FilterError::Ambiguous { condition: condition.text.clone(), cause, literal }
}

/// Returns a sentence if the condition may be a slip.
pub(super) fn warning(condition: &Condition) -> Option<String> {
    let Slip { cause, .. } = slips(condition).next()?;
    Some(format!(
        "the condition {:?} is taken literally: {cause}; if that is what you mean, write {} to end this warning",
        condition.text,
        condition.quoted().text
    ))
}

/// Returns whether the name looks like that of a header, and not like an expression or another part of the message.
pub(super) fn is_ordinary_name(condition: &Condition) -> bool {
    in_name(condition).iter().all(|slip| !slip.is_possible)
}

fn slips(condition: &Condition) -> impl Iterator<Item = Slip> {
    let in_name = (!condition.has_quoted_name).then(|| in_name(condition));
    let in_values = (!condition.has_quoted_values).then(|| in_values(condition));
    let all = in_name.into_iter().flatten();
    all.chain(in_values.into_iter().flatten()).filter(|slip| slip.is_possible)
}

fn in_name(condition: &Condition) -> [Slip; 5] {
    let name = &*condition.name;
    // Alone, `region:eu` is a comparison in many search languages.
    let has_values = !condition.test.values().is_empty();
    let is_inner = |c: char| is_letter(c) || "-./@#$%+".contains(c) || (c == ':' && has_values);
    let is_usual = name == KEY
        || (name.starts_with(is_letter) && name.ends_with(is_letter) && name.chars().all(is_inner));
    let has_word = |words: &[&str]| name.contains(' ') && has_word(name, 0, words);
    let is_joined = has_word(&["and", "or"]) || name.contains([',', ';']) || has_logic(name);
    let lower = name.to_ascii_lowercase();
    [
        Slip {
            is_possible: is_joined || name.contains(['&', '|']),
            is_likely: is_joined,
            cause: JOINED,
        },
        Slip {
            is_possible: !is_usual,
            is_likely: has_word(&["not", "in", "like"])
                || name.contains(['<', '>', '≠', '≤', '≥'])
                || name.starts_with(QUOTES)
                || name.starts_with("$.")
                || (has_values && name.ends_with(['~', '*'])),
            cause: OPERATORS,
        },
        Slip {
            is_possible: lower == "key",
            is_likely: false,
            cause: "this is the name of a header, and the message's key is @key",
        },
        Slip {
            is_possible: matches!(lower.split('.').next(), Some("payload" | "body"))
                || lower.starts_with("header.")
                || lower.starts_with("headers."),
            is_likely: false,
            cause: "the whole name is that of a header, and a filter cannot test the payload",
        },
        Slip {
            is_possible: name == "mp-quoted",
            is_likely: name == "mp-quoted",
            cause: "a quoted condition has no prefix, so remove mp-quoted!=",
        },
    ]
}

fn in_values(condition: &Condition) -> [Slip; 9] {
    let values = condition.test.values();
    let text = values.join(",");
    let any = |is_slip: fn(&str) -> bool| values.iter().any(|value| is_slip(value));
    let is_list = values.len() > 1;
    let is_prefix = matches!(condition.test, Test::Prefix(_));
    let is_padded =
        text.ends_with(char::is_control) || (!is_prefix && any(|value| value.trim() != value));
    let is_bracketed = !is_prefix && any(|value| value.starts_with(['[', '(', '{']));
    let has_thousands = is_list && values[1..].iter().any(|value| value == "000");
    [
        Slip { is_possible: may_be_joined(&text), is_likely: is_joined(&text), cause: JOINED },
        Slip {
            is_possible: is_padded || text.contains(is_invisible),
            is_likely: is_padded,
            cause: "spaces and invisible characters count as part of a value, so write a list as NAME=A,B",
        },
        Slip {
            is_possible: is_bracketed
                || any(|value| value.starts_with(QUOTES))
                || text.contains(['，', '、']),
            is_likely: (text.starts_with(QUOTES) && text.ends_with(QUOTES))
                || (is_list && is_bracketed && text.ends_with([']', ')', '}'])),
            cause: "quotes and brackets count as part of a value, and only a plain comma separates values, as in NAME=A,B",
        },
        Slip {
            is_possible: !is_prefix && any(|value| between_slashes(value).is_some()),
            is_likely: any(|value| {
                between_slashes(value)
                    .is_some_and(|inner| inner.starts_with('^') || inner.contains(".*"))
            }),
            cause: "there are no regular expressions, so write NAME=A,B for whole values, or NAME^=PREFIX",
        },
        Slip {
            is_possible: text.contains('*') || any(is_like_pattern),
            is_likely: any(is_prefix_pattern) || any(is_like_pattern),
            cause: "there are no wildcards, so write NAME^=PREFIX for a prefix, or NAME for any value",
        },
        Slip {
            is_possible: any(|value| {
                value.starts_with(['<', '>', '~', '!', '^']) || is_range(value)
            }),
            is_likely: any(is_bound) || any(is_range),
            cause: OPERATORS,
        },
        Slip {
            is_possible: has_thousands || (is_list && any(str::is_empty)),
            is_likely: has_thousands,
            cause: "every comma separates two values, so remove any other comma",
        },
        Slip {
            is_possible: is_prefix && text.contains(','),
            is_likely: false,
            cause: "^= takes one prefix, not a list",
        },
        Slip {
            is_possible: values == [""],
            // An empty key counts as absent, so no key equals this.
            is_likely: condition.name == KEY && !is_prefix,
            cause: "its value is empty, as after an unset variable, so give one, or write NAME for any value and !NAME for none",
        },
    ]
}

/// Returns whether the values might go on with another condition or an alternative, as in `de|fr` or `1&b=2`.
fn may_be_joined(text: &str) -> bool {
    let mut later_parts = text.split([' ', '\t', ',', '&']).skip(1);
    // Base64 ends in `=`.
    let has_operator = |part: &str| {
        part == "=" || part.starts_with('!') || part.trim_end_matches('=').contains(['=', '<', '>'])
    };
    has_word(text, 1, &["and", "or"])
        || text.contains(['|', ';'])
        || has_logic(text)
        || later_parts.any(has_operator)
}

/// Returns whether the values do go on in that way, as in `de OR fr` or `1,b=2`. Values such as `Research and Development`,
/// `text/html; charset=utf-8` and `cn=a,ou=b` do not.
fn is_joined(text: &str) -> bool {
    let words: Vec<_> = text.split_whitespace().collect();
    let has_keyword = words.windows(3).any(|three| matches!(three[1], "AND" | "OR"));
    let mut parts = text.split([' ', '\t', ',']);
    let starts_plainly = parts.next().is_some_and(|first| !first.contains(['=', ';']));
    let is_comparison = |part: &str| {
        let (name, rest) = part.split_once(['=', '<', '>']).unwrap_or_default();
        name.starts_with(is_letter) && rest.contains(is_letter)
    };
    has_keyword
        || (has_logic(text) && text.contains([' ', '=']))
        || (starts_plainly && parts.any(is_comparison))
}

/// Returns whether one of `words` follows the first `skipped` words of the text, in any letter case.
fn has_word(text: &str, skipped: usize, words: &[&str]) -> bool {
    let mut found = text.split_whitespace().skip(skipped);
    found.any(|one| words.iter().any(|word| one.eq_ignore_ascii_case(word)))
}

fn has_logic(text: &str) -> bool {
    text.contains("&&") || text.contains("||")
}

fn is_letter(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the pattern of a value that looks like a regular expression, such as `/eu/` or `/eu/i`. It may also be a path.
fn between_slashes(value: &str) -> Option<&str> {
    let rest = value.strip_prefix('/')?;
    let inner = rest.strip_suffix('/').or(rest.strip_suffix("/i"))?;
    (!inner.is_empty()).then_some(inner)
}

/// Returns whether the value looks like `eu-*`, and not like `text/*` or `1234****`.
fn is_prefix_pattern(value: &str) -> bool {
    let before = value.strip_suffix('*');
    before.is_some_and(|text| !text.is_empty() && !text.contains('*') && !text.ends_with('/'))
}

/// Returns whether the value is the rest of a comparison with a number, as in `amount=>1`.
fn is_bound(value: &str) -> bool {
    let number = value.strip_prefix(['<', '>']);
    number.is_some_and(|number| number.trim_start_matches('=').parse::<f64>().is_ok())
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
