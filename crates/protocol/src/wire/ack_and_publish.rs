//! The request that acknowledges a message and publishes others, its *outputs*, atomically. It needs protocol version
//! 2.
//!
//! Each request has a stream of its own, so that settlements never wait behind its payloads:
//!
//! ```text
//! client: AckAndPublish, Outputs        broker: StepResult or Error
//! ```

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::basics::limits::{ACK_OUTPUT_BYTES_MAX, ACK_OUTPUT_TOPICS_MAX, ACK_OUTPUTS_MAX};
use crate::basics::name::check_topic;
use crate::wire::control::{LeaseName, MessageState, SessionResume};
use crate::{ErrorCode, Message, Offset, Sequence, WireError};

/// The first frame of a request's stream. An `Outputs` frame follows, with the encoded messages and nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckAndPublish {
    pub topic: String,
    pub subscription: String,
    /// The session that holds the lease.
    pub session: SessionResume,
    pub lease: LeaseName,
    /// The different topics of the outputs, in their order, each with its number of messages.
    pub topics: Vec<(String, u32)>,
}

/// The result of a request, unless its outputs were refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckAndPublishResult {
    /// The message is finished, and the outputs are durable.
    Done {
        /// Together they cover every output, in order.
        runs: Vec<OutputRun>,
        /// An earlier copy of this request took effect, and this is its result.
        is_resent: bool,
    },
    /// The message is finished already, or an ack with this lease would not count. This request published nothing.
    LeaseLost {
        state: MessageState,
        /// An earlier copy of this request may have taken effect, so long ago that the broker no longer knows.
        may_be_forgotten: bool,
    },
}

/// Consecutive outputs with consecutive offsets.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputRun {
    pub offset: Offset,
    pub count: u32,
    /// They were not stored, because the messages at these offsets had claimed their keys.
    pub is_repeat: bool,
}

/// The outputs of a request, encoded and grouped by topic. Their sequences count from 1 through all topics.
#[derive(Clone, Debug)]
pub struct Outputs {
    pub topics: Vec<(String, u32)>,
    pub messages: Bytes,
    /// For each encoded message, its index in the list that was given.
    indexes: Vec<usize>,
}

impl Outputs {
    /// Encodes messages that have passed [`Message::check`]. Those of one topic keep their order.
    pub fn encode(outputs: &[(String, Message)]) -> Result<Self, WireError> {
        let bytes = outputs.iter().map(|(_, message)| message.encoded_bytes()).sum();
        let mut indexes: Vec<_> = (0..outputs.len()).collect();
        indexes.sort_by_key(|index| &outputs[*index].0);
        let groups = indexes.chunk_by(|a, b| outputs[*a].0 == outputs[*b].0);
        let count = |group: &[usize]| u32::try_from(group.len()).unwrap_or(u32::MAX);
        let topics =
            Vec::from_iter(groups.map(|group| (outputs[group[0]].0.clone(), count(group))));
        check_outputs(&topics, bytes)?;
        let mut messages = BytesMut::with_capacity(bytes);
        for (sequence, index) in (1..).zip(&indexes) {
            outputs[*index].1.encode(Sequence(sequence), &mut messages);
        }
        let messages = messages.freeze();
        Ok(Self { topics, messages, indexes })
    }

    /// Returns the position of each output among the encoded messages, in the order in which they were given.
    pub(crate) fn places(&self) -> Vec<u32> {
        let mut places = vec![0; self.indexes.len()];
        for (place, index) in (0..).zip(&self.indexes) {
            places[*index] = place;
        }
        places
    }

    /// Returns the offset of each output and whether it was a repeat, in the order in which they were given. Returns
    /// `None` unless the runs cover exactly these outputs.
    #[must_use]
    pub fn results(&self, runs: &[OutputRun]) -> Option<Vec<(Offset, bool)>> {
        let mut found = runs.iter().flat_map(|run| {
            (0..run.count)
                .map(|nth| (Offset(run.offset.0.saturating_add(nth.into())), run.is_repeat))
        });
        let mut results = vec![(Offset(0), false); self.indexes.len()];
        for index in &self.indexes {
            results[*index] = found.next()?;
        }
        found.next().is_none().then_some(results)
    }
}

/// Checks the topics and the total size of a request's outputs, and returns the number of messages.
pub fn check_outputs(topics: &[(String, u32)], bytes: usize) -> Result<u32, WireError> {
    let count: u64 = topics.iter().map(|(_, count)| u64::from(*count)).sum();
    if count > ACK_OUTPUTS_MAX.into()
        || bytes > ACK_OUTPUT_BYTES_MAX
        || topics.len() > ACK_OUTPUT_TOPICS_MAX
    {
        let text = format!(
            "the request would publish {count} messages of {bytes} bytes to {} topics, but the limits are \
             {ACK_OUTPUTS_MAX} messages, {ACK_OUTPUT_BYTES_MAX} bytes and {ACK_OUTPUT_TOPICS_MAX} topics; publish less with it",
            topics.len()
        );
        return Err(WireError::new(ErrorCode::TooLarge, text));
    }
    for (nth, (name, count)) in topics.iter().enumerate() {
        check_topic(name)
            .map_err(|error| WireError::new(ErrorCode::InvalidName, error.to_string()))?;
        if *count == 0 || topics[..nth].iter().any(|(earlier, _)| earlier == name) {
            let text = format!("topic {name:?} must be listed once, with at least one message");
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
    }
    Ok(count as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(topics: impl IntoIterator<Item = impl ToString>) -> Result<Outputs, ErrorCode> {
        let outputs = topics.into_iter().map(|topic| (topic.to_string(), Message::new("x")));
        Outputs::encode(&Vec::from_iter(outputs)).map_err(|error| error.code)
    }

    #[test]
    fn results_return_to_the_order_of_the_request() {
        let outputs = to(["b", "a", "b"]).unwrap();
        assert_eq!(outputs.topics, [("a".to_owned(), 1), ("b".to_owned(), 2)]);
        let run = |offset, count, is_repeat| OutputRun { offset: Offset(offset), count, is_repeat };
        let runs = [run(7, 1, true), run(20, 2, false)];
        let expected =
            [(20, false), (7, true), (21, false)].map(|(at, is_repeat)| (Offset(at), is_repeat));
        assert_eq!(outputs.results(&runs).unwrap(), expected);
        assert_eq!(outputs.results(&runs[..1]), None);
        assert_eq!(outputs.results(&[run(0, u32::MAX, false)]), None);
    }

    #[test]
    fn outputs_are_limited_in_number_topics_and_size() {
        assert!(to(["t"; 1_000]).is_ok() && to(0..16).is_ok());
        assert_eq!(to(["t"; 1_001]).unwrap_err(), ErrorCode::TooLarge);
        assert_eq!(to(0..17).unwrap_err(), ErrorCode::TooLarge);
        assert_eq!(to(["a b"]).unwrap_err(), ErrorCode::InvalidName);
        let twice = [("a".to_owned(), 1), ("a".to_owned(), 1)];
        assert_eq!(check_outputs(&twice, 0).unwrap_err().code, ErrorCode::Malformed);
        let too_large = check_outputs(&twice[..1], ACK_OUTPUT_BYTES_MAX + 1);
        assert_eq!(too_large.unwrap_err().code, ErrorCode::TooLarge);
    }
}
