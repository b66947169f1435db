//! Parses the URL of a backup location, and builds its store from the `AWS_*` variables.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use super::BackupError;
use super::http::Connector;
use super::repository::{BACKUPS, DATA};

/// S3 allows keys of 1,024 bytes, and the longest name under a prefix has about 100.
const PREFIX_BYTES_MAX: usize = 900;
/// A request is repeated after a server error, throttling or a broken connection, for about ten seconds in all.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(3),
        base: 3.0,
    },
    max_retries: 8,
    retry_timeout: Duration::from_secs(60),
};
/// The variables that are passed on. Others, such as `AWS_BUCKET`, must not change the meaning of a URL.
const VARIABLES: [(&str, Key); 21] = [
    ("AWS_ACCESS_KEY_ID", Key::AccessKeyId),
    ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey),
    ("AWS_SESSION_TOKEN", Key::Token),
    ("AWS_DEFAULT_REGION", Key::Region),
    ("AWS_REGION", Key::Region),
    ("AWS_ENDPOINT", Key::Endpoint),
    ("AWS_ENDPOINT_URL", Key::Endpoint),
    ("AWS_ENDPOINT_URL_S3", Key::S3Endpoint),
    ("AWS_ENDPOINT_URL_STS", Key::StsEndpoint),
    (
        "AWS_VIRTUAL_HOSTED_STYLE_REQUEST",
        Key::VirtualHostedStyleRequest,
    ),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    (
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        Key::ContainerCredentialsRelativeUri,
    ),
    (
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        Key::ContainerCredentialsFullUri,
    ),
    (
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        Key::ContainerAuthorizationTokenFile,
    ),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", Key::MetadataEndpoint),
    ("AWS_CONDITIONAL_PUT", Key::ConditionalPut),
    ("AWS_DISABLE_BULK_DELETE", Key::DisableBulkDelete),
    ("AWS_UNSIGNED_PAYLOAD", Key::UnsignedPayload),
    ("AWS_REQUEST_PAYER", Key::RequestPayer),
];

/// The place where backups are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    Directory(PathBuf),
    Bucket { bucket: String, prefix: Path },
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

impl Location {
    /// Creates a directory that only its owner can read, if it is missing. A bucket must exist.
    pub(super) fn create(&self) -> Result<(), BackupError> {
        let Self::Directory(path) = self else {
            return Ok(());
        };
        // The directory itself may exist and be readable by all, so the two that hold messages and keys are private too.
        let private = [BACKUPS, DATA].map(|name| path.join(name));
        if private.iter().all(|directory| directory.is_dir()) {
            return Ok(());
        }
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        let created = private
            .iter()
            .try_for_each(|directory| builder.create(directory));
        created.map_err(|error| {
            BackupError::Location(format!("cannot create {}: {error}", path.display()))
        })?;
        // Make the new names durable. A directory that cannot be opened was not created here.
        for parent in path.ancestors() {
            let _ = std::fs::File::open(parent).and_then(|parent| parent.sync_all());
        }
        Ok(())
    }

    /// Returns the store and the prefix in it. It sends no request.
    pub(super) fn open(&self) -> Result<(Box<dyn ObjectStore>, Path), BackupError> {
        let unusable = |problem: &dyn fmt::Display| {
            BackupError::Location(format!("cannot use {self}: {problem}"))
        };
        match self {
            Self::Directory(path) => {
                std::fs::read_dir(path).map_err(|error| unusable(&error))?;
                let store =
                    LocalFileSystem::new_with_prefix(path).map_err(|error| unusable(&error))?;
                let store = store.with_fsync(true).with_automatic_cleanup(true);
                Ok((Box::new(store), Path::default()))
            }
            Self::Bucket { bucket, prefix } => {
                let variables = variables(std::env::vars_os().filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.into_string().ok()?))
                }));
                check(&variables).map_err(|problem| unusable(&problem))?;
                let ca = variables.get("AWS_CA_BUNDLE").map(PathBuf::from);
                let connector = Connector::new(ca.as_deref())
                    .map_err(|error| unusable(&format!("AWS_CA_BUNDLE: {error}")))?;
                let mut builder = AmazonS3Builder::new()
                    .with_bucket_name(bucket)
                    .with_retry(RETRY)
                    .with_http_connector(connector);
                for (name, key) in VARIABLES {
                    if let Some(value) = variables.get(name) {
                        builder = builder.with_config(key, value);
                    }
                }
                let store = builder.build().map_err(|error| unusable(&error))?;
                Ok((Box::new(store), prefix.clone()))
            }
        }
    }
}

/// Keeps the `AWS_*` variables that have a value, without the white space that a file from Windows leaves around it.
fn variables(all: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    all.filter(|(name, value)| name.starts_with("AWS_") && !value.trim().is_empty())
        .map(|(name, value)| (name, value.trim().to_owned()))
        .collect()
}

/// Checks the variables before the library sees them, because it panics over some values and quotes others.
fn check(variables: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, _) in VARIABLES {
        let Some(value) = variables.get(name).filter(|_| !name.ends_with("_FILE")) else {
            continue;
        };
        if !value.chars().all(|c| c.is_ascii_graphic()) {
            return Err(format!(
                "{name} has a space or a character that is not ASCII"
            ));
        }
        if name.ends_with("REGION")
            && !value
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        {
            return Err(format!("{name} must be a name such as eu-west-1"));
        }
        let is_plain =
            |url: url::Url| matches!(url.scheme(), "http" | "https") && url.query().is_none();
        let is_url = || {
            !value.contains(['@', '#'])
                && value.parse::<hyper::Uri>().is_ok()
                && value.parse().is_ok_and(is_plain)
        };
        if name.contains("ENDPOINT") && !is_url() {
            return Err(format!(
                "{name} must be an http or https URL without a user name or a query"
            ));
        }
    }
    check_identity_receiver(variables)?;
    // Without these, the library would ask the instance metadata service, which hangs on most machines.
    let sources: [&[&str]; 4] = [
        &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
        &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
        &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
        &[
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ],
    ];
    let is_set = |names: &&[&str]| names.iter().all(|name| variables.contains_key(*name));
    let metadata = variables.get("AWS_EC2_METADATA_DISABLED");
    if sources.iter().any(is_set)
        || metadata.is_some_and(|value| value.eq_ignore_ascii_case("false"))
    {
        return Ok(());
    }
    Err(
        "there are no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         AWS_EC2_METADATA_DISABLED=false to use the role of an EC2 instance"
            .to_owned(),
    )
}

/// Refuses to send a web identity token to Amazon when the endpoint for all services is another store's. The library
/// applies that endpoint to S3 alone.
fn check_identity_receiver(variables: &BTreeMap<String, String>) -> Result<(), String> {
    let has = |name| variables.contains_key(name);
    let is_exchanged =
        has("AWS_WEB_IDENTITY_TOKEN_FILE") && has("AWS_ROLE_ARN") && !has("AWS_ACCESS_KEY_ID");
    let is_other_store = |name: &&str| {
        let url = variables
            .get(*name)
            .and_then(|value| url::Url::parse(value).ok());
        url.is_some_and(|url| {
            !url.host_str()
                .is_some_and(|host| host.ends_with(".amazonaws.com"))
        })
    };
    match ["AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
        .into_iter()
        .find(is_other_store)
    {
        Some(name) if is_exchanged && !has("AWS_ENDPOINT_URL_STS") => Err(format!(
            "{name} names another store, but the web identity token would go to Amazon; set AWS_ENDPOINT_URL_STS to \
             the service that should get it"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_forms_of_url_are_accepted() {
        let shown = |text: &str| {
            text.parse::<Location>()
                .map(|location| location.to_string())
        };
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

    #[test]
    fn missing_credentials_and_malformed_values_are_refused_without_being_quoted() {
        let checked = |pairs: &[(&str, &str)]| {
            let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            check(&variables(pairs.iter().map(owned)))
        };
        let (id, secret) = (
            ("AWS_ACCESS_KEY_ID", "id\r"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
        );
        assert_eq!(
            checked(&[id, secret, ("AWS_ENDPOINT_URL", "http://127.0.0.1:9")]),
            Ok(())
        );
        assert!(checked(&[]).unwrap_err().contains("no credentials"));
        assert!(checked(&[id, ("AWS_SECRET_ACCESS_KEY", " ")]).is_err());
        for bad in [
            ("AWS_SESSION_TOKEN", "hunter2\nx"),
            ("AWS_REGION", "hunter2/"),
            ("AWS_ENDPOINT_URL", "hunter2:9000"),
            ("AWS_ENDPOINT_URL", "http://u:hunter2@127.0.0.1"),
        ] {
            let error = checked(&[id, secret, bad]).unwrap_err();
            assert!(
                error.contains(bad.0) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }

    #[test]
    fn messages_and_keys_are_private_in_a_directory_that_already_exists() {
        use std::os::unix::fs::PermissionsExt;
        let root = tempfile::tempdir().unwrap();
        Location::Directory(root.path().to_owned())
            .create()
            .unwrap();
        for name in [BACKUPS, DATA] {
            let mode = root
                .path()
                .join(name)
                .metadata()
                .unwrap()
                .permissions()
                .mode();
            assert_eq!(mode & 0o777, 0o700);
        }
    }

    #[test]
    fn the_identity_token_for_another_store_needs_an_explicit_receiver() {
        let checked = |endpoints: &[(&str, &str)]| {
            let role = [
                ("AWS_WEB_IDENTITY_TOKEN_FILE", "token"),
                ("AWS_ROLE_ARN", "role"),
            ];
            let all = role.iter().chain(endpoints);
            check(&variables(all.map(|(name, value)| {
                ((*name).to_owned(), (*value).to_owned())
            })))
        };
        let store = ("AWS_ENDPOINT_URL", "https://store.test");
        assert!(
            checked(&[store])
                .unwrap_err()
                .contains("set AWS_ENDPOINT_URL_STS")
        );
        assert_eq!(checked(&[store, ("AWS_ENDPOINT_URL_STS", store.1)]), Ok(()));
        assert_eq!(checked(&[("AWS_ENDPOINT_URL_S3", store.1)]), Ok(()));
        assert_eq!(
            checked(&[(store.0, "https://s3.eu-west-1.amazonaws.com")]),
            Ok(())
        );
    }
}
