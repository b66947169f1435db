use millpond_protocol::Timestamp;
use millpond_protocol::call::TaskProblemKind;

use super::*;
use crate::health::Trouble;
use crate::health::problems::{Code, Errors, Problem, Subject};
use crate::service::monitoring::alerts::alert::Check;

const ALL: [Format; 4] = [Format::Slack, Format::Discord, Format::Mattermost, Format::Json];

fn sender() -> Sender {
    Sender {
        name: "n".repeat(64),
        member: Some(format!("{}:7400", "m".repeat(253))),
        console: Some("https://q.example".to_owned()),
    }
}

fn news(kind: TaskProblemKind, task: &str) -> News {
    let subject = Subject {
        topic: "tasks".to_owned(),
        subscription: Some("run".to_owned()),
        task: Some(task.to_owned()),
        ..Subject::default()
    };
    let mut trouble = Trouble::default();
    let problem = Problem::new(Code::Task(kind), subject, "has an outage".to_owned());
    trouble.queues.push(problem);
    News {
        alert: Check::of(trouble, Errors::Omitted).alerts.remove(0),
        began_at: Timestamp(0),
        ended_at: None,
        has_grown: true,
    }
}

fn text_of(format: Format, news: &mut Vec<News>) -> String {
    let body = of_news(format, &sender(), news);
    let text = body.get("content").unwrap_or(&body["text"]);
    text.as_str().unwrap().to_owned()
}

#[test]
fn the_format_follows_the_url_unless_it_is_set() {
    let mattermost = format!("http://10.0.0.7/chat/hooks/{}", "a1".repeat(13));
    for (url, expected) in [
        ("https://hooks.slack.com/services/T/B/x", Format::Slack),
        ("https://discord.com/api/webhooks/1/x", Format::Discord),
        ("https://ptb.discord.com/api/webhooks/1/x", Format::Discord),
        (mattermost.as_str(), Format::Mattermost),
        ("https://notslack.com/hooks/1", Format::Json),
    ] {
        let url = Url::parse(url).unwrap();
        assert_eq!(Format::choose(AlertFormat::Auto, &url), expected);
        assert_eq!(Format::choose(AlertFormat::Json, &url), Format::Json);
    }
}

#[test]
fn fifty_tasks_with_one_outage_are_one_post() {
    for format in ALL {
        let mut all =
            Vec::from_iter((0..50).map(|n| news(TaskProblemKind::Outage, &format!("t{n}"))));
        let text = text_of(format, &mut all);
        assert_eq!(all.len(), 50);
        assert!(text.contains("50 problems began") && text.contains("and 40 more"));
    }
}

#[test]
fn no_post_is_too_long_and_every_kind_gets_into_one() {
    for format in ALL {
        for sign in ["a", "@", "&", "😀", "é"] {
            for length in [10, 40, 120, 400] {
                let three = |code| (0..3).map(move |n| news(code, &sign.repeat(length + n)));
                let mut left = Vec::from_iter(TaskProblemKind::ALL.into_iter().flat_map(three));
                while !left.is_empty() {
                    let mut covered = left.clone();
                    let text = text_of(format, &mut covered);
                    assert!(text.encode_utf16().count() <= format.length_max());
                    assert!(!covered.is_empty());
                    assert!(covered.iter().all(|it| text.contains(&it.alert.key.code)));
                    left.retain(|one| !covered.contains(one));
                }
            }
        }
    }
}
