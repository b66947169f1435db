//! A restarted copy of the witness. Checks can take jobs from it, or let it finish its work, without changing the world.

use millpond_protocol::{LogIndex, Timestamp};
use millpond_queue::{Applied, Options, Proposal, Queue, Record, RecordId};

pub struct Trial {
    pub queue: Queue,
    pub now: Timestamp,
    pub entries: u64,
}

impl Trial {
    /// Copies a queue that has applied this many entries, restarts it at `now`, and lets it come to rest.
    pub fn at_rest(queue: &Queue, entries: u64, now: Timestamp) -> Self {
        let copy = Queue::restore(Options::default(), queue.chunks().into_iter());
        let mut trial = Self { queue: copy.expect("the witness is intact"), now, entries };
        trial.apply(&Record::Start { recovery_epoch: 1 });
        trial.dispatch();
        trial
    }

    /// Applies what the queue proposes until it rests, and returns the number of jobs that were taken.
    pub fn dispatch(&mut self) -> u64 {
        let mut taken = 0;
        let mut proposals = Vec::new();
        while self.queue.dispatch(self.now, 1_000, &mut proposals) || !proposals.is_empty() {
            for proposal in proposals.drain(..) {
                if let Proposal::Take { record, .. } | Proposal::Log(record) = proposal
                    && let Applied::Taken(jobs) = self.apply(&record)
                {
                    taken += jobs.len() as u64;
                }
            }
        }
        taken
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.now = self.now.next();
        self.entries += 1;
        let place = RecordId { index: LogIndex(self.entries), record: 0 };
        self.queue.apply(place, self.now, record, &mut Vec::new())
    }
}
