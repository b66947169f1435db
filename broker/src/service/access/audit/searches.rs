//! Replaces the texts that an action has searched for with keyed digests.
//!
//! Such a text is often personal data, such as the address whose messages are being erased, and the audit log is never
//! erased. A digest still shows that two actions used the same text. Without the key, it cannot be used to test guesses.

use serde_json::Value;

use crate::security::sqs_key::SqsKey;

/// The fields of a selection that hold a text.
const TEXTS: [&str; 4] = ["search", "error", "error_contains", "error_shape"];
/// A task's name is no one's data, and says what an action was about.
const TASK_HEADER: &str = "millpond-task";

/// Rewrites the `selection` of an entry's detail, if it has one.
pub(super) fn hide(detail: &mut Value, key: &SqsKey) {
    let Some(selection) = detail.get_mut("selection") else {
        return;
    };
    for name in TEXTS {
        if let Some(Value::String(text)) = selection.get_mut(name) {
            *text = key.audit_digest(text);
        }
    }
    let conditions = selection.get_mut("filter").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        if let Value::String(text) = condition
            && let Some((name, values)) = text.split_once('=')
            && name.trim_end_matches(['!', '^']) != TASK_HEADER
        {
            *text = format!("{name}={}", key.audit_digest(values));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn texts_and_header_values_become_digests_that_depend_on_the_key() {
        let key = SqsKey::generate();
        let filter = ["@key^=ann", "millpond-task=charge", "!paid"];
        let mut detail = json!({"selection": {"search": "ann", "code": 7, "filter": filter}});
        hide(&mut detail, &key);
        let digest = key.audit_digest("ann");
        let filter = json!([format!("@key^={digest}"), "millpond-task=charge", "!paid"]);
        assert_eq!(detail, json!({"selection": {"search": digest, "code": 7, "filter": filter}}));
        assert_ne!(digest, SqsKey::generate().audit_digest("ann"));
    }
}
