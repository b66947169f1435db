//! Prints a listing one page at a time, so that memory use does not grow with its length.

use millpond_api::json;
use serde::Serialize;

use super::table::Table;
use super::{Column, Format};
use crate::failure::Failure;

/// One table, or one JSON array, that spans all pages. A page may be empty.
pub struct Pages {
    format: Format,
    table: Table,
    has_rows: bool,
}

impl Pages {
    #[must_use]
    pub fn new(format: Format, columns: &[Column]) -> Self {
        Self { format, table: Table::new(columns), has_rows: false }
    }

    /// Prints a page, converting each item with the function for the format.
    pub fn print<'a, T, J: Serialize>(
        &mut self,
        items: &'a [T],
        object: impl Fn(&'a T) -> J,
        row: fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        self.print_texts(items, |item| json::value(&object(item)).to_string(), row)
    }

    /// Like [`print`](Self::print), for items whose JSON must stay as it was written.
    pub fn print_texts<'a, T>(
        &mut self,
        items: &'a [T],
        text: impl Fn(&'a T) -> String,
        row: fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        let has_rows = self.has_rows;
        self.has_rows |= !items.is_empty();
        let values = items.iter().map(text);
        match self.format {
            Format::Json => super::bytes(elements(values, has_rows).as_bytes()),
            Format::Human if items.is_empty() => Ok(()),
            Format::Human => super::rows(&mut self.table, items.iter().map(row)),
        }
    }

    /// Ends the listing. `empty` is the sentence for a table without rows.
    pub fn finish(self, empty: &str) -> Result<(), Failure> {
        match (self.format, self.has_rows) {
            (Format::Json, has_rows) => super::line(closing(has_rows)),
            (Format::Human, true) => Ok(()),
            (Format::Human, false) => super::line(empty),
        }
    }
}

/// Formats the next elements of a JSON array. `has_rows` is true if it has earlier ones.
fn elements(values: impl Iterator<Item = String>, mut has_rows: bool) -> String {
    let mut text = String::new();
    for value in values {
        text.push_str(if has_rows { ",\n" } else { "[" });
        text.push_str(&value);
        has_rows = true;
    }
    text
}

const fn closing(has_rows: bool) -> &'static str {
    if has_rows { "]" } else { "[]" }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn pages_form_one_json_array_even_if_some_are_empty() {
        for counts in [&[0][..], &[2], &[0, 1], &[1, 0, 2, 0], &[0, 0]] {
            let mut text = String::new();
            let mut sum = 0;
            for &count in counts {
                text += &elements((0..count).map(|nth| nth.to_string()), sum > 0);
                sum += count;
            }
            text += closing(sum > 0);
            let value: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(value.as_array().unwrap().len(), sum, "{text}");
        }
    }
}
