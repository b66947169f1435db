//! Startup failures. Each error must say what is wrong and what to do about it.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use millpond_broker::{Broker, BrokerError, Config, Listener, StartError};
use tempfile::TempDir;

/// Returns a configuration with its own data directory and a free port.
fn config() -> (TempDir, Config) {
    let dir = TempDir::new().unwrap();
    let mut config = Config {
        data: dir.path().join("data"),
        listen: ([127, 0, 0, 1], 0).into(),
        http: None,
        shutdown_grace_ms: 100,
        ..Config::default()
    };
    config.log.segment_bytes = 4 << 20;
    config.disk.reserve_bytes = 4 << 20;
    (dir, config)
}

async fn start_error(config: &Config) -> StartError {
    match Broker::start(config.clone()).await {
        Ok(_) => panic!("the broker started unexpectedly"),
        Err(error) => error,
    }
}

/// Starts and stops a broker, which leaves a store in its data directory.
async fn start_and_stop(config: &Config) -> Result<(), BrokerError> {
    Broker::start(config.clone()).await.unwrap().shutdown().await
}

#[tokio::test]
async fn a_second_broker_on_the_same_directory_names_the_first() {
    let (_dir, config) = config();
    let first = Broker::start(config.clone()).await.unwrap();
    let error = start_error(&config).await;
    assert!(matches!(error, StartError::DataHeld { .. }), "{error:?}");
    let text = error.to_string();
    let process = format!("process {}", std::process::id());
    assert!(text.contains(&process) && text.contains("--data"), "{text}");
    first.shutdown().await.unwrap();
    start_and_stop(&config).await.unwrap();
}

#[tokio::test]
async fn a_port_that_is_taken_is_named_with_the_flag_that_moves_it() {
    let (_dir, config) = config();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let taken = Config { listen: udp.local_addr().unwrap(), ..config.clone() };
    let error = start_error(&taken).await;
    let quic = Listener::Quic;
    assert!(matches!(error, StartError::PortInUse { door, .. } if door == quic), "{error:?}");
    assert!(error.to_string().contains("--listen"), "{error}");

    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = Config { http: Some(tcp.local_addr().unwrap()), ..config.clone() };
    let error = start_error(&taken).await;
    let http = Listener::Http;
    assert!(matches!(error, StartError::PortInUse { door, .. } if door == http), "{error:?}");
    assert!(error.to_string().contains("--http"), "{error}");
    // The failed startups have released the data directory.
    start_and_stop(&config).await.unwrap();
}

#[tokio::test]
async fn a_store_of_a_newer_version_is_left_alone() {
    let (_dir, config) = config();
    start_and_stop(&config).await.unwrap();
    let manifest = manifest_of(&config.data);
    let before = fs::read(&manifest).unwrap();
    let mut newer = before.clone();
    // Rewrite the first record with a newer format version and a matching checksum.
    let payload = u32::from_le_bytes([newer[8], newer[9], newer[10], newer[11]]) as usize;
    newer[12..14].copy_from_slice(&9u16.to_le_bytes());
    newer[4..8].fill(0);
    let crc = crc32(&newer[..40 + payload]);
    newer[4..8].copy_from_slice(&crc.to_le_bytes());
    assert_ne!(before, newer);
    fs::write(&manifest, &newer).unwrap();
    let error = start_error(&config).await;
    assert!(matches!(error, StartError::NewerVersion { found: 9, .. }), "{error:?}");
    assert!(error.to_string().contains("newer Millpond"), "{error}");
    assert_eq!(fs::read(&manifest).unwrap(), newer, "the manifest was modified");
    fs::write(&manifest, &before).unwrap();
    start_and_stop(&config).await.unwrap();
}

#[tokio::test]
async fn a_file_in_place_of_the_data_directory_is_reported() {
    let (dir, mut config) = config();
    config.data = dir.path().join("file");
    fs::write(&config.data, b"not a directory").unwrap();
    let error = start_error(&config).await;
    assert!(matches!(error, StartError::DataFolder { .. }), "{error:?}");
    assert!(error.to_string().contains("--data"), "{error}");
    assert_eq!(fs::read(&config.data).unwrap(), b"not a directory");
}

#[tokio::test]
async fn a_corrupt_manifest_is_reported_and_left_untouched() {
    let (_dir, config) = config();
    start_and_stop(&config).await.unwrap();
    let manifest = manifest_of(&config.data);
    let bytes = fs::metadata(&manifest).unwrap().len() as usize;
    let garbage = vec![0xA5; bytes];
    fs::write(&manifest, &garbage).unwrap();
    let error = start_error(&config).await;
    assert!(matches!(error, StartError::Damaged { .. }), "{error:?}");
    assert!(error.to_string().contains("millpond log verify"), "{error}");
    assert_eq!(fs::read(&manifest).unwrap(), garbage, "the manifest was modified");

    fs::remove_file(&manifest).unwrap();
    let error = start_error(&config).await;
    assert!(matches!(error, StartError::Damaged { .. }), "segments without a manifest: {error:?}");
}

#[tokio::test]
async fn a_setting_out_of_range_is_reported_before_anything_is_created() {
    let (_dir, config) = config();
    let mut wrong = config.clone();
    wrong.memory.budget_bytes = 1;
    let error = start_error(&wrong).await;
    assert!(matches!(error, StartError::Config(_)), "{error:?}");
    assert!(error.to_string().contains("memory.budget_bytes"), "{error}");
    assert!(!config.data.exists(), "the data directory was created");

    let mut wrong = config.clone();
    wrong.tls.cert = Some(PathBuf::from("/nowhere/cert.pem"));
    wrong.tls.key = Some(PathBuf::from("/nowhere/key.pem"));
    let error = start_error(&wrong).await;
    assert!(error.to_string().contains("/nowhere/"), "{error}");
}

fn manifest_of(data: &Path) -> PathBuf {
    let log = data.join("log");
    let mut found = fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().path());
    let named = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.eq_ignore_ascii_case("manifest")
    };
    found.find(named).expect("a store has a manifest")
}

/// Computes the IEEE CRC-32, bit by bit.
fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = !0;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = crc >> 1 ^ (0xEDB8_8320 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}
