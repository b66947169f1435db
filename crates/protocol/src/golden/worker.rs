//! Samples of the calls of a worker that runs tasks.

use super::Listing;
use super::v2::exchange;
use crate::call::*;
use crate::wire::control::{Outcome, SessionResume};
use crate::{Offset, SessionId};

#[test]
#[rustfmt::skip]
fn the_calls_of_a_worker_have_these_bytes() {
    let t = || "t".to_owned();
    let s = || "s".to_owned();
    let json = || "{}".to_owned();
    let mut listing = Listing::default();
    let reply = JsonReply { json: json() };
    exchange(&mut listing, "Call::RegisterWorker", &RegisterWorker { json: json() }, &reply);
    exchange(&mut listing, "Call::DeclareSettings", &DeclareSettings { json: json() }, &reply);
    exchange(&mut listing, "Call::LookUpMessages", &LookUpMessages { json: json() }, &reply);

    let session = Some(SessionResume { session: SessionId(11), token: 12 });
    let open = OpenJobs {
        topic: t(), subscription: s(), consumer_name: "c".into(), worker: "w".into(), registration: json(), resume: session,
        receipts: vec!["r".into()], reserved_slots: 2,
    };
    listing.bytes("OpenJobs", &open.encode());
    let item = JobSettlement {
        offset: Offset(11), delivery: 12, outcome: Some(Outcome::Extend), result: Some("1".into()),
        result_error: Some("e".into()), stack: Some("s".into()), progress: Some("2".into()),
        unrunnable_task: Some("a".into()), unrunnable_reason: Some("b".into()), gives_back: false,
    };
    listing.bytes("SettleJobs", &SettleJobs { items: vec![item] }.encode());
    let finish = FinishJob {
        topic: t(), subscription: s(), receipt: "r".into(), topics: vec![OutputTopic { name: "o".into(), count: 11 }],
        result: Some("1".into()), result_error: Some("e".into()), session, roles: Vec::new(),
    };
    listing.bytes("FinishJob", &finish.encode());
    listing.assert_matches(include_str!("worker.txt"));
    assert_eq!([OpenJobs::NUMBER, SettleJobs::NUMBER, FinishJob::NUMBER], [113, 114, 115]);
}

#[test]
#[rustfmt::skip]
fn the_calls_of_saved_values_have_these_bytes() {
    let t = || "t".to_owned();
    let s = || "s".to_owned();
    let r = || "r".to_owned();
    let mut listing = Listing::default();
    let values = || vec![SavedValue::new("n", "1").step()];
    listing.bytes("SaveValues", &SaveValues { topic: t(), subscription: s(), receipt: r(), values: values() }.encode());
    listing.bytes("ReadSavedValues", &ReadSavedValues { topic: t(), subscription: s(), receipt: r() }.encode());
    listing.bytes("SavedValueList", &SavedValueList { values: values() }.encode());
    let summary = SavedValueSummary { name: "n".into(), is_step: true, bytes: 11, at: crate::Timestamp(12), json: Some("1".into()) };
    listing.bytes("Explanation(saved)", &Explanation { saved: vec![summary], ..Default::default() }.encode());
    listing.bytes("JobSettlement(gives_back)", &JobSettlement { gives_back: true, ..Default::default() }.encode());
    listing.assert_matches(include_str!("saved_values.txt"));
    assert_eq!([SaveValues::NUMBER, ReadSavedValues::NUMBER], [135, 136]);
}
