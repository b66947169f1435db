//! Reports members whose state or keys differ. `cluster/repair/divergence/mod.rs` compares the state.

use std::collections::BTreeMap;

use super::Health;
use crate::observe::metrics::{self, Sample};
use crate::status::cluster_state::MemberHealth;
use crate::status::cluster_state::agreement::{Agreement, Digests, Dispute, Fingerprints};
use crate::status::finding::{Finding, Kind};

/// The latest facts about this member.
#[derive(Default)]
pub(super) struct Compared {
    pub digests: Digests,
    pub fingerprints: Fingerprints,
    agreement: Agreement,
}

impl Health {
    pub(crate) fn set_agreement(&self, digests: Digests, agreement: &Agreement) {
        let compared = &mut self.inner.observed.lock().compared;
        compared.digests = digests;
        compared.agreement = agreement.clone();
    }

    /// Sets the one-way hash of a key that all members should share. `None` means that this broker does not use one.
    pub(crate) fn set_fingerprint(&self, name: &str, hash: Option<[u8; 32]>) {
        let fingerprints = &mut self.inner.observed.lock().compared.fingerprints;
        match hash.as_ref().and_then(|hash| hash.first_chunk()) {
            Some(&start) => {
                let text = format!("{:016x}", u64::from_be_bytes(start));
                fingerprints.insert(name.to_owned(), text)
            }
            None => fingerprints.remove(name),
        };
    }

    /// Reports this member's state if it differs from that of others.
    pub(super) fn state_finding(&self) -> Option<Finding> {
        let agreement = self.inner.observed.lock().compared.agreement.clone();
        if let Some(entry) = agreement.diverged_at {
            return Some(Kind::StateDiverged.finding(
                &format!("this member's state differed from the majority's at entry {entry}, so it does not lead"),
                "the repair is automatic while the other voters run; if they cannot, see \"A member's state differs\" in \
                 docs/operate/cluster.md; check the machine's memory, and report this as a bug",
            ));
        }
        let Dispute { entry, others } = agreement.dispute?;
        let others = others.join(" and ");
        Some(Kind::StateDisputed.finding(
            &format!("this member's state differed from that of {others} at entry {entry}, and no majority agreed on one"),
            "start the members that are down; if all are running, replace a follower, and report this as a bug",
        ))
    }

    /// Reports the keys that differ, if this member serves.
    pub(super) fn key_findings(&self) -> Vec<Finding> {
        let own = self.inner.observed.lock().compared.fingerprints.clone();
        let member = self.inner.member.get();
        member.map_or(Vec::new(), |member| of_keys(&member.borrow(), &own))
    }

    /// Returns a cluster member's metrics of the comparison.
    pub(super) fn agreement_samples(&self) -> Vec<Sample> {
        if self.inner.member.get().is_none() {
            return Vec::new();
        }
        let compared = &self.inner.observed.lock().compared;
        metrics::of_agreement(&compared.agreement, compared.digests.spent_us).into()
    }
}

/// Groups the members by each key. The leader may be the odd one, and only the operator knows which key clients use.
fn of_keys(member: &MemberHealth, own: &Fingerprints) -> Vec<Finding> {
    if !member.is_serving {
        return Vec::new();
    }
    let peers = member.peers.iter();
    let reported =
        peers.filter_map(|peer| Some((&peer.address, &peer.contact.current()?.fingerprints)));
    let mut keys: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for (address, fingerprints) in reported.chain([(&member.address, own)]) {
        for (name, fingerprint) in fingerprints {
            let groups = keys.entry(name).or_default();
            groups.entry(fingerprint).or_default().push(address);
        }
    }
    keys.retain(|_, groups| groups.len() > 1);
    let findings = keys.into_iter().map(|(name, groups)| {
        let mut groups = Vec::from_iter(groups.into_values());
        groups.iter_mut().for_each(|group| group.sort_unstable());
        groups.sort_by_key(|group| std::cmp::Reverse(group.len()));
        let groups = Vec::from_iter(groups.iter().map(|group| group.join(" and ")));
        let files = match name {
            "tls/ca.pem" => "`tls/ca.pem` and `tls/ca.key`",
            _ => "the file",
        };
        Kind::KeysDiffer.finding(
            &format!(
                "the members differ in `{name}`, so a failover changes it: there is one on {}",
                groups.join(", and another on ")
            ),
            &format!("copy {files} from a member that has the right one to those that do not, and restart them"),
        )
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::status::cluster_state::{PeerHealth, Report};

    #[test]
    fn a_key_is_compared_among_the_members_that_report_one_and_is_never_shown() {
        let keys = |print: &str| Fingerprints::from([("tls/sqs.key".into(), print.into())]);
        let problems = |own: &str, peers: [Fingerprints; 2]| {
            let peer = |(address, fingerprints): (&str, _)| {
                let mut peer = PeerHealth { address: address.to_owned(), ..PeerHealth::default() };
                peer.contact.report = Some(Arc::new(Report { fingerprints, ..Report::default() }));
                peer
            };
            let member = MemberHealth {
                address: "a".to_owned(),
                is_serving: true,
                peers: ["b", "c"].into_iter().zip(peers).map(peer).collect(),
                ..MemberHealth::default()
            };
            let findings = of_keys(&member, &keys(own)).into_iter();
            Vec::from_iter(findings.map(|finding| finding.problem))
        };
        assert!(problems("1", [keys("1"), Fingerprints::new()]).is_empty());
        assert_eq!(
            problems("1", [keys("2"), keys("2")]),
            [
                "the members differ in `tls/sqs.key`, so a failover changes it: there is one on b and c, and another on a"
            ]
        );
    }
}
