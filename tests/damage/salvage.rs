//! Tests of salvage. Each entry of a log is corrupted in turn, the loss is accepted, and the shard is started.
//!
//! Intact messages must keep their acknowledged offsets, the offset of a lost message must never be reused, and
//! producers must be able to continue.

use std::collections::BTreeMap;

use millpond_broker::internal::bodies::{BodyError, read_log};
use millpond_broker::internal::command::Typed;
use millpond_broker::shard::io::Outbox;
use millpond_protocol::{Message, Offset, TopicId};
use millpond_queue::{Options, Queue};

use crate::commands::new_topic;
use crate::disk::{Contents, Disk};
use crate::driver::{self, Driver, Producer, TestShard};
use crate::oracle::{self, AckedMessage, EntryAt, State};

/// A store, and the messages that were acknowledged while it was built.
struct Fixture {
    contents: Contents,
    messages: BTreeMap<(TopicId, Offset), AckedMessage>,
    entries: BTreeMap<u64, EntryAt>,
}

/// The way in which the shard that built the store ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    Killed,
    Closed,
}

fn fixture(shutdown: Shutdown) -> Fixture {
    let disk = Disk::default();
    let mut driver = Driver::begin(&disk, 0);
    let topics = ["orders", "audit"].map(|name| new_topic(name).into_command());
    driver.run_together(topics.into());
    let [mut shop, mut web] = driver.producers([("orders", "shop"), ("audit", "web")]);
    driver.publish(&mut shop, &messages("first", 3));
    driver.publish(&mut web, &messages("seen", 2));
    driver.publish(&mut shop, &messages("second", 2));
    driver.run(new_topic("late"));
    let [mut late, mut again] = driver.producers([("late", "night"), ("orders", "shop")]);
    driver.publish(&mut late, &messages("late", 4));
    again.last = shop.last;
    driver.publish(&mut again, &messages("third", 1));
    driver.publish(&mut web, &messages("seen again", 1));
    driver.publish(&mut again, &messages("fourth", 2));
    driver.publish(&mut late, &messages("later", 1));
    driver.write_commit_marker();
    let messages = oracle::messages(&std::mem::take(&mut driver.accepted), driver.shard.queue());
    if shutdown == Shutdown::Closed {
        let closed = driver.shard.shut_down(&mut Outbox::default());
        closed.expect("the in-memory disk never fails");
    }
    let (entries, ..) = oracle::inspect(&disk);
    Fixture { contents: disk.contents(), messages, entries }
}

fn messages(name: &str, count: u64) -> Vec<Message> {
    (0..count).map(|nth| Message::new(format!("{name} {nth}"))).collect()
}

impl Fixture {
    /// Returns a copy of the store with one bit flipped in each of these entries.
    fn damaged(&self, entries: &[u64]) -> Disk {
        let mut contents = self.contents.clone();
        for index in entries {
            let entry = &self.entries[index];
            let mut bytes = contents[&entry.file].to_vec();
            bytes[entry.bytes[0].start as usize + 100] ^= 1;
            contents.insert(entry.file.clone(), bytes.into());
        }
        Disk::of(&contents)
    }

    fn check(&self, lost: &[u64], shard: &TestShard) {
        let reader = shard.log().reader();
        for (&(topic, offset), acked) in &self.messages {
            let read = read_log(&reader, topic, offset, 1, usize::MAX);
            let what = format!("offset {offset} of topic {topic}, entries {lost:?} lost");
            match read {
                Ok(runs) => {
                    assert!(!lost.contains(&acked.index), "{what}: served");
                    let run = &runs[0];
                    assert_eq!((run.base, &run.messages), (offset, &acked.bytes), "{what}");
                }
                Err(BodyError::Damaged { .. } | BodyError::Gone(_)) => {
                    assert!(lost.contains(&acked.index), "{what}: not served");
                }
                Err(error) => panic!("{what}: {error}"),
            }
            let next = shard.queue().topic_view(topic).map(|topic| topic.next);
            assert!(
                next.is_none_or(|next| next > offset),
                "{what}: the offset would be assigned again"
            );
        }
    }

    /// Returns the offset after the topic's last message.
    fn end(&self, topic: TopicId) -> u64 {
        let of = self.messages.range((topic, Offset(0))..=(topic, Offset(u64::MAX)));
        of.last().map_or(0, |((_, offset), _)| offset.0 + 1)
    }
}

/// Corrupts the `lost` entries and accepts the loss. Then starts the shard, publishes, and starts it again.
fn salvage_and_check(fixture: &Fixture, lost: &[u64]) {
    let disk = fixture.damaged(lost);
    let (shard, recovered, _) = driver::open(&disk, 10).expect("only entries are corrupt");
    assert!(recovered.damaged, "entries {lost:?} are not covered by a snapshot");
    drop(shard);
    let accepted_loss = millpond_wal::salvage_accept_loss(&disk, &driver::options().log);
    assert!(!accepted_loss.expect("the manifest is intact").is_empty());

    let mut driver = Driver::begin(&disk, 11);
    fixture.check(lost, &driver.shard);
    let names = [("orders", "shop", 8), ("audit", "web", 3), ("late", "night", 5)];
    for (name, id, sent) in names {
        let topic = driver.shard.queue().topic_id(name);
        if topic.is_none() {
            continue;
        }
        let [mut producer] = driver.producers([(name, id)]);
        resume_producer(fixture, lost, &mut driver, &mut producer, sent);
    }
    let added = oracle::messages(&std::mem::take(&mut driver.accepted), driver.shard.queue());
    assert!(!added.is_empty());
    for &(topic, offset) in added.keys() {
        assert!(
            offset.0 >= fixture.end(topic),
            "offset {offset} of topic {topic} was assigned twice"
        );
    }
    driver.write_commit_marker();
    let state = driver.shard.queue().chunks().into_iter();
    let mut expected = Queue::restore(Options::default(), state).expect("a queue wrote it");
    drop(driver);

    let again = extend_fixture(&disk, fixture, added);
    let (shard, recovered, _) = driver::open(&disk, 12).expect("it opened before");
    assert!(!recovered.damaged);
    again.check(lost, &shard);
    // Each startup ends with the record of a new identity.
    let queue = shard.queue();
    let identity = queue.identity().expect("it has logged one");
    let index = millpond_protocol::LogIndex(shard.log().applied().0);
    expected.recover_identity(index, queue.last_timestamp(), identity);
    assert_eq!(
        without_meta(queue),
        without_meta(&expected),
        "entries {lost:?} lost: the state differs after the second startup"
    );
}

/// Returns the state without chunk 0, whose metadata changes with each startup.
fn without_meta(queue: &Queue) -> State {
    let mut chunks = queue.chunks();
    chunks.retain(|(id, _)| *id != 0);
    chunks
}

/// Publishes more. The producer must know its last sequence, unless the entry with its newest message was lost.
fn resume_producer(
    fixture: &Fixture,
    lost: &[u64],
    driver: &mut Driver,
    producer: &mut Producer,
    sent: u64,
) {
    let last = producer.last.0;
    assert!(last <= sent, "{last} of {sent}");
    let of_topic = fixture.messages.iter().filter(|((topic, _), _)| *topic == producer.topic);
    let newest = of_topic.map(|(_, acked)| acked.index).max();
    if newest.is_some_and(|newest| !lost.contains(&newest)) {
        assert_eq!(last, sent, "entries {lost:?} lost");
    }
    driver.publish(producer, &messages("more", 2));
}

fn extend_fixture(
    disk: &Disk,
    fixture: &Fixture,
    added: BTreeMap<(TopicId, Offset), AckedMessage>,
) -> Fixture {
    let old = fixture.messages.clone();
    Fixture {
        contents: disk.contents(),
        messages: old.into_iter().chain(added).collect(),
        entries: BTreeMap::new(),
    }
}

/// Returns the confirmed entries, in which invalid bytes count as corruption: all but the final commit marker.
fn all(fixture: &Fixture) -> Vec<u64> {
    let last = fixture.entries.keys().next_back().copied();
    fixture.entries.keys().copied().filter(|index| Some(*index) != last).collect()
}

#[test]
fn messages_keep_their_offsets_after_a_lost_entry_in_an_open_segment() {
    let fixture = fixture(Shutdown::Killed);
    for index in all(&fixture) {
        salvage_and_check(&fixture, &[index]);
    }
}

#[test]
fn messages_keep_their_offsets_after_a_lost_entry_in_a_sealed_segment() {
    let fixture = fixture(Shutdown::Closed);
    for index in all(&fixture) {
        salvage_and_check(&fixture, &[index]);
    }
}

#[test]
fn messages_keep_their_offsets_after_two_lost_entries() {
    for fixture in [fixture(Shutdown::Killed), fixture(Shutdown::Closed)] {
        let all = all(&fixture);
        for (nth, first) in all.iter().enumerate() {
            for second in &all[nth + 1..] {
                salvage_and_check(&fixture, &[*first, *second]);
            }
        }
    }
}
