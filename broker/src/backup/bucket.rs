//! Builds the store for an S3 bucket from the `AWS_*` variables.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_net::credentials::{pem, read_file};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};

use super::transport::{Connector, RETRY};
use crate::outbound::Roots;

/// The variables that are passed on. Others, such as `AWS_BUCKET`, must not change the meaning of a URL.
const VARIABLES: [(&str, Key); 22] = [
    ("AWS_ACCESS_KEY_ID", Key::AccessKeyId),
    ("AWS_SECRET_ACCESS_KEY", Key::SecretAccessKey),
    ("AWS_SESSION_TOKEN", Key::Token),
    ("AWS_DEFAULT_REGION", Key::Region),
    ("AWS_REGION", Key::Region),
    ("AWS_ENDPOINT", Key::Endpoint),
    ("AWS_ENDPOINT_URL", Key::Endpoint),
    ("AWS_ENDPOINT_URL_S3", Key::S3Endpoint),
    ("AWS_ENDPOINT_URL_STS", Key::StsEndpoint),
    ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", Key::VirtualHostedStyleRequest),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", Key::WebIdentityTokenFile),
    ("AWS_ROLE_ARN", Key::RoleArn),
    ("AWS_ROLE_SESSION_NAME", Key::RoleSessionName),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", Key::ContainerCredentialsRelativeUri),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", Key::ContainerCredentialsFullUri),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", Key::ContainerAuthorizationTokenFile),
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", Key::MetadataEndpoint),
    ("AWS_CONDITIONAL_PUT", Key::ConditionalPut),
    ("AWS_DISABLE_BULK_DELETE", Key::DisableBulkDelete),
    ("AWS_UNSIGNED_PAYLOAD", Key::UnsignedPayload),
    ("AWS_REQUEST_PAYER", Key::RequestPayer),
    (CHECKSUM, Key::Checksum),
];
const CHECKSUM: &str = "AWS_CHECKSUM_ALGORITHM";
const ENCRYPTION: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const CUSTOMER_KEY: &str = "AWS_SSE_CUSTOMER_KEY_BASE64";
/// The details of encryption, and the values of [`ENCRYPTION`] to which each applies.
const ENCRYPTION_DETAILS: [(&str, &[&str]); 3] = [
    ("AWS_SSE_KMS_KEY_ID", &["aws:kms", "aws:kms:dsse"]),
    ("AWS_SSE_BUCKET_KEY_ENABLED", &["aws:kms"]),
    (CUSTOMER_KEY, &["sse-c"]),
];

/// Returns the store, or the problem with the environment. It sends no request.
pub(super) fn open(bucket: &str) -> Result<AmazonS3, String> {
    let variables =
        variables(std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }));
    check(&variables)?;
    let read = |path: &String| {
        let bytes = read_file(Path::new(path))?;
        pem::certificates(&bytes).map_err(io::Error::other)
    };
    let ca = variables.get("AWS_CA_BUNDLE").map(read).transpose();
    let roots = Roots::new(ca.map_err(|error| format!("AWS_CA_BUNDLE: {error}"))?);
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_retry(RETRY)
        .with_http_connector(Connector(roots.into_tls().with_no_client_auth()));
    if wants_checksum(&variables) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, key) in keys() {
        if let Some(value) = variables.get(name) {
            builder = builder.with_config(key, value);
        }
    }
    builder.build().map_err(|error| error.to_string())
}

/// Returns every variable that is passed on, with its key. The library does not export the keys for encryption.
fn keys() -> impl Iterator<Item = (&'static str, Key)> {
    let encryption = ENCRYPTION_DETAILS.map(|(name, _)| name);
    let encryption = encryption.into_iter().chain([ENCRYPTION]).map(|name| {
        let key = name.to_lowercase().parse();
        (name, key.expect("the library knows these names"))
    });
    VARIABLES.into_iter().chain(encryption)
}

/// Keeps the `AWS_*` variables that have a value, without the white space that a file from Windows leaves around it.
fn variables(all: impl Iterator<Item = (String, String)>) -> BTreeMap<String, String> {
    all.filter(|(name, value)| name.starts_with("AWS_") && !value.trim().is_empty())
        .map(|(name, value)| (name, value.trim().to_owned()))
        .collect()
}

/// Checks the variables before the library sees them, because it panics over some values and quotes others.
fn check(variables: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, _) in keys() {
        let Some(value) = variables.get(name).filter(|_| !name.ends_with("_FILE")) else {
            continue;
        };
        if !value.chars().all(|c| c.is_ascii_graphic()) {
            return Err(format!("{name} has a space or a character that is not ASCII"));
        }
        if name.ends_with("REGION")
            && !value.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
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
    check_uploads(variables)?;
    // Without these, the library would ask the instance metadata service, which hangs on most machines.
    let sources: [&[&str]; 4] = [
        &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
        &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
        &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
        &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    ];
    let is_set = |names: &&[&str]| names.iter().all(|name| variables.contains_key(*name));
    let metadata = variables.get("AWS_EC2_METADATA_DISABLED");
    if sources.iter().any(is_set)
        || metadata.is_some_and(|value| value.eq_ignore_ascii_case("false"))
    {
        return Ok(());
    }
    Err("there are no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         AWS_EC2_METADATA_DISABLED=false to use the role of an EC2 instance"
        .to_owned())
}

/// Checks the settings for checksums and encryption. The library would ignore a key that has no kind of encryption.
fn check_uploads(variables: &BTreeMap<String, String>) -> Result<(), String> {
    let get = |name| variables.get(name).map(String::as_str);
    if get(CHECKSUM).is_some_and(|name| name.parse::<Checksum>().is_err()) {
        return Err(format!("{CHECKSUM} must be sha256 or crc64nvme"));
    }
    let kind = get(ENCRYPTION);
    if !matches!(kind, None | Some("AES256" | "aws:kms" | "aws:kms:dsse" | "sse-c")) {
        return Err(format!("{ENCRYPTION} must be AES256, aws:kms, aws:kms:dsse or sse-c"));
    }
    for (name, kinds) in ENCRYPTION_DETAILS {
        if get(name).is_some() && !kinds.contains(&kind.unwrap_or_default()) {
            return Err(format!("{name} needs {ENCRYPTION}={}", kinds[0]));
        }
    }
    let key = get(CUSTOMER_KEY).and_then(|key| STANDARD.decode(key).ok());
    if kind == Some("sse-c") && key.is_none_or(|key| key.len() != 32) {
        Err(format!("{CUSTOMER_KEY} must be 32 bytes in base64"))
    } else {
        Ok(())
    }
}

/// Returns whether uploads get a checksum without [`CHECKSUM`]. Object Lock needs one, but some stores refuse it.
fn wants_checksum(variables: &BTreeMap<String, String>) -> bool {
    if let Some(when) = variables.get("AWS_REQUEST_CHECKSUM_CALCULATION") {
        return when.eq_ignore_ascii_case("when_supported");
    }
    let endpoints = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
    let endpoint = endpoints.iter().find_map(|name| variables.get(*name));
    !endpoint.is_some_and(|url| is_other_store(url))
}

fn is_other_store(url: &str) -> bool {
    let is_amazon = |host: &str| host.ends_with(".amazonaws.com");
    url::Url::parse(url).is_ok_and(|url| !url.host_str().is_some_and(is_amazon))
}

/// Refuses to send a web identity token to Amazon when the endpoint for all services is another store's. The library
/// applies that endpoint to S3 alone.
fn check_identity_receiver(variables: &BTreeMap<String, String>) -> Result<(), String> {
    let has = |name| variables.contains_key(name);
    let is_exchanged =
        has("AWS_WEB_IDENTITY_TOKEN_FILE") && has("AWS_ROLE_ARN") && !has("AWS_ACCESS_KEY_ID");
    match ["AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
        .into_iter()
        .find(|name| variables.get(*name).is_some_and(|url| is_other_store(url)))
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
    fn missing_credentials_and_malformed_values_are_refused_without_being_quoted() {
        let checked = |pairs: &[(&str, &str)]| {
            let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            check(&variables(pairs.iter().map(owned)))
        };
        let id = ("AWS_ACCESS_KEY_ID", "id\r");
        let secret = ("AWS_SECRET_ACCESS_KEY", "s");
        assert_eq!(checked(&[id, secret, ("AWS_ENDPOINT_URL", "http://127.0.0.1:9")]), Ok(()));
        assert!(checked(&[]).unwrap_err().contains("no credentials"));
        assert!(checked(&[id, ("AWS_SECRET_ACCESS_KEY", " ")]).is_err());
        for bad in [
            ("AWS_SESSION_TOKEN", "hunter2\nx"),
            ("AWS_REGION", "hunter2/"),
            (CHECKSUM, "hunter2"),
            (ENCRYPTION, "hunter2"),
            ("AWS_SSE_KMS_KEY_ID", "hunter2"),
            (CUSTOMER_KEY, "hunter2"),
            ("AWS_ENDPOINT_URL", "hunter2:9000"),
            ("AWS_ENDPOINT_URL", "http://u:hunter2@127.0.0.1"),
        ] {
            let error = checked(&[id, secret, bad]).unwrap_err();
            assert!(error.contains(bad.0) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn uploads_to_amazon_have_a_checksum_by_default() {
        let wanted =
            |name: &str, value: &str| wants_checksum(&[(name.into(), value.into())].into());
        assert!(wanted("AWS_REGION", "eu-west-1"));
        assert!(wanted("AWS_ENDPOINT_URL", "https://s3.amazonaws.com"));
        assert!(!wanted("AWS_ENDPOINT_URL_S3", "https://store.test"));
        assert!(!wanted("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required"));
    }

    #[test]
    fn the_identity_token_for_another_store_needs_an_explicit_receiver() {
        let checked = |endpoints: &[(&str, &str)]| {
            let role = [("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), ("AWS_ROLE_ARN", "role")];
            let all = role.iter().chain(endpoints);
            check(&variables(all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))))
        };
        let store = ("AWS_ENDPOINT_URL", "https://store.test");
        assert!(checked(&[store]).unwrap_err().contains("set AWS_ENDPOINT_URL_STS"));
        assert_eq!(checked(&[store, ("AWS_ENDPOINT_URL_STS", store.1)]), Ok(()));
        assert_eq!(checked(&[("AWS_ENDPOINT_URL_S3", store.1)]), Ok(()));
        assert_eq!(checked(&[(store.0, "https://s3.eu-west-1.amazonaws.com")]), Ok(()));
    }
}
