//! A ledger with every cause. It extends the released type, which cannot gain a field.

use millpond_protocol::call;
use serde::Serialize;
use serde_json::Value;

use crate::json::{Ledger, value};

/// The messages of a subscription, counted by how they finished. `entered` is the sum of the other counts.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema), schemars(rename = "Ledger"))]
pub struct FullLedger {
    #[serde(flatten)]
    common: Ledger,
    /// Replaced by a newer message with the same coalesce key.
    replaced: u64,
}

impl FullLedger {
    /// Returns the JSON of a subscription's details, with every cause in its field `ledger`.
    #[must_use]
    pub fn within(details: &impl Serialize, ledger: Option<&call::Ledger>) -> Value {
        let mut object = value(details);
        object["ledger"] = value(&ledger.map(Self::from));
        object
    }
}

impl From<&call::Ledger> for FullLedger {
    fn from(ledger: &call::Ledger) -> Self {
        Self { common: ledger.into(), replaced: ledger.replaced }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_has_a_field_for_every_cause() {
        let ledger = call::Ledger::default();
        let object = value(&FullLedger::from(&ledger));
        for (cause, count) in ledger.finished() {
            assert_eq!(object[cause], count, "{cause}");
        }
    }
}
