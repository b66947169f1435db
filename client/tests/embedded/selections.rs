//! Tests bulk actions on a list of offsets.

use millpond_client::{
    BulkEdit, EditAction, Message, Offset, Reject, Selection, StartAt, SubscriptionConfig,
};

use crate::embedded::{publish, start};

#[tokio::test]
async fn an_empty_list_of_offsets_selects_nothing() {
    let (_broker, client) = start().await;
    let billing = client.subscribe("orders", "billing");
    let billing = billing.create(SubscriptionConfig::default(), StartAt::Earliest);
    let mut billing = billing.open().await.unwrap();
    publish(&client, ["a", "b"].map(Message::new)).await;
    for _ in 0..2 {
        let delivery = billing.next().await.unwrap().unwrap();
        delivery.reject(Reject::new("no")).await.unwrap();
    }
    billing.close().await;
    publish(&client, [Message::new("waits")]).await;

    let changed = async |action: EditAction, offsets: &[Offset]| {
        let selection = Selection::all().only_offsets(offsets.iter().copied());
        let edit = BulkEdit::new("orders", Some("billing"), action, selection);
        let matched = client.count_matches(&edit, |_| {}).await.unwrap().matched;
        let started = client.start_job(&edit).await.unwrap();
        (matched, client.wait_for_job(started.job).await.unwrap().changed)
    };
    for action in [EditAction::Purge, EditAction::Redrive, EditAction::Cancel] {
        assert_eq!(changed(action, &[]).await, (0, 0), "{action:?}");
    }
    assert_eq!(changed(EditAction::Purge, &[Offset(1)]).await, (1, 1));
    let view = client.subscription("orders", "billing").await.unwrap();
    assert_eq!((view.backlog, view.dead), (1, 1));
}
