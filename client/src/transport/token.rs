//! The API token that the client presents: given as text, or read from a file.

use std::fmt;
use std::path::PathBuf;

use millpond_net::credentials::{read_file, token};

use crate::error::Error;

#[derive(Clone)]
pub enum Token {
    Text(String),
    File(PathBuf),
}

impl Token {
    /// Returns the token without surrounding white space. Blocks on file I/O.
    pub fn load(&self) -> Result<String, Error> {
        let path = match self {
            Self::Text(text) => return Ok(token::trim(text).to_owned()),
            Self::File(path) => path,
        };
        let unusable = |cause: String| Error::TokenFile { path: path.clone(), cause };
        let bytes = read_file(path).map_err(|error| unusable(error.to_string()))?;
        token::from_file(&bytes).map_err(|error| unusable(error.to_string()))
    }

    /// Returns true if loading it again may give another token. A pipe can be read only once.
    pub fn can_change(&self) -> bool {
        matches!(self, Self::File(path) if path.is_file())
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("***"),
            Self::File(path) => path.fmt(f),
        }
    }
}
