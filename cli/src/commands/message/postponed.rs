//! Points to the messages that a command without a subscription leaves out, although they are not due: those that one
//! subscription has postponed or is retrying.
//!
//! This is advice about a command that has already run, so a look-up that fails is left out.

use millpond_client::{Client, Edit, EditAction, EditResult, Offset};
use millpond_protocol::control::SubscriptionView;

use crate::output::{self, Format};
use crate::values::{duration, timestamp};

/// The maximum number of subscriptions that one warning names.
const NAMES_MAX: usize = 5;

/// Messages that are not due in a subscription.
pub struct Postponed {
    pub subscription: String,
    pub offsets: Vec<Offset>,
}

impl Postponed {
    /// Returns the command that makes an edit to these messages.
    pub fn command(&self, topic: &str, edit: &Edit) -> String {
        let verb = edit.action.as_str().replace('_', "-");
        let offsets = Vec::from_iter(self.offsets.iter().map(Offset::to_string)).join(",");
        let due = match (edit.at, edit.delay_ms) {
            (Some(at), _) => format!(" --at {}", timestamp::rfc3339(at)),
            (None, Some(ms)) => format!(" --in {}", duration::format_exact(ms)),
            (None, None) => String::new(),
        };
        let name = &self.subscription;
        format!("millpond message {verb} {topic} {name} --offset {offsets}{due}")
    }
}

/// Returns the subscriptions in which some of these messages are not due.
pub async fn among(client: &Client, topic: &str, offsets: &[Offset]) -> Vec<Postponed> {
    let mut found = Vec::new();
    if offsets.is_empty() {
        return found;
    }
    for view in with_scheduled(client, topic).await {
        let run_now = Edit::from(EditAction::RunNow);
        let preview = client.preview_edit(topic, Some(&view.name), run_now, offsets);
        let results = preview.await.unwrap_or_default().into_iter();
        let waiting = results.filter(|one| one.result == EditResult::Changed);
        let offsets = Vec::from_iter(waiting.map(|one| one.offset));
        if !offsets.is_empty() {
            found.push(Postponed { subscription: view.name, offsets });
        }
    }
    found
}

/// Warns of the subscriptions in which more messages wait than the topic's delays account for.
pub async fn warn_of_any(client: &Client, topic: &str, format: Format) {
    let views = with_scheduled(client, topic).await;
    if !views.is_empty()
        && let Ok(whole) = client.topic(topic).await
        && let views = Vec::from_iter(views.iter().filter(|view| view.scheduled > whole.delayed))
        && let Some(first) = views.first()
    {
        let mut names = Vec::from_iter(views.iter().take(NAMES_MAX).map(|view| &*view.name));
        names.extend((views.len() > NAMES_MAX).then_some("and others"));
        let text = format!(
            "this leaves out the messages that are postponed or retrying in a subscription ({}); `millpond message list \
             {topic} {}` shows them, and the subscription's name with --state delayed or --state retrying selects them",
            names.join(", "),
            first.name
        );
        output::warn(format, text);
    }
}

async fn with_scheduled(client: &Client, topic: &str) -> Vec<SubscriptionView> {
    let mut views = client.subscriptions(topic).await.unwrap_or_default();
    views.retain(|view| view.scheduled > 0);
    views
}
