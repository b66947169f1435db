//! Tests the rules for URLs without connecting, and the clients against servers on loopback.

use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::config::{ConfigError, PushConfig};

const OK: &str = "HTTP/1.1 204 No Content\r\n\r\n";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns rules that have loaded no certificate, so that the tests do not depend on the system's.
fn allowing(list: &[&str]) -> Origins {
    let allowed = list.iter().map(|text| Allowed::parse(text).unwrap());
    Origins(Arc::new(Rules { allowed: allowed.collect(), ..Rules::default() }))
}

fn load(text: &str) -> Result<Origins, ConfigError> {
    toml::from_str::<PushConfig>(text).unwrap().load()
}

/// Checks that a URL is refused for `cause`, without its path.
fn assert_refused(origins: &Origins, origin: &str, cause: &str) {
    let url = format!("{origin}/hunter?hunter");
    let error = origins.check(&url).unwrap_err();
    assert!(error.contains(cause), "{origin}: {error}");
    assert!(!error.contains("hunter"), "{error}");
    assert_eq!(origins.destination(&url, TIMEOUT).err(), Some(error));
}

#[test]
fn a_url_needs_exactly_a_listed_scheme_host_and_port() {
    assert_refused(&Origins::default(), "https://a.example", "`push.allow`");
    let origins = allowing(&["https://a.example", "http://10.0.0.7:9000"]);
    for url in ["https://a.example", "HTTPS://A.example:443/b?c#d", "http://10.0.0.7:9000/b"] {
        assert_eq!(origins.check(url), Ok(()));
    }
    for origin in [
        "http://a.example",
        "http://a.example:443",
        "https://a.example:8443",
        "https://b.a.example",
        "https://a.example.b.example",
        "https://b.example#@a.example",
        "https://b.example\\@a.example",
        "http://10.0.0.7",
        "http://010.0.0.7:9000",
    ] {
        assert_refused(&origins, origin, "is not in the broker's `push.allow`");
    }
    assert_refused(&origins, "https://a.example@b.example", "user name");
    assert_refused(&origins, "https://:hunter@a.example", "password");
    assert_refused(&origins, "file://a.example", "must start with");
    assert_refused(&origins, "a.example", "not a URL");
}

#[test]
fn the_wildcard_refuses_every_spelling_of_an_address_that_is_not_public() {
    let origins = allowing(&["https://*", "https://10.0.0.7"]);
    for host in ["a.example:8443", "11.0.0.1", "[2000::1]", "10.0.0.7"] {
        assert_eq!(origins.check(&format!("https://{host}/")), Ok(()));
    }
    assert_refused(&origins, "http://a.example", "is not in");
    for (kind, hosts) in [
        (
            "a loopback",
            "127.0.0.1 127.0.0.1. 127.1 2130706433 0x7f000001 0X7F.1 0177.0.0.1 017700000001 %31%32%37.0.0.1 \
             １２７。０。０。１ [::1] [0:0:0:0:0:0:0:1] [::ffff:127.0.0.1] [::FFFF:7f00:1] localhost a.LOCALHOST.",
        ),
        ("a private", "10.0.0.7:8443 012.1 192.168.257 [fd00::1]"),
        ("a link-local", "169.254.0.1 0xa9fe0001 [64:ff9b::a9fe:1]"),
        ("a shared", "100.64.0.1 [2002:6440:1::]"),
        ("a multicast", "224.1 [ff02::1]"),
        ("a reserved", "0 0x0 4294967295 [::] [::127.0.0.1]"),
    ] {
        for host in hosts.split_whitespace() {
            assert_refused(&origins, &format!("https://{host}"), kind);
        }
    }
    for host in ["127.0.0.0.1", "4294967296", "08.0.0.1", "[fe80::1%25lo]"] {
        assert_refused(&origins, &format!("https://{host}"), "not a URL");
    }
}

#[test]
fn settings_that_cannot_work_are_refused_at_startup() {
    for (text, cause) in [
        ("allow = ['http://169.254.0.1']", "link-local"),
        ("allow = ['http://[::ffff:169.254.0.1]']", "link-local"),
        ("allow = ['http://a']\n[origins.'http://b']", "no effect"),
        (
            "allow = ['https://a']\norigins.'https://a'.ca = '/dev/null'",
            "has a `ca` for https://a that cannot be used: /dev/null",
        ),
    ] {
        let error = load(text).err().unwrap().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

/// A server on loopback that gives one response to every request, or closes the connection if it is empty.
struct Server {
    port: u16,
    connections: Arc<AtomicUsize>,
    requests: Arc<parking_lot::Mutex<Vec<String>>>,
}

impl Server {
    async fn start(response: &'static str, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self {
            port: listener.local_addr().unwrap().port(),
            connections: Arc::default(),
            requests: Arc::default(),
        };
        let connections = server.connections.clone();
        let requests = server.requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::Relaxed);
                let tls = tls.clone();
                let requests = requests.clone();
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await?, response, &requests).await,
                        None => serve(stream, response, &requests).await,
                    }
                });
            }
        });
        server
    }

    fn origin(&self, scheme: &str) -> String {
        format!("{scheme}://127.0.0.1:{}", self.port)
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    response: &str,
    requests: &parking_lot::Mutex<Vec<String>>,
) -> std::io::Result<()> {
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await?.into());
        }
        requests.lock().push(head);
        if response.is_empty() {
            return Ok(());
        }
        stream.write_all(response.as_bytes()).await?;
        stream.flush().await?;
    }
}

async fn post(origins: &Origins, origin: &str) -> Result<u16, Failure> {
    let destination = origins.destination(&format!("{origin}/hunter"), TIMEOUT).unwrap();
    let response = destination.post(&destination.connection()).send().await.map_err(classify)?;
    Ok(response.status().as_u16())
}

#[tokio::test]
async fn a_ca_and_headers_apply_only_to_their_own_origin() {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let provider = Arc::new(millpond_net::crypto::ring_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key);
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let own = Server::start(OK, Some(acceptor.clone())).await;
    let other = Server::start(OK, Some(acceptor)).await;
    let plain = Server::start(OK, None).await;

    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        std::fs::write(directory.path().join(name), text).unwrap();
        directory.path().join(name).display().to_string()
    };
    let stranger = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
    let allow = [own.origin("https"), other.origin("https"), plain.origin("http")];
    let origins = load(&format!(
        "allow = {allow:?}\n[origins]\n'{}/' = {{ ca = '{}', headers_file = '{}' }}\n'{}'.ca = '{}'",
        allow[0],
        file("ca", &identity.cert.pem()),
        file("headers", "Authorization: Bearer key"),
        allow[1],
        file("other-ca", &stranger.cert.pem()),
    ))
    .unwrap();

    assert_eq!(post(&origins, &allow[0]).await.unwrap(), 204);
    assert!(own.requests.lock()[0].contains("authorization: Bearer key\r\n"));
    let failure = post(&origins, &allow[1]).await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::Tls, "{failure:?}");
    assert_eq!(post(&origins, &allow[2]).await.unwrap(), 204);
    assert!(!plain.requests.lock()[0].contains("authorization"));
}

#[tokio::test]
async fn connections_share_no_socket() {
    let server = Server::start(OK, None).await;
    let origin = server.origin("http");
    let destination = allowing(&[&origin]).destination(&origin, TIMEOUT).unwrap();
    let connections = [(); 3].map(|()| destination.connection());
    for (connection, expected) in connections.iter().zip(1..) {
        destination.post(connection).send().await.unwrap();
        assert_eq!(server.connections.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test]
async fn a_failure_has_its_kind_and_no_path() {
    // A bound socket that does not listen refuses connections, and keeps its port from other tests.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let refusing = format!("http://{}", socket.local_addr().unwrap());
    let closing = Server::start("", None).await.origin("http");
    let foreign = Server::start("220 mail\r\n\r\n", None).await.origin("http");
    for (origin, kind) in [
        (refusing, FailureKind::Connect),
        (closing, FailureKind::Closed),
        (foreign, FailureKind::Connect),
    ] {
        let failure = post(&allowing(&[&origin]), &origin).await.unwrap_err();
        assert_eq!(failure.kind, kind, "{failure:?}");
        assert!(!failure.text.contains("hunter"), "{failure:?}");
    }
}
