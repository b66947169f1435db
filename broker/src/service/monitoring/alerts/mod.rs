//! Posts to a webhook when a problem begins and when it ends, and sends a heartbeat.
//!
//! `health` decides the problems, `tracker` which of them are news, `pace` when a post may go, and `post` its words.
//! Nothing here waits for the log or the disk, so it works while they do not. There is no queue of posts: each attempt
//! is made anew from what the receiver has yet to hear.

mod alert;
mod pace;
mod post;
mod receiver;
mod saved;
mod tracker;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::OptionFuture;
use millpond_protocol::call::AlertRequest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use self::pace::Pace;
use self::post::{Format, Sender};
pub(crate) use self::receiver::Receivers;
use self::receiver::{Receiver, SendError};
use self::tracker::Tracker;
use crate::config::{AlertsConfig, host_of};
use crate::health::Health;
use crate::health::problems::Errors;
use crate::status::cluster_state::OpenAlert;

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::service::alerts";

/// The problems are read this many times within `alerts.delay_ms`, but within the limits below.
const CHECKS_PER_DELAY: u32 = 6;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A check counts for at most this much more than its interval, so that a pause of the process makes no problem old.
const CHECK_LATENESS_MAX: Duration = Duration::from_secs(10);
/// How soon a broker that is not ready checks again whether it may send a heartbeat.
const HEARTBEAT_RETRY: Duration = Duration::from_secs(1);

/// The alerts of a running broker.
pub(crate) struct Alerts {
    config: AlertsConfig,
    receivers: Receivers,
    health: Health,
    host: String,
    console: Console,
}

/// The place of this broker's console.
pub(crate) enum Console {
    Off,
    Url(String),
    /// It listens on every address of the machine.
    Port {
        scheme: &'static str,
        port: u16,
    },
}

impl Alerts {
    /// Starts the tasks that the settings ask for.
    pub fn start(
        config: AlertsConfig,
        receivers: Receivers,
        health: &Health,
        console: Console,
        data: &Path,
        tasks: &mut JoinSet<()>,
    ) -> Arc<Self> {
        let host = crate::host::platform::read_proc("sys/kernel/hostname");
        let host = Some(host.trim()).filter(|host| !host.is_empty());
        let alerts = Arc::new(Self {
            config,
            receivers,
            health: health.clone(),
            host: host.unwrap_or("localhost").to_owned(),
            console,
        });
        if let Some((webhook, format)) = alerts.receivers.webhook.clone() {
            tracing::info!(target: LOG_TARGET, format = format.as_str(), "posting alerts to a webhook");
            let (open, changes) = watch::channel(saved::load(data));
            tasks.spawn(saved::keep(data.to_owned(), changes));
            tasks.spawn(alerts.clone().watch(webhook, format, open));
        }
        if let Some(heartbeat) = alerts.receivers.heartbeat.clone() {
            tasks.spawn(alerts.clone().beat(heartbeat));
        }
        alerts
    }

    /// Reads the problems regularly, and posts the news.
    async fn watch(
        self: Arc<Self>,
        webhook: Receiver,
        format: Format,
        open: watch::Sender<Vec<OpenAlert>>,
    ) {
        let delay = Duration::from_millis(self.config.delay_ms);
        let pause = (delay / CHECKS_PER_DELAY).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        let mut tracker = Tracker::new(delay, open.borrow().clone());
        let mut checked_at = Instant::now();
        let mut pace = Pace::new(delay, checked_at);
        loop {
            sleep(pause).await;
            let step = checked_at.elapsed().min(pause + CHECK_LATENESS_MAX);
            checked_at = Instant::now();
            self.check(&mut tracker, step).await;
            if pace.allows(Instant::now()) {
                self.post(&webhook, format, &mut tracker, &mut pace).await;
            }
            let now_open = tracker.open();
            self.health.set_open_alerts(now_open.clone());
            if *open.borrow() != now_open {
                open.send_replace(now_open);
            }
        }
    }

    async fn check(&self, tracker: &mut Tracker, step: Duration) {
        if let Some(of_leader) = self.health.leaders_alerts() {
            tracker.follow(of_leader);
        }
        let errors = if self.config.include_errors { Errors::Quoted } else { Errors::Omitted };
        let trouble = self.health.trouble(tracker.inherited()).await;
        let mut check = alert::Check::of(trouble, errors);
        let ignored = &self.config.ignore;
        check.alerts.retain(|it| !ignored.contains(&it.key.code));
        let dropped = tracker.update(check, step, SystemTime::now().into());
        self.health.metrics.alerts.dropped.inc_by(dropped);
    }

    /// Makes one attempt to post the news, if there is any.
    async fn post(
        &self,
        webhook: &Receiver,
        format: Format,
        tracker: &mut Tracker,
        pace: &mut Pace,
    ) {
        let mut news = tracker.news();
        if news.is_empty() {
            self.health.set_webhook_error(None);
            return;
        }
        let body = post::of_news(format, &self.sender(), &mut news);
        let metrics = &self.health.metrics.alerts;
        match webhook.post(&body).await {
            Ok(()) => {
                metrics.posts.inc();
                tracker.posted(&news);
                pace.succeeded(Instant::now());
                if self.health.set_webhook_error(None).is_some() {
                    tracing::info!(target: LOG_TARGET, "alerts are being posted again");
                }
            }
            Err(error) => {
                metrics.post_failures.inc();
                pace.failed(Instant::now(), error.retry_after);
                let earlier = self.health.set_webhook_error(Some(error.text.clone()));
                if earlier.is_none() {
                    let error = error.text;
                    tracing::warn!(target: LOG_TARGET, %error, "alerts cannot be posted; the broker keeps trying");
                }
            }
        }
    }

    /// Sends heartbeats while this broker serves and is ready.
    async fn beat(self: Arc<Self>, heartbeat: Receiver) {
        let period = Duration::from_millis(self.config.heartbeat_interval_ms);
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let metrics = &self.health.metrics.alerts;
        loop {
            ticks.tick().await;
            // A new leader must not add a whole period to the gap that its predecessor has left.
            while !self.health.is_serving_well() {
                self.health.set_heartbeat_error(None);
                sleep(HEARTBEAT_RETRY.min(period)).await;
            }
            let error = heartbeat.get().await.err().map(|error| error.text);
            let earlier = self.health.set_heartbeat_error(error.clone());
            match error {
                Some(error) => {
                    metrics.heartbeat_failures.inc();
                    if earlier.is_none() {
                        tracing::warn!(target: LOG_TARGET, %error, "heartbeats cannot be sent");
                    }
                }
                None => {
                    metrics.heartbeats.inc();
                }
            }
        }
    }

    /// Posts a test and sends a heartbeat, once each.
    pub async fn test(&self) -> Vec<AlertRequest> {
        let webhook = self.receivers.webhook.as_ref();
        let posting = webhook.map(|(webhook, format)| async move {
            let sent = webhook.post(&post::of_test(*format, &self.sender())).await;
            let mut request = outcome("webhook", sent);
            request.format = Some(format.as_str().to_owned());
            request
        });
        let heartbeat = self.receivers.heartbeat.as_ref();
        let beating = heartbeat.map(|it| async move { outcome("heartbeat", it.get().await) });
        let (posted, beaten) =
            tokio::join!(OptionFuture::from(posting), OptionFuture::from(beating));
        posted.into_iter().chain(beaten).collect()
    }

    fn sender(&self) -> Sender {
        let member = self.health.member_address();
        let console = match &self.console {
            Console::Off => None,
            Console::Url(url) => Some(url.trim_end_matches('/').to_owned()),
            Console::Port { scheme, port } => {
                let host = member.as_deref().map_or(self.host.as_str(), host_of);
                Some(if host.contains(':') {
                    format!("{scheme}://[{host}]:{port}")
                } else {
                    format!("{scheme}://{host}:{port}")
                })
            }
        };
        Sender { name: self.config.name.as_ref().unwrap_or(&self.host).clone(), member, console }
    }
}

fn outcome(target: &str, sent: Result<(), SendError>) -> AlertRequest {
    let mut request = AlertRequest::default();
    target.clone_into(&mut request.target);
    if let Err(error) = sent {
        request.error = Some(error.text);
        request.is_retriable = error.is_retriable;
    }
    request
}
