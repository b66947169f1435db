//! Tests a batch of messages against many filters, without parsing their headers again for each.

use super::{Filter, value_of};
use crate::content::message::MessageView;

/// The number of names whose values a batch keeps. Each takes 16 bytes per message.
const COLUMNS_MAX: usize = 32;

/// Messages, and their values for the names that filters have tested so far.
#[derive(Debug)]
pub struct FilterBatch<'a> {
    messages: &'a [MessageView<'a>],
    columns: Vec<(String, Vec<Option<&'a [u8]>>)>,
}

impl<'a> FilterBatch<'a> {
    #[must_use]
    pub fn new(messages: &'a [MessageView<'a>]) -> Self {
        let columns = Vec::new();
        Self { messages, columns }
    }

    /// Returns a word for every 64 messages, whose bit `n` is set if the `n`th of them matches.
    pub fn matches(&mut self, filter: &Filter) -> Vec<u64> {
        let all = |messages: &[_]| u64::MAX >> (64 - messages.len());
        let mut words = Vec::from_iter(self.messages.chunks(64).map(all));
        for condition in &filter.0 {
            let column = self.column(&condition.name);
            for (word, values) in words.iter_mut().zip(column.chunks(64)) {
                let holds = values.iter().map(|value| condition.test.holds(*value));
                *word &= holds.rev().fold(0, |bits, bit| bits << 1 | u64::from(bit));
            }
        }
        words
    }

    fn column(&mut self, name: &str) -> &[Option<&'a [u8]>] {
        let known = self.columns.iter().position(|(known, _)| known == name);
        let at = known.unwrap_or_else(|| {
            self.columns.truncate(COLUMNS_MAX - 1);
            let values = self.messages.iter().map(|one| value_of(name, one, &[]));
            self.columns.push((name.to_owned(), values.collect()));
            self.columns.len() - 1
        });
        &self.columns[at].1
    }
}
