//! Decides what the members' digests say about this member. It reads no clock, and counts its updates instead.

use std::collections::{BTreeSet, VecDeque};

use crate::shard::member::MemberId;
use crate::status::cluster_state::agreement::{Agreement, Digests, Dispute, SliceDigest};

/// A difference is a dispute only if no majority has decided it after this many updates. Reports take a second or two.
const SETTLING_UPDATES: usize = 10;

/// The members, as this one knows them.
pub struct View {
    pub id: MemberId,
    /// One set of voters, or two while the set is being changed. A new member has none.
    pub voters: Vec<BTreeSet<MemberId>>,
    pub peers: Vec<Peer>,
}

/// Another member, with the digests in its last report. They stay true after it has stopped.
pub struct Peer {
    pub id: MemberId,
    pub address: String,
    pub is_reachable: bool,
    pub has_diverged: bool,
    pub digests: Digests,
}

/// The conclusions so far, and the slices that they cover.
#[derive(Default)]
pub struct Comparison {
    pub agreement: Agreement,
    /// The entry of this member's newest slice at each of the last updates. The slices up to the first are settled.
    newest: VecDeque<u64>,
    last_mismatch: u64,
    /// Whether a majority has matched every settled slice of the current pass.
    is_pass_clean: bool,
}

/// The state that a majority had in one slice.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Majority {
    Own,
    Other,
    Unknown,
}

impl Comparison {
    /// Takes in the latest digests. Returns the entry of a new mismatch, and the members that had another state there.
    pub fn update(&mut self, own: &Digests, view: &View) -> Option<(u64, Vec<String>)> {
        let newest = own.recent.last().map_or(0, |slice| slice.entry);
        self.newest.push_back(newest);
        let settled_before =
            if self.newest.len() > SETTLING_UPDATES { self.newest.pop_front() } else { None };
        let settled = if self.newest.len() == SETTLING_UPDATES {
            settled_before.unwrap_or(0) + 1..self.newest[0] + 1
        } else {
            0..0
        };
        let mut mismatch = None;
        // A peer's report may not say yet that it has diverged, but the earlier slices do.
        let diverged = view.peers.iter().filter(|peer| peer.has_diverged);
        let mut diverged = BTreeSet::from_iter(diverged.map(|peer| peer.id));
        for slice in &own.recent {
            let agreed = view.agreed_hash(slice);
            let others = view.differing(slice);
            diverged.extend(
                agreed.iter().flat_map(|&hash| view.contradicting(slice, hash)).map(|peer| peer.id),
            );
            let majority = match agreed {
                Some(hash) if hash == slice.hash => Majority::Own,
                Some(_) if !view.is_last_voter(&diverged) => Majority::Other,
                _ => Majority::Unknown,
            };
            if majority == Majority::Other {
                self.agreement.diverged_at.get_or_insert(slice.entry);
            }
            if !others.is_empty() && slice.entry > self.last_mismatch {
                self.last_mismatch = slice.entry;
                self.agreement.mismatches += 1;
                mismatch = Some((slice.entry, others.clone()));
            }
            if settled.contains(&slice.entry) {
                self.settle(slice, majority, others);
            }
        }
        mismatch
    }

    /// Begins or ends a dispute. The next pass may cut its slices elsewhere, so only a whole one ends it.
    fn settle(&mut self, slice: &SliceDigest, majority: Majority, others: Vec<String>) {
        let is_match = majority == Majority::Own;
        self.agreement.matches += u64::from(is_match);
        self.is_pass_clean = is_match && (self.is_pass_clean || slice.is_first);
        if majority == Majority::Unknown && !others.is_empty() {
            let entry = slice.entry;
            self.agreement.dispute = Some(Dispute { entry, others });
        } else if self.is_pass_clean && slice.is_last {
            self.agreement.dispute = None;
        }
    }
}

impl View {
    /// Returns the hash that a majority of the voters had in a slice.
    fn agreed_hash(&self, slice: &SliceDigest) -> Option<u64> {
        let of_peers = self.peers.iter();
        let of_peers = of_peers.filter_map(|peer| Some((peer.id, peer.digests.hash_of(slice)?)));
        let hashes = Vec::from_iter(of_peers.chain([(self.id, slice.hash)]));
        let has_majority = |hash: u64| {
            let agrees = |id: &&MemberId| hashes.contains(&(**id, hash));
            let mut sets = self.voters.iter();
            !self.voters.is_empty()
                && sets.all(|set| set.iter().filter(agrees).count() > set.len() / 2)
        };
        hashes.iter().map(|&(_, hash)| hash).find(|&hash| has_majority(hash))
    }

    /// Returns whether this member is the only one of a set of voters that is not among the `diverged`.
    fn is_last_voter(&self, diverged: &BTreeSet<MemberId>) -> bool {
        self.voters.iter().any(|set| set.difference(diverged).eq([&self.id]))
    }

    /// Returns the addresses of the members that had another state in a slice.
    fn differing(&self, slice: &SliceDigest) -> Vec<String> {
        let others = self.contradicting(slice, slice.hash);
        others.map(|peer| peer.address.clone()).collect()
    }

    /// Returns the peers that have hashed a slice with another result than `hash`.
    fn contradicting(&self, slice: &SliceDigest, hash: u64) -> impl Iterator<Item = &Peer> {
        let differs = move |peer: &&Peer| peer.digests.hash_of(slice).is_some_and(|it| it != hash);
        self.peers.iter().filter(differs)
    }
}

#[cfg(test)]
mod tests {
    use millpond_protocol::Timestamp;

    use super::*;

    /// Returns the digests of entries 1, 2 and so on, in passes of two slices.
    fn digests(hashes: &[u64]) -> Digests {
        let slice = |(entry, &hash): (u64, &u64)| SliceDigest {
            entry,
            at: Timestamp(entry),
            hash,
            is_first: entry % 2 == 1,
            is_last: entry % 2 != 1,
        };
        Digests { recent: (1..).zip(hashes).map(slice).collect(), ..Digests::default() }
    }

    /// Returns the view of member 0, whose peers are members 1, 2 and so on.
    fn view(voters: &[&[u64]], peers: &[&[u64]]) -> View {
        let set = |ids: &&[u64]| ids.iter().copied().map(MemberId).collect();
        let peer = |(id, hashes): (u64, &&[u64])| Peer {
            id: MemberId(id),
            address: id.to_string(),
            is_reachable: true,
            has_diverged: false,
            digests: digests(hashes),
        };
        View {
            id: MemberId(0),
            voters: voters.iter().map(set).collect(),
            peers: (1..).zip(peers).map(peer).collect(),
        }
    }

    fn settled(comparison: &mut Comparison, own: &[u64], view: &View) -> Agreement {
        for _ in 0..2 * SETTLING_UPDATES {
            comparison.update(&digests(own), view);
        }
        comparison.agreement.clone()
    }

    #[test]
    fn only_a_majority_of_the_voters_with_one_other_state_condemns_a_member() {
        let judge = |voters: &[&[u64]], peers: &[&[u64]]| {
            let found = settled(&mut Comparison::default(), &[7], &view(voters, peers));
            (found.diverged_at.is_some(), found.dispute.is_some())
        };
        let agrees = (false, false);
        let diverged = (true, false);
        let disputed = (false, true);
        assert_eq!(judge(&[&[0, 1, 2]], &[&[8], &[8]]), diverged);
        assert_eq!(judge(&[&[1, 2, 3]], &[&[8], &[8]]), diverged, "a learner");
        assert_eq!(judge(&[&[0, 1, 2]], &[&[8], &[7]]), agrees);
        assert_eq!(judge(&[&[0, 1, 2]], &[&[], &[]]), agrees);
        assert_eq!(judge(&[&[0, 1, 2]], &[&[8], &[9]]), disputed);
        assert_eq!(judge(&[&[0, 1, 2]], &[&[8], &[]]), disputed);
        assert_eq!(judge(&[&[0, 1]], &[&[8], &[8]]), disputed, "learners have no say");
        assert_eq!(judge(&[&[0, 1, 2, 3, 4]], &[&[8], &[8], &[7]]), disputed);
        assert_eq!(judge(&[&[0, 1, 2], &[0, 1, 3]], &[&[8], &[8], &[7]]), disputed);
        assert_eq!(judge(&[], &[&[8]]), disputed);
    }

    #[test]
    fn one_voter_remains_when_each_is_the_odd_one_in_another_slice() {
        let voters: &[&[u64]] = &[&[0, 1, 2]];
        let judge = |own: &[u64], view: &View| {
            let found = settled(&mut Comparison::default(), own, view);
            (found.diverged_at, found.dispute.is_some())
        };
        let (a, b, c): (&[u64], &[u64], &[u64]) = (&[8, 7, 7], &[7, 8, 7], &[7, 7, 8]);
        assert_eq!(judge(a, &view(voters, &[b, c])), (Some(1), false));
        assert_eq!(judge(b, &view(voters, &[a, c])), (Some(2), false));
        assert_eq!(judge(c, &view(voters, &[a, b])), (None, true));

        // The slices in which the others were odd are no longer kept.
        let mut view = view(voters, &[&[8], &[8]]);
        view.peers[0].has_diverged = true;
        assert_eq!(judge(&[7], &view), (Some(1), false));
        view.peers[1].has_diverged = true;
        assert_eq!(judge(&[7], &view), (None, true));
    }

    #[test]
    fn the_same_index_in_another_history_is_not_compared() {
        let mut view = view(&[&[0, 1, 2]], &[&[8], &[8]]);
        for peer in &mut view.peers {
            peer.digests.recent[0].at = Timestamp(99);
        }
        assert_eq!(settled(&mut Comparison::default(), &[7], &view), Agreement::default());
    }

    #[test]
    fn a_late_report_causes_no_dispute_and_each_slice_counts_once() {
        let (mut comparison, voters): (_, &[&[u64]]) = (Comparison::default(), &[&[0, 1, 2]]);
        for _ in 1..SETTLING_UPDATES {
            comparison.update(&digests(&[7]), &view(voters, &[&[8], &[]]));
        }
        let found = settled(&mut comparison, &[7], &view(voters, &[&[8], &[7]]));
        assert_eq!((found.dispute, found.matches, found.mismatches), (None, 1, 1));
    }

    #[test]
    fn a_dispute_lasts_until_a_majority_has_matched_a_whole_pass() {
        let mut comparison = Comparison::default();
        let own = [7; 6];
        let odd = [8, 7, 7, 7, 7, 7];
        let disputes = [1, 2, 3, 4].map(|slices| {
            let view = view(&[&[0, 1, 2]], &[&odd[..slices], &[]]);
            settled(&mut comparison, &own[..slices], &view).dispute.is_some()
        });
        assert_eq!(disputes, [true, true, true, false]);
    }
}
