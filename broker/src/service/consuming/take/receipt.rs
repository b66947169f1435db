//! Receipts: the text by which a client names a timed lease. A receipt needs no table, so it outlives a restart.
//!
//! ```text
//! base64url of: version (1 byte) | subscription id (4) | offset (8) | delivery (4) | identity (4) | issuer (4) | checksum (4)
//! ```
//!
//! A copy of the log that is put back gives the same lease names to other messages. So a receipt has the identity under
//! which its offset was given out, and is refused if that offset has another one now. Only the shard knows that, but it
//! need not be asked about a receipt from this period of serving, whose identity is the `issuer`.
//!
//! Version 1 has neither field, and stands for the identity of the store. A leader below feature level 4 has
//! written it, and its leases outlive the upgrade.
//!
//! The checksum covers the store's id too, so it rejects mistyped receipts and those of another broker. It is no
//! secret: the right to settle comes from the caller's token. The version keeps the text from starting with `-`.

use std::collections::BTreeMap;
use std::ops::Deref;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut};
use millpond_protocol::control::LeaseName;
use millpond_protocol::{Delivery, Offset, SubscriptionId, WireError};
use millpond_queue::Identity;

use crate::service::Context;
use crate::service::ask::stopped;
use crate::status::cluster_state::Serving;

const VERSION_1_BYTES: usize = 21;
const RECEIPT_BYTES: usize = 29;
const TEXT_BYTES: usize = (4 * RECEIPT_BYTES).div_ceil(3);
const CHECKSUM_BYTES: usize = 4;
/// The issuer of a period that began below feature level 4. An identity has only 28 bits.
const NO_ISSUER: Identity = Identity(u32::MAX);

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Receipt {
    subscription: SubscriptionId,
    lease: LeaseName,
    identity: Identity,
    issuer: Identity,
}

/// A receipt as a client sees it.
#[derive(Copy, Clone, Debug)]
pub struct ReceiptText {
    bytes: [u8; TEXT_BYTES],
    length: u8,
}

impl ReceiptText {
    pub fn of(receipt: &[u8]) -> Self {
        let mut bytes = [0; TEXT_BYTES];
        let length = URL_SAFE_NO_PAD.encode_slice(receipt, &mut bytes);
        let length = length.expect("there is room for the longest receipt") as u8;
        Self { bytes, length }
    }
}

impl Deref for ReceiptText {
    type Target = str;

    fn deref(&self) -> &str {
        str::from_utf8(&self.bytes[..self.length.into()]).expect("base64 is ASCII")
    }
}

/// Reads the receipts of one request.
pub struct Receipts {
    serving: Serving,
    /// The present identities of the offsets that receipts from earlier periods name.
    identities: BTreeMap<(SubscriptionId, Offset), Identity>,
}

/// The receipts of one request, before the shard has been asked.
pub struct Unchecked {
    serving: Serving,
    earlier: Vec<(SubscriptionId, Offset)>,
}

/// Returns the receipt for a lease on an offset that has this identity.
pub fn encode(
    serving: &Serving,
    subscription: SubscriptionId,
    lease: LeaseName,
    identity: Identity,
) -> ReceiptText {
    let receipt = Receipt { subscription, lease, identity, issuer: issuer(serving) };
    let (bytes, length) = receipt.bytes(&serving.store_id);
    ReceiptText::of(&bytes[..length])
}

impl Receipts {
    /// Notes which of a request's receipts are from an earlier period of serving.
    pub fn of<'t>(serving: Serving, texts: impl IntoIterator<Item = &'t str>) -> Unchecked {
        let receipts = texts.into_iter();
        let receipts = receipts.filter_map(|text| Receipt::decode(&serving.store_id, text));
        let earlier = receipts.filter(|receipt| receipt.issuer != issuer(&serving));
        let earlier = Vec::from_iter(earlier.map(|it| (it.subscription, it.lease.offset)));
        Unchecked { serving, earlier }
    }

    /// Returns the lease that one of the checked texts names, unless it is no receipt for a message of this log.
    pub fn lease(&self, text: &str) -> Option<(SubscriptionId, LeaseName)> {
        let receipt = Receipt::decode(&self.serving.store_id, text)?;
        let place = (receipt.subscription, receipt.lease.offset);
        let is_valid = receipt.issuer == issuer(&self.serving)
            || self.identities.get(&place) == Some(&receipt.identity);
        is_valid.then_some((receipt.subscription, receipt.lease))
    }
}

impl Unchecked {
    /// Asks the shard about the receipts from earlier periods, if there are any. Cancel-safe.
    pub async fn check(self, context: &Context) -> Result<Receipts, WireError> {
        let identities = if self.earlier.is_empty() {
            BTreeMap::new()
        } else {
            // Boxed, so that thousands of waiting takes do not each reserve space for it.
            Box::pin(identities_of(context, self.earlier)).await?
        };
        Ok(Receipts { serving: self.serving, identities })
    }
}

async fn identities_of(
    context: &Context,
    places: Vec<(SubscriptionId, Offset)>,
) -> Result<BTreeMap<(SubscriptionId, Offset), Identity>, WireError> {
    let identities = context.shard.inspect(move |shard| {
        let queue = shard.queue();
        let mut maker = shard.queue().id_maker();
        let identified = places.into_iter().filter_map(|(id, offset)| {
            let topic = queue.topic_of_subscription(id)?;
            Some(((id, offset), maker.identity((topic, offset))))
        });
        identified.collect::<BTreeMap<_, _>>()
    });
    identities.await.map_err(|_| stopped())
}

fn issuer(serving: &Serving) -> Identity {
    serving.identity.unwrap_or(NO_ISSUER)
}

impl Receipt {
    fn decode(store_id: &[u8; 16], text: &str) -> Option<Self> {
        let mut bytes = [0; RECEIPT_BYTES];
        let length = URL_SAFE_NO_PAD.decode_slice(text, &mut bytes).ok()?;
        let mut fields = &bytes[1..];
        let subscription = SubscriptionId(fields.get_u32());
        let lease =
            LeaseName { offset: Offset(fields.get_u64()), delivery: Delivery(fields.get_u32()) };
        let (identity, issuer) = match length {
            VERSION_1_BYTES => (Identity::of(store_id), NO_ISSUER),
            _ => (Identity(fields.get_u32()), Identity(fields.get_u32())),
        };
        let receipt = Self { subscription, lease, identity, issuer };
        let (expected, expected_length) = receipt.bytes(store_id);
        (bytes[..length] == expected[..expected_length]).then_some(receipt)
    }

    /// Returns the encoding and its length.
    fn bytes(&self, store_id: &[u8; 16]) -> ([u8; RECEIPT_BYTES], usize) {
        let is_version_1 = self.issuer == NO_ISSUER && self.identity == Identity::of(store_id);
        let (version, length) =
            if is_version_1 { (1, VERSION_1_BYTES) } else { (2, RECEIPT_BYTES) };
        let mut bytes = [0; RECEIPT_BYTES];
        let (fields, checksum) = bytes[..length].split_at_mut(length - CHECKSUM_BYTES);
        let mut rest = &mut *fields;
        rest.put_u8(version);
        rest.put_u32(self.subscription.0);
        rest.put_u64(self.lease.offset.0);
        rest.put_u32(self.lease.delivery.0);
        if !is_version_1 {
            rest.put_u32(self.identity.0);
            rest.put_u32(self.issuer.0);
        }
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(store_id);
        hasher.update(fields);
        checksum.copy_from_slice(&hasher.finalize().to_be_bytes());
        (bytes, length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: [u8; 16] = [1; 16];
    const LEASE: LeaseName = LeaseName { offset: Offset(7), delivery: Delivery(2) };

    fn serving(identity: Option<Identity>) -> Serving {
        Serving { store_id: STORE, identity, recovery_epoch: 1, began: std::time::Instant::now() }
    }

    #[test]
    fn only_the_exact_receipt_of_the_same_store_decodes() {
        for issuer in [None, Some(Identity(5))] {
            let identity = Identity::of(&STORE);
            let text = encode(&serving(issuer), SubscriptionId(3), LEASE, identity).to_string();
            let read = Receipt::decode(&STORE, &text).unwrap();
            let fields = (read.subscription, read.lease, read.identity);
            assert_eq!(fields, (SubscriptionId(3), LEASE, identity));
            assert_eq!(Receipt::decode(&[2; 16], &text), None);
            let changed = format!("{}B{}", &text[..9], &text[10..]);
            for bad in ["", "é", &text[..24], &format!("{text}AAAA"), &changed] {
                assert_eq!(Receipt::decode(&STORE, bad), None, "{bad}");
            }
        }
    }

    #[test]
    fn a_receipt_from_below_level_4_settles_after_the_upgrade() {
        let id = SubscriptionId(3);
        let receipts = Receipts {
            serving: serving(Some(Identity(5))),
            identities: [((id, LEASE.offset), Identity::of(&STORE))].into(),
        };
        assert_eq!(receipts.lease("AQAAAAMAAAAAAAAABwAAAAJoStIP"), Some((id, LEASE)));
    }

    #[test]
    fn a_receipt_from_an_earlier_period_needs_the_identity_of_its_offset() {
        let id = SubscriptionId(3);
        let text = encode(&serving(Some(Identity(5))), id, LEASE, Identity(4));
        let lease = |period, identity: Option<u32>| {
            let known = identity.map(|it| ((id, LEASE.offset), Identity(it)));
            let receipts = Receipts {
                serving: serving(Some(Identity(period))),
                identities: known.into_iter().collect(),
            };
            receipts.lease(&text)
        };
        assert_eq!([lease(5, None), lease(6, Some(4))], [Some((id, LEASE)); 2]);
        assert_eq!([lease(6, None), lease(6, Some(6))], [None; 2]);
    }
}
