//! Reads certificates, private keys and API tokens in the forms that editors, shells and other tools leave them in.
//!
//! The broker and the client decide what to trust, and [`chain`] checks a server's certificate against that.

pub mod chain;
pub mod pem;
mod roots;
pub mod token;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

pub use self::roots::Roots;

/// The largest file that is read, 4 MiB. A bundle of all public CAs has about 220 KiB.
pub const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads a certificate, key or token file.
///
/// # Errors
/// The file cannot be read, or is larger than [`FILE_BYTES_MAX`].
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(FILE_BYTES_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        let text = format!(
            "it is larger than {} MiB, the limit for certificates, keys and tokens; check the path",
            FILE_BYTES_MAX >> 20
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Returns the ASCII characters of a text file.
///
/// PEM and tokens are pure ASCII. Dropping all other bytes and NULs therefore decodes UTF-8, UTF-16 and UTF-32 of either
/// byte order, and removes byte-order marks wherever concatenation has put them.
fn ascii_text(bytes: &[u8]) -> String {
    let ascii = bytes.iter().filter(|byte| matches!(byte, 1..=127));
    ascii.map(|byte| char::from(*byte)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_over_the_limit_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(FILE_BYTES_MAX).unwrap();
        assert!(read_file(file.path()).is_ok());
        file.as_file().set_len(FILE_BYTES_MAX + 1).unwrap();
        let error = read_file(file.path()).unwrap_err();
        assert!(error.to_string().contains("4 MiB"), "{error}");
    }
}
