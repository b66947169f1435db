//! Decides whether to believe a single member which claims that this member's log should be longer.
//!
//! Either this member was resumed from a snapshot of its memory, or the claimant is a clone or has followed one. In the
//! second case the claimant usually disputes the history of other members too, and must not block them. So its claim is
//! compared with the replies of the others.

use std::collections::BTreeMap;

use crate::cluster::peer::caller::ProcessId;
use crate::cluster::peer::lineage::Lineage;
use crate::cluster::peer::messages::{Progress, Standing};
use crate::shard::member::{EntryId, MemberId};

/// The replies of the other members. They are kept when an exchange fails, because a member may crash after replying.
#[derive(Default)]
pub struct Witnesses {
    /// Each member's last reply without a dispute.
    agreements: BTreeMap<MemberId, Agreement>,
    /// Each member's last reply, if it claimed that this member's log should be longer.
    claims: BTreeMap<MemberId, Claim>,
}

struct Agreement {
    process: Option<ProcessId>,
    last: Option<EntryId>,
    lineage: Lineage,
}

struct Claim {
    progress: Progress,
    lineage: Lineage,
}

impl Witnesses {
    pub fn note_agreement(&mut self, other: &Standing, process: Option<ProcessId>) {
        let agreement = Agreement { process, last: other.last, lineage: other.lineage.clone() };
        self.agreements.insert(other.id, agreement);
        self.forget_claim(other.id);
    }

    pub fn note_claim(&mut self, other: &Standing) {
        let progress = other.progress.clone();
        let lineage = other.lineage.clone();
        self.claims.insert(other.id, Claim { progress, lineage });
    }

    pub fn forget_claim(&mut self, member: MemberId) {
        self.claims.remove(&member);
    }

    pub fn retain(&mut self, is_member: impl Fn(&MemberId) -> bool) {
        self.agreements.retain(|id, _| is_member(id));
        self.claims.retain(|id, _| is_member(id));
    }

    /// Returns whether the claim of `member` is enough to stop this member. The same `process` must have agreed before,
    /// which a clone cannot have done. And each of the `other_voters` must have shown a log as long as the claim expects.
    pub fn is_proven(
        &self,
        member: MemberId,
        process: Option<ProcessId>,
        mut other_voters: impl Iterator<Item = MemberId>,
    ) -> bool {
        let known = self.agreements.get(&member).and_then(|it| it.process);
        let last = |id: MemberId| self.agreements.get(&id).and_then(|it| it.last);
        known.is_some_and(|known| process == Some(known))
            && self.claims.get(&member).is_some_and(|claim| {
                !self.is_contradicted(claim)
                    && other_voters.all(|id| id == member || !claim.expects_more((id, last(id))))
            })
    }

    /// Returns whether this member may elect a leader together with `other`. Each is given with the end of its log.
    ///
    /// It may not if a claim says that its own log is too short, but not the other's. The other member would believe
    /// that claim if it could reach the claimant.
    pub fn may_elect(
        &self,
        own: (MemberId, Option<EntryId>),
        other: (MemberId, Option<EntryId>),
    ) -> bool {
        self.claims.values().all(|claim| {
            !claim.expects_more(own) || claim.expects_more(other) || self.is_contradicted(claim)
        })
    }

    /// Returns whether the history in `claim` conflicts with that of a member which has agreed with this one.
    fn is_contradicted(&self, claim: &Claim) -> bool {
        let mut agreements = self.agreements.values();
        agreements.any(|it| it.lineage.conflict_with(&claim.lineage).is_some())
    }
}

impl Claim {
    fn expects_more(&self, (member, last): (MemberId, Option<EntryId>)) -> bool {
        last.map_or(0, |id| id.index.0) < self.progress.get(&member).copied().unwrap_or(0)
    }
}
