//! Exchanges frames with a broker's API listener, one HTTP request at a time, in place of a QUIC connection.
//!
//! The program supplies the HTTP client as a [`Listener`], so this crate depends on none. Any member forwards a request
//! to its leader, so only the listeners that were given are ever contacted.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use millpond_protocol::call::ReplyFrame;
use millpond_protocol::control::{ResponseFrame, Welcome};
use millpond_protocol::frame::{self, Frame, FrameError, FrameType};
use millpond_protocol::{ErrorClass, ErrorCode, WireError};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::control::{ControlRequest, ControlResponse};
use super::handshake;
use super::{DialSettings, blocking};
use crate::error::Error;
use crate::limits::ELECTION_POLL_SLOW;
use crate::log;
use crate::transport::io::{self, StreamEnd};
use crate::transport::token::Token;

/// The pause between the greetings of a link that is watched.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// An HTTP client for one API listener.
pub trait Listener: Send + Sync {
    /// Returns the URL, for error messages.
    fn url(&self) -> &str;

    /// Posts frames and returns the body of the response. It must never repeat the request by itself.
    fn post<'a>(
        &'a self,
        token: Option<&'a str>,
        frames: Bytes,
    ) -> BoxFuture<'a, Result<BytesMut, PostError>>;
}

/// The reason why a request has no response frame.
#[derive(Debug)]
pub enum PostError {
    /// It has not reached a broker that could act on it.
    Unsent(Error),
    /// It may have taken effect. The text gives the cause.
    Lost(String),
    /// The broker refused it, and did nothing.
    Refused(WireError),
}

impl PostError {
    /// Returns the error for a request that is safe to repeat.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Unsent(error) => error,
            Self::Lost(cause) => Error::Connect(cause),
            Self::Refused(wire) => StreamEnd::Refused(wire).into(),
        }
    }
}

impl From<WireError> for PostError {
    fn from(wire: WireError) -> Self {
        match wire.code {
            ErrorCode::Ambiguous => Self::Lost(wire.message),
            _ => Self::Refused(wire),
        }
    }
}

impl From<FrameError> for PostError {
    fn from(error: FrameError) -> Self {
        Self::Lost(format!("the broker's response is invalid: {error}"))
    }
}

/// The listeners of one broker or cluster.
pub struct HttpLink {
    listeners: Vec<Box<dyn Listener>>,
    /// The index of the listener in use. It advances when that one fails.
    current: AtomicUsize,
    token_source: Option<Token>,
    token: Mutex<Option<String>>,
    hello: Bytes,
    welcome: OnceLock<Welcome>,
    /// Whether the last greeting was welcomed.
    is_served: AtomicBool,
}

impl HttpLink {
    /// Greets all listeners at once, and continues with the first that welcomes the client.
    pub async fn connect(
        settings: DialSettings,
        listeners: Vec<Box<dyn Listener>>,
    ) -> Result<Self, Error> {
        let token = match settings.token.clone() {
            Some(source) => Some(blocking(move || source.load()).await?),
            None => None,
        };
        let hello = handshake::hello(settings.name, None);
        let hello = io::encode(FrameType::Hello, &hello)?;
        let link = Self {
            listeners,
            current: AtomicUsize::new(0),
            token_source: settings.token,
            token: Mutex::new(token),
            hello,
            welcome: OnceLock::new(),
            is_served: AtomicBool::new(true),
        };
        let deadline = Instant::now() + settings.connect_timeout;
        let mut greetings: FuturesUnordered<_> =
            (0..link.listeners.len()).map(|index| link.greet(index, deadline)).collect();
        let mut result = Err(Error::Connect("no URL was given".to_owned()));
        while result.is_err()
            && let Some(greeted) = greetings.next().await
        {
            // A wrong token or certificate matters more than a member that is down.
            if greeted.is_ok() || result.as_ref().is_err_and(Error::is_retriable) {
                result = greeted;
            }
        }
        drop(greetings);
        result.map(|()| link)
    }

    pub fn welcome(&self) -> Option<Welcome> {
        self.welcome.get().cloned()
    }

    /// Asks whether the broker now has another store than when the client connected, as it has after a restore.
    pub async fn has_other_store(&self, deadline: Instant) -> Result<bool, PostError> {
        let frame = self.exchange(self.hello.clone(), deadline).await?;
        let now: Welcome = frame.expect(FrameType::Welcome)?.decode()?;
        Ok((self.welcome.get()).is_some_and(|first| first.store_id != now.store_id))
    }

    pub fn is_served(&self) -> bool {
        self.is_served.load(Ordering::Relaxed)
    }

    /// Greets the listener in use again and again, and records whether it serves this client.
    pub async fn watch(&self) -> Infallible {
        loop {
            sleep(WATCH_INTERVAL).await;
            let deadline = Instant::now() + WATCH_TIMEOUT;
            let result = self.exchange(self.hello.clone(), deadline).await;
            let error = result.err().map(PostError::into_error);
            let was_served = self.is_served.swap(error.is_none(), Ordering::Relaxed);
            if let Some(error) = error.filter(|_| was_served) {
                log::defer(
                    move || tracing::warn!(%error, "the broker no longer serves this client"),
                );
            }
        }
    }

    /// Makes one attempt at a request or a call.
    pub async fn control(
        &self,
        request: ControlRequest,
        deadline: Instant,
    ) -> Result<ControlResponse, PostError> {
        let frames = request.encode(1).map_err(|end| PostError::Unsent(end.into()))?;
        let frame = self.exchange(frames, deadline).await?;
        Ok(match frame.kind {
            FrameType::Response => {
                ControlResponse::Response(Box::new(frame.decode::<ResponseFrame>()?.result?))
            }
            FrameType::Reply => ControlResponse::Reply(frame.decode::<ReplyFrame>()?.result?),
            found => return Err(FrameError::Unexpected { found }.into()),
        })
    }

    /// Sends frames once, or again if the token was refused and its file now has another.
    pub async fn exchange(&self, frames: Bytes, deadline: Instant) -> Result<Frame, PostError> {
        let index = self.current.load(Ordering::Relaxed);
        let mut result = self.post(index, &frames, deadline).await;
        if matches!(&result, Err(PostError::Refused(wire)) if wire.code == ErrorCode::Unauthorized)
            && self.reload_token().await
        {
            result = self.post(index, &frames, deadline).await;
        }
        let has_failed = match &result {
            Err(PostError::Refused(wire)) => wire.code.class() == ErrorClass::Retriable,
            other => other.is_err(),
        };
        if has_failed {
            self.current.store((index + 1) % self.listeners.len(), Ordering::Relaxed);
        }
        result
    }

    /// Repeats `Hello` while the broker or the tunnel to it may still be starting.
    async fn greet(&self, index: usize, deadline: Instant) -> Result<(), Error> {
        let frame = loop {
            match self.post(index, &self.hello, deadline).await.map_err(PostError::into_error) {
                // The last attempt needs time too, or its timeout would hide this error.
                Err(error)
                    if error.is_retriable()
                        && Instant::now() + 2 * ELECTION_POLL_SLOW < deadline =>
                {
                    sleep(ELECTION_POLL_SLOW).await;
                }
                result => break result?,
            }
        };
        let welcome = frame.expect(FrameType::Welcome)?.decode()?;
        handshake::check(&welcome)?;
        self.welcome.get_or_init(|| welcome);
        self.current.store(index, Ordering::Relaxed);
        Ok(())
    }

    async fn post(
        &self,
        index: usize,
        frames: &Bytes,
        deadline: Instant,
    ) -> Result<Frame, PostError> {
        let listener = &self.listeners[index];
        let token = self.token.lock().clone();
        let posted = timeout_at(deadline, listener.post(token.as_deref(), frames.clone())).await;
        let mut body = posted.map_err(|_| {
            PostError::Lost(format!("{} did not respond in time", listener.url()))
        })??;
        Ok(frame::decode(&mut body)?.ok_or(FrameError::Body("it is incomplete"))?)
    }

    /// Reads the token's file again, and returns whether it has changed.
    async fn reload_token(&self) -> bool {
        let Some(source) = self.token_source.clone() else {
            return false;
        };
        match blocking(move || source.can_change().then(|| source.load()).transpose()).await {
            Ok(Some(token)) => self.token.lock().replace(token.clone()) != Some(token),
            // The broker's refusal is reported instead.
            Ok(None) | Err(_) => false,
        }
    }
}
