//! The reasons why a topic file cannot be applied.

use std::fmt;

use crate::values::text;

/// The maximum number of problems that an error lists.
const LISTED_MAX: usize = 20;
const MESSAGE_CHARS_MAX: usize = 600;

#[derive(Debug)]
pub struct Problem {
    /// `None` for a problem with something that the file leaves out.
    line: Option<usize>,
    message: String,
}

/// One or more problems, in the order of their lines.
#[derive(Debug, thiserror::Error)]
pub struct Problems {
    file: String,
    problems: Vec<Problem>,
}

impl Problem {
    pub fn at(line: usize, message: &str) -> Self {
        Self { line: Some(line), ..Self::of_file(message) }
    }

    pub fn of_file(message: &str) -> Self {
        Self { line: None, message: text::short(message.as_bytes(), MESSAGE_CHARS_MAX) }
    }
}

impl Problems {
    pub fn one(file: &str, problem: Problem) -> Self {
        Self { file: file.to_owned(), problems: vec![problem] }
    }

    /// Fails if there are any problems.
    pub fn refuse(file: &str, mut problems: Vec<Problem>) -> Result<(), Self> {
        if problems.is_empty() {
            return Ok(());
        }
        problems.sort_by_key(|problem| problem.line.unwrap_or(usize::MAX));
        let file = file.to_owned();
        Err(Self { file, problems })
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.problems.len();
        let separator = if count > 1 { "\n  " } else { "" };
        if count > 1 {
            write!(f, "{count} problems; nothing was changed")?;
        }
        for Problem { line, message } in self.problems.iter().take(LISTED_MAX) {
            let line = line.map(|line| format!(":{line}")).unwrap_or_default();
            write!(f, "{separator}{}{line}: {message}", self.file)?;
        }
        if count > LISTED_MAX {
            write!(f, "{separator}and {} more", count - LISTED_MAX)?;
        }
        Ok(())
    }
}
