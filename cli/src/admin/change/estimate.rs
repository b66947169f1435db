//! Estimates what a change affects from the views of a broker that speaks only protocol version 1.

use millpond_client::{Client, Error, ErrorCode, Impact, Request, Response, StartAt};

use super::Counts;

/// Estimates the counts before the change.
pub async fn before(client: &Client, request: &Request) -> Result<Counts, Error> {
    let mut impact = Impact::default();
    match request {
        Request::TopicPurge { name } | Request::TopicDelete { name, .. } => {
            let topic = client.topic(name).await?;
            let subscriptions = client.subscriptions(name).await?;
            let backlog = subscriptions.iter().map(|view| view.backlog).max();
            impact.removed = (topic.next.0 - topic.first.0).max(backlog.unwrap_or(0));
            impact.dropped = backlog.unwrap_or(impact.removed);
            if let Request::TopicDelete { .. } = request {
                impact.dead_letters_left = subscriptions.iter().map(|view| view.dead).sum();
            }
        }
        Request::SubscriptionDelete { topic, name } => {
            let view = client.subscription(topic, name).await?;
            impact.dropped = view.backlog;
            impact.dead_letters_left = view.dead;
        }
        Request::SubscriptionSeek { topic, name, to } => {
            let view = client.subscription(topic, name).await?;
            let topic = client.topic(topic).await?;
            let to = match to {
                StartAt::Earliest => topic.first,
                StartAt::Latest => topic.next,
                StartAt::Offset(offset) => (*offset).clamp(topic.first, topic.next),
                StartAt::Time(_) => return Ok(Counts::Unknown),
            };
            impact.from = Some(view.floor);
            impact.to = Some(to);
            impact.dropped = to.0.saturating_sub(view.floor.0).min(view.backlog);
            impact.replayed = view.floor.0.saturating_sub(to.0);
        }
        Request::DeadPurge { topic, subscription, filter } if filter.reason.is_none() => {
            let dead = match client.subscription(topic, subscription).await {
                Ok(view) => view.dead,
                // Dead letters outlive their subscription and its topic.
                Err(error)
                    if matches!(
                        error.code(),
                        Some(ErrorCode::UnknownSubscription | ErrorCode::UnknownTopic)
                    ) =>
                {
                    return Ok(Counts::Unknown);
                }
                Err(error) => return Err(error),
            };
            let named = Some(filter.offsets.len() as u64).filter(|named| *named > 0);
            impact.removed = named.into_iter().chain(filter.limit).fold(dead, u64::min);
        }
        _ => return Ok(Counts::Unknown),
    }
    Ok(Counts::Estimated(impact))
}

/// Carries out the change as a plain request, and improves the estimate with its response.
pub async fn execute(client: &Client, request: &Request) -> Result<(Response, Counts), Error> {
    let moved = match request {
        Request::SubscriptionSeek { topic, name, .. } => {
            Some(client.subscription(topic, name).await?)
        }
        _ => None,
    };
    let counts = before(client, request).await?;
    let response = client.request(request.clone()).await?;
    let mut impact = Impact::default();
    let counts = match (request, &response, moved) {
        (Request::DeadPurge { .. }, Response::Purged { count }, _) => {
            impact.removed = *count;
            Counts::Exact(impact)
        }
        (_, Response::Subscription(new), Some(old)) => {
            impact.from = Some(old.floor);
            impact.to = Some(new.floor);
            impact.dropped = old.backlog.saturating_sub(new.backlog);
            impact.replayed = new.backlog.saturating_sub(old.backlog);
            Counts::Estimated(impact)
        }
        _ => counts,
    };
    Ok((response, counts))
}

#[cfg(test)]
mod tests {
    use millpond_broker::EmbeddedBroker;
    use millpond_client::{Message, Offset, SubscriptionConfig, TopicConfig};

    use super::*;

    #[tokio::test]
    async fn estimates_match_the_brokers_counts_when_messages_finish_in_order() {
        let broker = EmbeddedBroker::start().await.unwrap();
        let builder = Client::builder().ca_pem(broker.ca_pem().unwrap());
        let client = builder.connect(&broker.url()).await.unwrap();
        let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
        client.create_topic("t", config).await.unwrap();
        for name in ["s", "idle"] {
            let created = client.create_subscription(
                "t",
                name,
                SubscriptionConfig::default(),
                StartAt::Earliest,
            );
            created.await.unwrap();
        }
        let producer = client.producer("t").open().await.unwrap();
        for _ in 0..5 {
            producer.send(Message::new("m")).await.unwrap();
        }
        let t = || "t".to_owned();
        let s = || "s".to_owned();
        let seek = |to| Request::SubscriptionSeek { topic: t(), name: s(), to };
        for request in [
            seek(StartAt::Latest),
            seek(StartAt::Offset(Offset(2))),
            Request::SubscriptionDelete { topic: t(), name: s() },
            Request::TopicPurge { name: t() },
        ] {
            let exact = client.preview(request.clone()).await.unwrap();
            assert_ne!(exact, Impact::default());
            assert_eq!(before(&client, &request).await.unwrap().impact(), Some(&exact));
            assert_eq!(execute(&client, &request).await.unwrap().1.impact(), Some(&exact));
        }
        client.close().await;
        broker.shutdown().await.unwrap();
    }
}
