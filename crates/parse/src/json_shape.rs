//! Measures JSON text without building it, so that a reader can refuse what would fill memory.
//!
//! A parsed value takes up to hundreds of times the memory of its shortest text, so a limit on the text's length is not
//! enough. Syntax errors are left to the parser.

/// The measurements of the text so far.
#[derive(Clone, Debug, Default)]
pub struct JsonShape {
    /// The number of arrays, objects and commas, which is about the number of values.
    pub values: usize,
    /// The deepest nesting of arrays and objects.
    pub depth_max: usize,
    /// The length of all strings, with each escape counted as one byte.
    pub string_bytes: usize,
    depth: usize,
    state: State,
}

#[derive(Copy, Clone, Debug, Default)]
enum State {
    #[default]
    Outside,
    InString,
    AfterBackslash,
    /// In a `\u` escape, with this many digits left.
    InDigits(u8),
}

impl JsonShape {
    /// Measures the next part of the text, which may be split anywhere.
    pub fn add(&mut self, text: &[u8]) {
        for byte in text {
            match (self.state, byte) {
                (State::Outside, b'"') => self.state = State::InString,
                (State::Outside, b'[' | b'{') => {
                    self.values += 1;
                    self.depth += 1;
                    self.depth_max = self.depth_max.max(self.depth);
                }
                (State::Outside, b']' | b'}') => self.depth = self.depth.saturating_sub(1),
                (State::Outside, b',') => self.values += 1,
                (State::Outside, _) => {}
                (State::InString, b'"') => self.state = State::Outside,
                (State::InString, b'\\') => self.state = State::AfterBackslash,
                (State::AfterBackslash, b'u') => self.state = State::InDigits(4),
                (State::InDigits(left @ 2..), _) => self.state = State::InDigits(left - 1),
                (State::InString | State::AfterBackslash | State::InDigits(_), _) => {
                    self.string_bytes += 1;
                    self.state = State::InString;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_counts_only_outside_strings_wherever_the_text_is_split() {
        let text = br#"{"a":["\\","\"[,\u0041",[]],"b":{}}"#;
        for at in 0..text.len() {
            let mut shape = JsonShape::default();
            shape.add(&text[..at]);
            shape.add(&text[at..]);
            assert_eq!((shape.values, shape.depth_max, shape.string_bytes), (7, 3, 7));
        }
    }
}
