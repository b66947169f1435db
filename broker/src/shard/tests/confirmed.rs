//! Tests of a purge that keeps to its preview's count.

use millpond_queue::Record;

use super::*;
use crate::shard::recovery::before_purge::BeforePurge;

const DEAD: &str = "orders.billing.dead";

impl Rig {
    /// Counts the dead-letter topic, and passes the shard a purge of just those messages.
    fn confirm_purge(&mut self, out: &mut Outbox<SimStorage>) -> Reply<command::PurgeTopic> {
        let queue = self.shard.queue();
        let topic = queue.topic_id(DEAD).unwrap();
        let mut command = command::PurgeTopic { name: DEAD.to_owned() }.into_command();
        command.position = queue.arrival_position(&Record::TopicPurge { topic });
        let (sender, reply) = mpsc::channel();
        let respond = move |result: Result<AnyReply, WireError>| {
            sender.send(result.map(AnyReply::into_value::<command::PurgeTopic>)).unwrap();
            done(Ok(Done::Nothing))
        };
        direct::submit(&mut self.shard, StreamId(0), command, "", respond, out);
        reply
    }
}

#[test]
fn a_purge_is_refused_for_a_dead_letter_of_its_own_commit_and_is_not_the_one_to_undo() {
    let mut rig = Rig::new();
    rig.publish();
    let (stream, ConsumerOpened { session, .. }) = rig.consume(None);
    assert_eq!(rig.grant(session, stream), 1);
    let mut out = Outbox::default();
    rig.shard.commit_group(&mut out).unwrap();
    let moment = rig.shard.queue().last_timestamp();

    rig.shard.handle_input(reject(stream, session, 0), &mut out);
    let refused = rig.confirm_purge(&mut out);
    rig.shard.commit_group(&mut out).unwrap();
    assert_eq!(refused.try_recv().unwrap().unwrap_err().code, ErrorCode::NotEmpty);
    assert_eq!(rig.billing().dead, 1);
    let refused_at = rig.shard.queue().last_timestamp();

    let purged = rig.confirm_purge(&mut out);
    rig.shard.commit_group(&mut out).unwrap();
    assert_eq!((purged.try_recv().unwrap().unwrap(), rig.billing().dead), (1, 0));

    drop(rig.shard);
    let found = BeforePurge::find(rig.storage, options(0).log, 1 << 20, DEAD, moment).unwrap();
    assert!(found.purged_at > Some(refused_at));
    assert_eq!(billing(&found.queue).dead, 1);
}
