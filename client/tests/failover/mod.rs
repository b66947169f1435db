//! Tests finding and following a cluster's leader against scripted members.

mod cluster;

use std::time::Duration;

use bytes::Bytes;
use millpond_client::{
    Client, ClusterView, Error, ErrorCode, Invitation, MemberView, Message, Offset, Request,
    Response, SubscriptionMode, WireError, limits,
};
use millpond_protocol::call::{
    Call, CallFrame, InviteMember, RemoveMember, ReplyFrame, ShowCluster, TransferLeader, Value,
};
use millpond_protocol::control::{ConsumerOpened, Outcome};
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::AckKind;
use millpond_protocol::{Sequence, SessionId};
use tokio::time::timeout;

use self::cluster::{Cluster, Member, STORE, depose};
use crate::fake::{FakeConnection, WIDE, lease, opened, settle, with_timeout};

const HOUR: Duration = Duration::from_secs(3_600);

/// Asserts that the client's requests arrive on `connection`.
async fn assert_uses(client: &Client, connection: &mut FakeConnection) {
    let (response, ()) = tokio::join!(client.request(Request::Ping), async {
        let (id, request) = connection.request().await;
        assert_eq!(request, Request::Ping);
        connection.respond(id, Ok(Response::Done)).await;
    });
    assert_eq!(response, Ok(Response::Done));
}

fn epoch(client: &Client) -> u32 {
    client.welcome().unwrap().recovery_epoch
}

#[tokio::test]
async fn silent_and_untrusted_seeds_do_not_hide_the_leader() {
    let cluster = Cluster::start().await;
    let stranger = Member::start().await;
    let [silent, leader, _] = &cluster.members;
    let named = cluster.led_by(1);
    silent.mute();
    let a = silent.address();
    let b = stranger.address();
    let c = leader.address();
    let url = format!("millpond://{a}, {b} ,{c}");
    let connecting = cluster.client().connect_timeout(HOUR).connect(&url);
    let connected = async { tokio::join!(connecting, leader.lead(1, &named)) };
    let (client, mut connection) = stranger.while_following(&named, connected).await;
    assert_uses(&client.unwrap(), &mut connection).await;
}

#[tokio::test]
async fn a_client_with_one_seed_follows_the_hint_and_survives_the_seeds_loss() {
    let cluster = Cluster::start().await;
    let [seed, first, second] = &cluster.members;
    let url = seed.address();
    let named = cluster.led_by(1);
    let connected = async { tokio::join!(cluster.client().connect(&url), first.lead(1, &named)) };
    let (client, connection) = seed.while_following(&named, connected).await;
    seed.mute();
    depose(&connection);
    let mut connection = second.lead(2, &cluster.led_by(2)).await;
    assert_uses(&client.unwrap(), &mut connection).await;
}

#[tokio::test]
async fn a_member_that_joins_later_is_remembered() {
    let cluster = Cluster::start().await;
    let [founder, joiner, _] = &cluster.members;
    let mut named = cluster.led_by(0);
    named.addresses.truncate(1);
    let url = founder.address();
    let (client, mut connection) =
        tokio::join!(cluster.client().connect(&url), founder.lead(1, &named));
    let client = client.unwrap();
    // The frame also has a field from a later version: tag 9, with one byte.
    let mut fields = cluster.led_by(0).encode();
    fields[0] += 1;
    fields.extend([9, 1, 0]);
    connection.control.write(FrameType::Members, &fields).await;
    assert_uses(&client, &mut connection).await;
    founder.mute();
    let named = cluster.led_by(1);
    let (mut connection, response) = tokio::join!(
        async {
            let mut connection = joiner.lead(2, &named).await;
            let (id, _) = connection.request().await;
            connection.respond(id, Ok(Response::Done)).await;
            connection
        },
        client.request(Request::Ping)
    );
    assert_eq!(response, Ok(Response::Done));
    assert_uses(&client, &mut connection).await;
}

/// Other systems do not route all of 127.0.0.0/8 to the loopback interface.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn each_member_is_verified_under_its_own_name() {
    let cluster = Cluster {
        members: [
            Member::at("127.0.0.1", "127.0.0.1").await,
            Member::at("127.0.0.2", "127.0.0.2").await,
            Member::at("127.0.0.3", "127.0.0.1").await,
        ],
    };
    let [seed, leader, misnamed] = &cluster.members;
    let url = seed.address();
    let named = cluster.led_by(1);
    let connected = async { tokio::join!(cluster.client().connect(&url), leader.lead(1, &named)) };
    let (client, mut connection) = seed.while_following(&named, connected).await;
    assert_uses(&client.unwrap(), &mut connection).await;

    // The third member has a certificate for the seed's address.
    let named = cluster.led_by(2);
    let builder = cluster.client().connect_timeout(Duration::from_secs(2));
    let error = tokio::select! {
        result = seed.while_following(&named, builder.connect(&url)) => result.unwrap_err(),
        _ = misnamed.lead(2, &named) => panic!("the handshake must fail"),
    };
    assert!(error.to_string().contains("is not valid for"), "{error}");
}

#[tokio::test]
async fn the_first_connection_waits_through_an_election() {
    let cluster = Cluster::start().await;
    let member = &cluster.members[0];
    let url = member.address();
    let electing = async {
        // With plain exponential backoff, these attempts would take more than the connect timeout.
        for _ in 0..16 {
            member.refuse(&cluster.leaderless(), ErrorCode::Recovering).await;
        }
        member.lead(1, &cluster.led_by(0)).await
    };
    let builder = cluster.client().connect_timeout(Duration::from_secs(12));
    let (client, mut connection) = tokio::join!(builder.connect(&url), electing);
    assert_uses(&client.unwrap(), &mut connection).await;
}

#[tokio::test]
async fn without_a_leader_the_error_says_who_responded() {
    let cluster = Cluster::start().await;
    let [alone, b, c] = &cluster.members;
    let builder = cluster.client().connect_timeout(Duration::from_secs(2));
    let url = alone.address();
    let named = cluster.leaderless();
    let error = alone.while_following(&named, builder.connect(&url)).await;
    let error = error.unwrap_err();
    assert!(matches!(error, Error::Connect(_)), "{error:?}");
    for expected in [
        "no leader, or no majority".to_owned(),
        format!("{url} responded"),
        format!("no response from {}", b.address()),
        format!("no response from {}", c.address()),
    ] {
        assert!(error.to_string().contains(&expected), "{error}");
    }
}

#[tokio::test]
async fn the_leaders_refusal_of_the_token_is_final() {
    let cluster = Cluster::start().await;
    let [follower, leader, _] = &cluster.members;
    let url = follower.address();
    let named = cluster.led_by(1);
    let connecting = cluster.client().connect_timeout(HOUR).connect(&url);
    let refused =
        async { tokio::join!(connecting, leader.refuse(&named, ErrorCode::Unauthorized)) };
    let (result, ()) = with_timeout(follower.while_following(&named, refused)).await;
    assert_eq!(result.unwrap_err().code(), Some(ErrorCode::Unauthorized));
}

#[tokio::test]
async fn an_election_does_not_open_the_circuit() {
    let cluster = Cluster::start().await;
    let [a, b, c] = &cluster.members;
    let builder = cluster.client().circuit_breaker(3, HOUR);
    let (client, connection) = cluster.connected(builder, 1).await;
    depose(&connection);
    let named = cluster.leaderless();
    let electing = async {
        for _ in 0..8 {
            c.refuse(&named, ErrorCode::Recovering).await;
        }
        // An open circuit would fail this request at once.
        let elected = async {
            let mut connection = c.lead(2, &cluster.led_by(2)).await;
            let (id, _) = connection.request().await;
            connection.respond(id, Ok(Response::Done)).await;
            connection
        };
        tokio::join!(client.request(Request::Ping), elected).0
    };
    let response = a.while_following(&named, b.while_following(&named, electing));
    assert_eq!(response.await, Ok(Response::Done));
}

/// Fails over while a publish, a purge and a ping are in flight.
async fn work_in_flight_survives(fail: impl FnOnce(&Member, &FakeConnection)) {
    let cluster = Cluster::start().await;
    let (client, mut old) = cluster.connected(cluster.client(), 1).await;
    let opening = client.producer("orders").open();
    let (producer, (_, mut stream)) = tokio::join!(opening, old.producer(0, WIDE));
    let mut producer = producer.unwrap();
    let receipt = producer.try_send(Message::new("a")).unwrap();
    let sent = stream.publish().await;
    let name = "orders".to_owned();
    let script = async {
        old.request().await;
        old.request().await;
        fail(&cluster.members[0], &old);
        let mut new = cluster.members[1].lead(2, &cluster.led_by(1)).await;
        let (open, mut stream) = new.producer(1, WIDE).await;
        assert!(open.resume.is_some());
        let resent = stream.publish().await;
        assert_eq!((resent.previous, resent.messages), (Sequence(0), sent.messages));
        stream.ack(1, 40, 1, AckKind::Duplicate).await;
        let (id, request) = new.request().await;
        assert_eq!(request, Request::Ping);
        new.respond(id, Ok(Response::Done)).await;
        (new, stream)
    };
    let (purged, pinged, _new) = tokio::join!(
        client.request(Request::TopicPurge { name }),
        client.request(Request::Ping),
        script
    );
    assert_eq!((purged, pinged), (Err(Error::Ambiguous), Ok(Response::Done)));
    assert_eq!(with_timeout(receipt).await.unwrap().offset, Some(Offset(40)));
    assert_eq!(epoch(&client), 2);
}

#[tokio::test]
async fn work_in_flight_survives_a_leader_that_steps_down() {
    work_in_flight_survives(|_, connection| depose(connection)).await;
}

/// The scripted members' idle timeout is 30 s, so only the detection of silence can pass this test in time.
#[tokio::test]
async fn work_in_flight_survives_a_leader_that_goes_silent() {
    work_in_flight_survives(|leader, _| leader.mute()).await;
}

#[tokio::test]
async fn an_idle_consumer_resumes_its_session_after_the_leader_goes_silent() {
    let cluster = Cluster::start().await;
    let (client, mut old) = cluster.connected(cluster.client(), 1).await;
    let session = opened(1, SubscriptionMode::Queue);
    let opening = client.subscribe("orders", "billing").open();
    let (subscription, (_, mut deliveries, _settlements)) =
        tokio::join!(opening, old.consumer(&session));
    let mut subscription = subscription.unwrap();
    deliveries.deliver(1, [4]).await;
    let _held = with_timeout(subscription.next()).await.unwrap().unwrap();
    assert_uses(&client, &mut old).await;
    cluster.members[0].mute();

    let new = cluster.members[2].lead(2, &cluster.led_by(2)).await;
    let resumed = ConsumerOpened { resumed: true, leases: vec![lease(4, 1)], ..session };
    let (open, _deliveries, mut settlements) = new.consumer(&resumed).await;
    assert_eq!(open.resume.unwrap().session, SessionId(1));
    // As after a restart, the new leader is told that the delivery has started.
    let items = settle(&mut settlements).await.items;
    assert_eq!((items[0].lease, &items[0].outcome), (lease(4, 1), &Outcome::Extend));
}

#[tokio::test]
async fn a_silent_leader_is_kept_until_a_newer_one_of_the_same_store_responds() {
    let cluster = Cluster::start().await;
    let [leader, other, _] = &cluster.members;
    let (client, mut connection) = cluster.connected(cluster.client(), 5).await;
    leader.mute();
    let script = async {
        for (store_id, epoch) in [(STORE, 4), (STORE, 5), ([8; 16], 6)] {
            let offered = other.welcome(store_id, epoch, &cluster.led_by(1)).await;
            with_timeout(offered.connection.closed()).await;
        }
        leader.unmute();
    };
    tokio::join!(assert_uses(&client, &mut connection), script);
    assert_eq!(epoch(&client), 5);
}

#[tokio::test]
async fn a_reconnect_never_uses_an_older_leader() {
    let cluster = Cluster::start().await;
    let [_, stale, current] = &cluster.members;
    let (client, connection) = cluster.connected(cluster.client(), 5).await;
    depose(&connection);
    let offered = stale.lead(4, &cluster.led_by(1)).await;
    with_timeout(offered.connection.closed()).await;
    assert!(!client.is_connected());
    let named = cluster.led_by(2);
    let mut connection = stale.while_following(&named, current.lead(6, &named)).await;
    assert_uses(&client, &mut connection).await;
}

#[tokio::test]
async fn a_single_broker_may_return_with_a_lower_epoch() {
    let broker = crate::fake::FakeBroker::start();
    let url = broker.url();
    let (client, connection) =
        tokio::join!(broker.client().connect(&url), broker.accept_in_epoch(5));
    connection.disconnect();
    let mut connection = broker.accept_in_epoch(2).await;
    assert_uses(&client.unwrap(), &mut connection).await;
}

#[tokio::test]
async fn an_idle_client_of_a_healthy_cluster_dials_no_other_member() {
    let cluster = Cluster::start().await;
    let (client, mut connection) = cluster.connected(cluster.client(), 1).await;
    assert_uses(&client, &mut connection).await;
    // On a slow machine, the first connection may have dialled the others too.
    tokio::time::sleep(Duration::from_millis(500)).await;
    // Every dial uses a new socket.
    let dials = || cluster.members.each_ref().map(|member| member.relays.senders());
    let before = dials();
    let closed = timeout(limits::KEEP_ALIVE + limits::SILENCE_MIN, connection.connection.closed());
    assert!(closed.await.is_err());
    assert_eq!(dials(), before);
}

/// Asserts that the next call is `expected`, and replies to it.
async fn reply(
    connection: &mut FakeConnection,
    expected: Call,
    result: Result<&impl Value, WireError>,
) {
    let frame = connection.control.read(FrameType::Call).await;
    let CallFrame { id, method, fields } = frame.decode().unwrap();
    assert_eq!(Call::decode(method, &fields).unwrap(), expected);
    let result = result.map(|reply| Bytes::from(reply.encode()));
    let frame = ReplyFrame { id, result };
    connection.control.write(FrameType::Reply, &frame).await;
}

#[tokio::test]
async fn the_cluster_calls_carry_their_arguments_and_replies() {
    let cluster = Cluster::start().await;
    let (client, mut connection) = cluster.connected(cluster.client(), 1).await;
    let mut view = ClusterView::default();
    let mut member = MemberView::default();
    let mut invitation = Invitation::default();
    member.lag = 3;
    invitation.valid_ms = 60_000;
    view.members.push(member.clone());
    let refusal = WireError::new(ErrorCode::WrongMode, "not a member");
    let script = async {
        reply(&mut connection, Call::ShowCluster(ShowCluster {}), Ok(&view)).await;
        reply(&mut connection, Call::InviteMember(InviteMember {}), Ok(&invitation)).await;
        let to = Some("b:2".to_owned());
        reply(&mut connection, Call::TransferLeader(TransferLeader { to }), Ok(&member)).await;
        for result in [Ok(&member), Err(refusal.clone())] {
            let member = "c:3".to_owned();
            reply(&mut connection, Call::RemoveMember(RemoveMember { member }), result).await;
        }
    };
    let calls = async {
        assert_eq!(client.cluster_status().await.unwrap(), view);
        assert_eq!(client.invite_member().await.unwrap(), invitation);
        assert_eq!(client.transfer_leader(Some("b:2")).await.unwrap(), member);
        assert_eq!(client.remove_member("c:3").await.unwrap(), member);
        let refused = client.remove_member("c:3").await.unwrap_err();
        assert_eq!(refused.code(), Some(ErrorCode::WrongMode));
    };
    tokio::join!(script, calls);
}
