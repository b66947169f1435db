//! The URL of a backup location.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use object_store::path::Path;

/// S3 allows keys of 1,024 bytes, and the longest name under a prefix has about 100.
const PREFIX_BYTES_MAX: usize = 900;

/// The place where backups are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory on this machine.
    Directory(PathBuf),
    /// A bucket of an object store that speaks the S3 API.
    Bucket {
        /// The name of the bucket.
        bucket: String,
        /// The start of every key.
        prefix: Path,
    },
}

impl FromStr for Location {
    type Err = &'static str;

    /// Parses `file:///DIR` or `s3://BUCKET/PREFIX`. The error does not quote the text, which may hold a secret.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMS: &str = "must be file:///DIR, with an absolute path, or s3://BUCKET/PREFIX";
        let (scheme, rest) = text.trim().split_once("://").ok_or(FORMS)?;
        if rest.contains(['?', '#']) || rest.contains(char::is_control) {
            return Err("must not contain `?`, `#` or control characters");
        }
        if scheme.eq_ignore_ascii_case("file") {
            let url = url::Url::parse(text).map_err(|_| FORMS)?;
            return url.to_file_path().map(Self::Directory).map_err(|()| FORMS);
        }
        if !scheme.eq_ignore_ascii_case("s3") {
            return Err(FORMS);
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if !(3..=63).contains(&bucket.len()) || !bucket.chars().all(is_plain) {
            return Err(
                "must name a bucket of 3 to 63 letters, digits, dots and dashes; credentials and the endpoint go into \
                 AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL",
            );
        }
        match Path::parse(prefix) {
            Ok(prefix) if prefix.as_ref().len() <= PREFIX_BYTES_MAX => {
                let bucket = bucket.to_owned();
                Ok(Self::Bucket { bucket, prefix })
            }
            _ => Err("must have a prefix of at most 900 bytes, without `//`, `.` or `..` in it"),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Directory(path) => format!("file://{}", path.display()),
            Self::Bucket { bucket, prefix } => format!("s3://{bucket}/{prefix}"),
        };
        f.write_str(text.trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_forms_of_url_are_accepted() {
        let shown = |text: &str| text.parse::<Location>().map(|location| location.to_string());
        assert_eq!(shown("s3://bucket").unwrap(), "s3://bucket");
        assert_eq!(shown(" S3://bucket/a b/c/\r").unwrap(), "s3://bucket/a b/c");
        assert_eq!(shown("file:///a%20b/c/").unwrap(), "file:///a b/c");
        let long = format!("s3://bucket/{}", "p".repeat(901));
        #[rustfmt::skip]
        let refused = [
            "", "/dir", "file://dir/sub", "gs://bucket", "s3://", "s3://key:secret@bucket", "s3://host:9000/bucket",
            "s3://bucket/a/../b", "s3://bucket/a//b", "s3://bucket?secret=1", &long,
        ];
        for text in refused {
            assert!(shown(text).is_err(), "{text}");
        }
    }
}
