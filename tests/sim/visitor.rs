//! A client whose subscriptions expire, on a topic of its own that drops messages while it has none (I30).
//!
//! Each *visit* creates a subscription, takes from it a few times, and then only watches until it is gone. The check has
//! only the manual's knowledge: the client's own requests, and the time for which a broker was serving.

use bytes::BytesMut;
use millpond_api::settings::{SubscriptionChange, TopicChange};
use millpond_broker::internal::command::{CreateSubscription, CreateTopic, ShowSubscription};
use millpond_broker::shard::io::{Input, Output, ShardResponse, StreamId, TakeOptions, Target};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{ErrorCode, Message, Sequence, StartAt, SubscriptionConfig, TopicConfig};
use millpond_queue::{LeaseKind, Queue};

use crate::client::ClientContext;
use crate::network::{ConnId, ToBroker, ToClient};
use crate::oracle::{Invariant, Violation};
use crate::plan::Plan;
use crate::requests::{Request, ShardInput};
use crate::rng::Rng;

/// Percentage of worlds that have a visitor, among those without schedules.
const VISITOR_PERCENT: u64 = 8;
/// The time that the last expiry may add to the drain phase, in microseconds.
pub const DRAIN_US: u64 = 15_000_000;
const TICK_US: u64 = 50_000;
const EXPIRE_AFTER_MS: u64 = 1_000;
const TOPIC: &str = "visits";

#[derive(Debug, Default)]
pub struct Visitor {
    /// The request in flight, with `serving_us` at its start.
    waiting: Option<(ConnId, Step, u64)>,
    has_topic: bool,
    visit: Visit,
    /// The number of visits whose subscriptions have expired.
    pub expired: u64,
    /// An upper bound on the time for which a broker has been serving.
    serving_us: u64,
    /// The time of the last tick, and whether a broker was serving then.
    last_tick: (u64, bool),
    is_done: bool,
    fault: Option<String>,
}

#[derive(Debug, Default)]
struct Visit {
    exists: bool,
    takes_left: u64,
    /// `serving_us` at the start of the last use that has succeeded, or of the first try to create the subscription.
    used_at: Option<u64>,
    /// The longest time that may have passed between two uses. An expiry can be in the log while a later take succeeds.
    longest_gap_us: u64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Step {
    CreateTopic,
    Subscribe,
    Publish,
    Take,
    Watch,
}

/// A request that is no command.
#[derive(Debug)]
pub enum VisitorCall {
    Publish,
    Take(Target),
}

impl Visitor {
    /// Adds a visitor to a few plans. It draws from a generator of its own, so that it does not affect the other worlds.
    pub fn add_to(plan: &mut Plan, rng: &Rng) {
        let is_drawn = Rng::new(rng.clone().next() ^ 0x1d1e).percent(VISITOR_PERCENT);
        plan.has_visitor = is_drawn && !plan.has_schedules;
    }

    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        if self.is_done {
            return;
        }
        self.count_time(cx);
        if cx.is_up && self.waiting.is_none() {
            let step = self.choose_step(cx);
            let request = self.request(step, cx);
            self.waiting = Some((cx.open(request), step, self.serving_us));
        }
        let wait = cx.rng.between(TICK_US / 10, TICK_US);
        cx.tick_after(wait);
    }

    pub fn receive(&mut self, conn: ConnId, down: &ToClient, cx: &mut ClientContext<'_>) {
        let code = match down {
            ToClient::Output(Output::Done(result)) => {
                result.as_ref().as_ref().err().map(|it| it.code)
            }
            ToClient::Output(Output::Response { answer, .. }) => match &**answer {
                ShardResponse::Ready(result) => result.as_ref().as_ref().err().map(|it| it.code),
                ShardResponse::Reply(_) => return,
            },
            _ => return,
        };
        let Some((_, step, sent_at)) = self.waiting.take_if(|(asked, ..)| *asked == conn) else {
            return;
        };
        cx.drop_conn(conn);
        self.count_time(cx);
        let visit = &mut self.visit;
        let gap_us = self.serving_us - visit.used_at.unwrap_or(self.serving_us);
        visit.longest_gap_us = visit.longest_gap_us.max(gap_us);
        match (step, code) {
            (Step::CreateTopic, None | Some(ErrorCode::AlreadyExists)) => self.has_topic = true,
            (Step::Subscribe, None | Some(ErrorCode::AlreadyExists)) => {
                visit.exists = true;
                visit.takes_left = cx.rng.below(20);
            }
            (Step::Take, None) => {
                visit.used_at = Some(sent_at);
                visit.takes_left -= 1;
            }
            (Step::Take | Step::Watch, Some(ErrorCode::UnknownSubscription)) => {
                if visit.longest_gap_us < EXPIRE_AFTER_MS * 1_000 {
                    self.fault = Some(format!("a subscription has expired early: {visit:?}"));
                }
                self.visit = Visit::default();
                self.expired += 1;
                self.is_done = cx.is_draining;
            }
            _ => {}
        }
    }

    pub fn lost(&mut self, conn: ConnId) {
        self.waiting.take_if(|(asked, ..)| *asked == conn);
    }

    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Reports an early expiry, or a message that the final state keeps although its topic has no subscription.
    pub fn check(&self, queue: &Queue) -> Option<Violation> {
        let kept = || {
            let topic = queue.topic_id(TOPIC)?;
            let view = queue.topic_view(topic).filter(|view| view.subscriptions == 0)?;
            let ledger = queue.topic_ledger(topic)?;
            let is_dropped = view.first == view.next && ledger.dropped == view.next.0;
            (!is_dropped)
                .then(|| format!("a topic has not dropped its messages: {view:?}, {ledger:?}"))
        };
        let description = self.fault.clone().or_else(kept)?;
        Some(Violation { invariant: Invariant::I30, description })
    }

    fn count_time(&mut self, cx: &ClientContext<'_>) {
        let (at, was_up) = std::mem::replace(&mut self.last_tick, (cx.now, cx.is_up));
        if was_up || cx.is_up {
            self.serving_us += cx.now - at;
        }
    }

    fn choose_step(&self, cx: &mut ClientContext<'_>) -> Step {
        if !self.has_topic {
            Step::CreateTopic
        } else if !cx.is_draining && cx.rng.percent(20) {
            Step::Publish
        } else if !self.visit.exists {
            Step::Subscribe
        } else if self.visit.takes_left > 0 && !cx.is_draining {
            Step::Take
        } else {
            Step::Watch
        }
    }

    fn request(&mut self, step: Step, cx: &mut ClientContext<'_>) -> ToBroker {
        let at =
            Target { topic: TOPIC.to_owned(), subscription: format!("visit-{}", self.expired) };
        let request = match step {
            Step::CreateTopic => {
                let rules = TopicRules::new().drop_unsubscribed(true);
                let change = TopicChange::of_creation(TopicConfig::default(), rules);
                Request::new(CreateTopic { name: at.topic, change })
            }
            Step::Subscribe => {
                self.visit.used_at.get_or_insert(self.serving_us);
                let rules = SubscriptionRules::new().expire_after_ms(EXPIRE_AFTER_MS);
                let change = SubscriptionChange::of_creation(SubscriptionConfig::default(), rules);
                Request::new(CreateSubscription { at, change, start: StartAt::Latest })
            }
            Step::Watch => Request::new(ShowSubscription { at }),
            Step::Publish => return ToBroker::Visitor(VisitorCall::Publish),
            Step::Take => return ToBroker::Visitor(VisitorCall::Take(at)),
        };
        ToBroker::Request { id: cx.new_id(), request }
    }
}

impl VisitorCall {
    pub fn into_input(self, stream: StreamId) -> ShardInput {
        match self {
            Self::Publish => {
                let mut messages = BytesMut::new();
                Message::new("x").encode(Sequence(1), &mut messages);
                let messages = messages.freeze();
                let topic = TOPIC.to_owned();
                ShardInput::Input(Box::new(Input::Append {
                    stream,
                    topic,
                    count: 1,
                    messages,
                    keep: (),
                }))
            }
            Self::Take(target) => {
                let kind = LeaseKind::Visibility;
                let options =
                    TakeOptions { count: 1, bytes: 1 << 10, wait_ms: 0, lease_ms: Some(200), kind };
                ShardInput::Take(stream, target, options)
            }
        }
    }
}
