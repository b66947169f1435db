use millpond_protocol::limits::FRAME_BYTES_MAX;

use super::*;

/// Returns a budget of 64 MiB for messages, with 20 per connection, 20 per topic and 40 per token.
fn budget() -> MemoryBudget {
    let mib_to_bytes = |mib: u64| mib << 20;
    MemoryBudget(Arc::new(Budget {
        bytes: mib_to_bytes(128),
        sessions: Pool::new(mib_to_bytes(1)),
        queues: Mutex::new(Pool::new(0).empty_reservation()),
        queue_bytes_max: 0,
        receive: WindowPool::new(mib_to_bytes(1)),
        send: WindowPool::new(mib_to_bytes(1)),
        global: Limiter::new(mib_to_bytes(64)),
        connection_bytes: mib_to_bytes(20),
        tokens: Bulkheads::new(mib_to_bytes(40), Limiter::new),
        token_sessions: Bulkheads::new(mib_to_bytes(1) / 8 * 7, PoolBytes::new),
        topics: Bulkheads::new(mib_to_bytes(20), Limiter::new),
        unverified: Limiter::new(mib_to_bytes(40)),
        unverified_by_token: Bulkheads::new(mib_to_bytes(20), Limiter::new),
        used: Default::default(),
        waiting: AtomicUsize::new(0),
    }))
}

fn try_mib(budget: &MemoryBudget, mib: u64, share: &Share) -> Option<Permit> {
    budget.try_acquire(mib << 20, Class::Inbound, share)
}

/// Takes all the memory that `share` may use, to the last MiB.
fn fill(budget: &MemoryBudget, share: &Share) -> Vec<Permit> {
    let mut held = Vec::new();
    for mib in [16, 1] {
        for class in Class::ALL {
            let more = || budget.try_acquire(mib << 20, class, share);
            held.extend(std::iter::from_fn(more));
        }
    }
    held
}

/// Takes all the memory for messages, to the last MiB.
fn fill_all(budget: &MemoryBudget) -> Vec<Permit> {
    let connections = (0..8).map(|_| fill(budget, &budget.connection(None)));
    let held: Vec<_> = connections.flatten().collect();
    assert!(budget.0.global.used() > 63 << 20);
    held
}

#[test]
fn permits_are_charged_and_released() {
    let budget = budget();
    let one = budget.connection(None);
    let two = budget.connection(None);
    let first = try_mib(&budget, 16, &one).unwrap();
    let second = budget.try_acquire(7, Class::Outbound, &two).unwrap();
    assert_eq!(second.bytes(), 7);
    assert_eq!(budget.used(Class::Inbound), 16 << 20);
    assert_eq!(budget.used(Class::Outbound), 7);
    drop((first, second));
    assert_eq!(budget.used(Class::Inbound), 0);
    assert_eq!(budget.0.global.used(), 0);
}

#[test]
fn a_full_connection_token_or_topic_leaves_the_budget_to_others() {
    let budget = budget();
    let own = budget.connection(None);
    let held = fill(&budget, &own);
    assert!(try_mib(&budget, 1, &own).is_none(), "connection");
    let other = budget.connection(None);
    drop(try_mib(&budget, 16, &other).expect("another connection"));
    drop(held);

    let shared = budget.topic(&budget.connection(Some("a")), TopicId(1));
    let same_topic = budget.topic(&budget.connection(Some("b")), TopicId(1));
    let _topic_held = fill(&budget, &shared);
    assert!(try_mib(&budget, 1, &same_topic).is_none(), "topic");

    let second = budget.topic(&budget.connection(Some("a")), TopicId(2));
    let _token_held = fill(&budget, &second);
    let third = budget.connection(Some("a"));
    assert!(try_mib(&budget, 5, &third).is_none(), "token");
    assert!(try_mib(&budget, 5, &budget.connection(Some("b"))).is_some());
}

#[test]
fn optional_permits_leave_enough_for_a_large_frame() {
    let budget = budget();
    let connections = [(); 8].map(|()| budget.connection(None));
    let mut held = Vec::new();
    for share in &connections {
        let more = || budget.try_acquire_optional(2 << 20, Class::Outbound, share);
        held.extend(std::iter::from_fn(more));
    }
    assert_eq!(held.len(), 8, "half of the lane");
    assert!(try_mib(&budget, 16, &budget.connection(None)).is_some());
    drop(held);

    let of_token = || budget.connection(Some("a"));
    let mut held = Vec::new();
    for _ in 0..8 {
        let share = of_token();
        let more = || budget.try_acquire_optional(2 << 20, Class::Outbound, &share);
        held.extend(std::iter::from_fn(more));
    }
    assert!(try_mib(&budget, 10, &of_token()).is_some(), "half of its lane");
}

#[test]
fn a_refused_request_leaves_no_debit_in_its_shares() {
    let budget = budget();
    let _held = fill_all(&budget);
    let share = budget.topic(&budget.connection(Some("a")), TopicId(1));
    assert!(try_mib(&budget, 2, &share).is_none());
    assert_eq!(share.connection.used(), 0);
    assert_eq!(share.token.unwrap().used(), 0);
    assert_eq!(share.topic.unwrap().used(), 0);
}

#[tokio::test]
async fn a_waiter_gets_released_memory() {
    let budget = budget();
    let held = fill_all(&budget);
    let share = budget.connection(None);
    let waiting = budget.acquire(10 << 20, Class::Inbound, &share);
    tokio::pin!(waiting);
    assert!(is_pending(waiting.as_mut()).await);
    assert_eq!(budget.waiting(), 1);
    drop(held);
    assert_eq!(waiting.await.unwrap().bytes(), 10 << 20);
    assert_eq!((budget.waiting(), budget.used(Class::Inbound)), (0, 0));
}

#[tokio::test]
async fn small_requests_do_not_wait_behind_large_ones_nor_large_ones_behind_small() {
    let budget = budget();
    let large = [(); 3].map(|()| budget.connection(None));
    let _first = try_mib(&budget, 16, &large[0]).unwrap();
    let second = try_mib(&budget, 16, &large[1]).unwrap();
    let third = budget.acquire(16 << 20, Class::Inbound, &large[2]);
    tokio::pin!(third);
    assert!(is_pending(third.as_mut()).await);

    // Small requests have their own lane, however many large ones wait.
    let small = (0..16).map(|_| try_mib(&budget, 1, &budget.connection(None)));
    let small: Vec<_> = small.map(|permit| permit.expect("a small one")).collect();
    let out = budget.connection(None);
    assert!(budget.try_acquire(1 << 20, Class::Outbound, &out).is_some());

    // Released memory goes to the waiting large request, however many small ones want it.
    drop(second);
    assert!(try_mib(&budget, 1, &budget.connection(None)).is_none());
    assert_eq!(third.await.unwrap().bytes(), 16 << 20);
    // Once no large request waits, small ones may use the large lane again.
    assert!(try_mib(&budget, 1, &budget.connection(None)).is_some());
    drop(small);
}

#[tokio::test]
async fn waiting_on_the_connection_limit_holds_no_global_memory() {
    let budget = budget();
    let share = budget.connection(None);
    let _held = try_mib(&budget, 16, &share).unwrap();
    let waiting = budget.acquire(16 << 20, Class::Inbound, &share);
    tokio::pin!(waiting);
    assert!(is_pending(waiting.as_mut()).await);
    assert_eq!(budget.0.global.used(), 16 << 20);
    assert!(try_mib(&budget, 16, &budget.connection(None)).is_some());
}

#[tokio::test]
async fn only_waiters_on_shared_limits_count_as_contention() {
    let budget = budget();
    let one = budget.connection(None);
    let two = budget.connection(None);
    let own = try_mib(&budget, 16, &one).unwrap();
    {
        let waiting = budget.acquire(16 << 20, Class::Inbound, &one);
        tokio::pin!(waiting);
        assert!(is_pending(waiting.as_mut()).await);
        assert!(!budget.is_contended(&one), "it waits for its own share");
    }
    let _rest = fill_all(&budget);
    let waiting = budget.acquire(2 << 20, Class::Inbound, &two);
    tokio::pin!(waiting);
    assert!(is_pending(waiting.as_mut()).await);
    assert!(budget.is_contended(&one));
    drop(own);
    waiting.await.unwrap();
    assert!(!budget.is_contended(&one));
}

#[tokio::test]
async fn a_cancelled_request_releases_everything() {
    let budget = budget();
    let held = fill_all(&budget);
    let share = budget.connection(None);
    {
        let waiting = budget.acquire(2 << 20, Class::Inbound, &share);
        tokio::pin!(waiting);
        assert!(is_pending(waiting.as_mut()).await);
        assert_eq!(share.connection.used(), 2 << 20);
    }
    assert_eq!((share.connection.used(), budget.waiting()), (0, 0));
    drop(held);
    assert_eq!(budget.0.global.used(), 0);
}

#[tokio::test]
async fn a_request_above_the_limit_is_refused_immediately() {
    let budget = budget();
    let share = budget.connection(None);
    let limit = share.connection.large_bytes;
    assert!(limit >= FRAME_BYTES_MAX as u64);
    for bytes in [limit + 1, u64::MAX] {
        let refused = budget.acquire(bytes, Class::Inbound, &share).await;
        assert_eq!(refused.unwrap_err(), ReserveError::TooLarge { bytes, limit });
    }
}

#[tokio::test]
async fn the_number_of_waiters_is_limited() {
    let budget = budget();
    let _held = fill_all(&budget);
    budget.0.waiting.store(WAITING_MAX, Ordering::Relaxed);
    let share = budget.connection(None);
    let refused = budget.acquire(2 << 20, Class::Inbound, &share).await;
    let wire = WireError::from(refused.unwrap_err());
    assert_eq!(wire.code, ErrorCode::Memory);
    assert!(wire.retry_after_ms.is_some());
    assert_eq!(budget.waiting(), WAITING_MAX, "the refused request is no longer counted");
}

#[test]
fn one_full_connection_does_not_make_the_budget_nearly_full() {
    let budget = budget();
    let held = fill(&budget, &budget.connection(None));
    assert!(!budget.is_nearly_full());
    drop(held);
    let _held = fill_all(&budget);
    assert!(budget.is_nearly_full());
}

#[test]
fn a_pool_grants_no_more_than_its_capacity() {
    let budget = budget();
    let most = budget.0.sessions.take(1 << 20, 0).unwrap();
    assert!(budget.0.sessions.take(1, 0).is_none());
    drop(most);
    assert!(budget.0.sessions.take(1, 0).is_some());
}

#[test]
fn neither_one_token_nor_unauthenticated_clients_can_exhaust_the_session_pool() {
    const BYTES: u64 = 1 << 10;
    let budget = budget();
    let [greedy, other] = ["a", "b"].map(|name| budget.connection(Some(name)));
    let more = || budget.reserve_session(BYTES, &greedy).ok();
    let held: Vec<_> = std::iter::from_fn(more).collect();
    assert_eq!(budget.reserve_session(BYTES, &greedy).unwrap_err(), ErrorCode::Quota);
    let unauthenticated: Vec<_> =
        std::iter::from_fn(|| budget.reserve_unauthenticated(BYTES)).collect();
    assert!(!unauthenticated.is_empty(), "other clients can connect");
    let authenticated: Vec<_> =
        (0..unauthenticated.len()).map(|_| budget.reserve_session(BYTES, &other)).collect();
    assert!(authenticated.iter().all(Result::is_ok), "other clients can authenticate");
    assert_eq!(budget.reserve_session(BYTES, &other).unwrap_err(), ErrorCode::Memory);
    drop((held, authenticated, unauthenticated));
    assert_eq!(budget.reserved_by_pool()[0], ("sessions", 0));
}

#[test]
fn queues_take_memory_from_connections_but_never_all_of_it() {
    let config = MemoryConfig { budget_bytes: 192 << 20 };
    let budget = MemoryBudget::new(&config);
    let share = budget.connection(None);
    let rest = config.session_bytes() - config.queue_bytes();
    budget.charge_queues(u64::MAX);
    assert_eq!(budget.reserve_session(rest + 1, &share).unwrap_err(), ErrorCode::Memory);
    drop(budget.reserve_session(rest, &share).unwrap());

    budget.charge_queues(0);
    let held = budget.reserve_session(config.session_bytes() - 10, &share).unwrap();
    budget.charge_queues(100);
    assert_eq!(budget.reserved_by_pool()[1], ("queues", 10));
    drop(held);
    budget.charge_queues(100);
    assert_eq!(budget.reserved_by_pool()[..2], [("sessions", 0), ("queues", 100)]);
}

async fn is_pending<F: Future>(mut future: std::pin::Pin<&mut F>) -> bool {
    tokio::select! {
        biased;
        _ = &mut future => false,
        () = std::future::ready(()) => true,
    }
}
