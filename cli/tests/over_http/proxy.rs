//! An HTTP proxy whose handling of each request a test decides.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use millpond_protocol::frame::{self, FrameType, HEADER_BYTES};

/// Starts a proxy and returns its URL. `respond` gets the type of a request's last frame and its body, and returns the
/// raw response.
pub fn start(mut respond: impl FnMut(FrameType, &[u8]) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            if let Some(body) = read_body(&stream) {
                let _ = stream.write_all(&respond(last_frame(&body), &body));
            }
        }
    });
    url
}

/// Posts frames to a broker, and returns the raw response.
pub fn pass(api: &str, body: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(api).unwrap();
    let head = format!(
        "POST /v1/wire HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: {FRAMES}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    response
}

pub fn response(status: &str, body: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{body}").into()
}

fn read_body(stream: &TcpStream) -> Option<Vec<u8>> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "))?;
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body).ok().map(|()| body)
}

fn last_frame(body: &[u8]) -> FrameType {
    let (kind, length) = frame::peek(body).unwrap().unwrap();
    let second = frame::peek(&body[HEADER_BYTES + length..]).unwrap();
    second.map_or(kind, |(kind, _)| kind)
}

pub const FRAMES: &str = "application/vnd.millpond.frames";
