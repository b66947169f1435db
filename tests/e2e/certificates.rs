//! Certificates and keys as operators have them: each works, or fails with its cause.

use millpond_broker::{EmbeddedBroker, StartError};
use millpond_client::{Client, Error};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tempfile::TempDir;

struct Identity {
    cert: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

fn params(common_name: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

/// Returns the parameters that `openssl req -x509` uses.
fn ca_params(common_name: &str, names: &[&str]) -> CertificateParams {
    let mut params = params(common_name, names);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn issue(params: CertificateParams, parent: Option<&Identity>) -> Identity {
    let key = KeyPair::generate().unwrap();
    let cert = match parent {
        Some(parent) => params.signed_by(&key, &parent.issuer),
        None => params.self_signed(&key),
    };
    Identity {
        cert: cert.unwrap().pem(),
        key: key.serialize_pem(),
        issuer: Issuer::new(params, key),
    }
}

async fn serve(cert: &str, key: &str) -> Result<(EmbeddedBroker, TempDir), StartError> {
    let files = TempDir::new().unwrap();
    let write = |name, text| {
        let path = files.path().join(name);
        std::fs::write(&path, text).unwrap();
        Some(path)
    };
    let started = EmbeddedBroker::start_with(|config| {
        config.shutdown_grace_ms = 100;
        config.tls.cert = write("cert", cert);
        config.tls.key = write("key", key);
    });
    Ok((started.await?, files))
}

async fn connect(broker: &EmbeddedBroker, host: &str, ca: &str) -> Result<(), Error> {
    let url = format!("{host}:{}", broker.broker().listen_addr().port());
    let client = Client::builder().ca_pem(ca).connect(&url).await?;
    client.ping().await
}

async fn rejection(broker: &EmbeddedBroker, ca: &str) -> String {
    match connect(broker, "127.0.0.1", ca).await {
        Err(Error::Tls(text)) => text,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_reversed_chain_with_its_key_in_one_windows_file_works() {
    let root = issue(ca_params("root", &[]), None);
    let middle = issue(ca_params("middle", &[]), Some(&root));
    let own = issue(params("broker", &["127.0.0.1"]), Some(&middle));
    let windows = |text: String| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let file = windows([&*root.cert, &middle.cert, &own.key, &own.cert].concat());
    let (broker, _files) = serve(&file, &file).await.unwrap();
    for host in ["127.0.0.1", "localhost"] {
        connect(&broker, host, &windows(root.cert.clone())).await.unwrap();
    }
    let error = rejection(&broker, &own.cert).await;
    assert!(error.contains("the CA that signed it"), "{error}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_self_signed_ca_certificate_is_trusted_only_if_it_is_the_one_given() {
    let own = issue(ca_params("localhost", &["localhost"]), None);
    let lookalike = issue(ca_params("localhost", &["localhost"]), None);
    let (broker, _files) = serve(&own.cert, &own.key).await.unwrap();
    connect(&broker, "127.0.0.1", &own.cert).await.unwrap();
    let error = rejection(&broker, &lookalike.cert).await;
    assert!(error.contains("pass that same certificate"), "{error}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_self_signed_certificate_is_still_checked_for_names_and_dates() {
    let mut expired = ca_params("localhost", &["localhost"]);
    expired.not_after = date_time_ymd(2001, 1, 1);
    for (params, cause) in [
        (expired, "has expired"),
        (ca_params("localhost", &[]), "-addext subjectAltName=IP:127.0.0.1"),
        (ca_params("a", &["a.test", "127.0.0.2"]), "only for a.test, 127.0.0.2;"),
    ] {
        let own = issue(params, None);
        let (broker, _files) = serve(&own.cert, &own.key).await.unwrap();
        let error = rejection(&broker, &own.cert).await;
        assert!(error.starts_with("the broker's certificate"), "{error}");
        assert!(error.contains(cause), "{error}");
        broker.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn unusable_files_fail_startup_with_their_cause() {
    let own = issue(params("a", &["localhost"]), None);
    let other = issue(params("b", &["localhost"]), None);
    let encrypted = own.key.replace("PRIVATE", "ENCRYPTED PRIVATE");
    for (cert, key, cause) in [
        (&own.key, &own.cert, "swap `tls.cert` and `tls.key`"),
        (&own.cert, &own.cert, "a certificate, not a private key"),
        (&own.cert, &other.key, "does not match any certificate"),
        (&own.cert, &encrypted, "remove the passphrase"),
    ] {
        let error = serve(cert, key).await.err().unwrap().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
