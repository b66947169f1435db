//! Each character of a pattern is one check of 10 s: `x` has the problem, `.` lacks it, and `?` is incomplete.

use super::*;

const DELAY: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_secs(10);

fn alert(code: &str) -> Alert {
    Alert::of_key(AlertKey { code: code.to_owned(), ..AlertKey::default() })
}

fn update(tracker: &mut Tracker, alerts: Vec<Alert>, is_complete: bool) -> u64 {
    let check =
        Check { alerts, is_complete, cut_codes: vec!["cut".to_owned()], undecided: Vec::new() };
    tracker.update(check, STEP, Timestamp(0))
}

/// Runs checks while the receiver is down. Returns the number of dropped alerts.
fn unheard(tracker: &mut Tracker, code: &str, pattern: &str) -> u64 {
    let alerts = |c| Vec::from_iter((c == 'x').then(|| alert(code)));
    let checks = pattern.chars();
    checks.map(|c| update(tracker, alerts(c), c != '?')).sum()
}

/// Runs checks, and returns `B` for each that posts a beginning, `E` for an end, and otherwise `-`.
fn posts(tracker: &mut Tracker, code: &str, pattern: &str) -> String {
    let post = |c: char| {
        unheard(tracker, code, &c.to_string());
        let news = tracker.news();
        tracker.posted(&news);
        match news.first() {
            Some(News { ended_at: None, .. }) => 'B',
            Some(_) => 'E',
            None => '-',
        }
    };
    pattern.chars().map(post).collect()
}

fn tracker() -> Tracker {
    Tracker::new(DELAY, Vec::new())
}

#[test]
fn a_problem_is_posted_once_it_has_lasted_and_once_it_has_stayed_away() {
    assert_eq!(posts(&mut tracker(), "a", "xx......xx"), "----------");
    assert_eq!(posts(&mut tracker(), "a", "xxxx......."), "--B------E-");
}

#[test]
fn a_routine_problem_must_last_a_quarter_of_an_hour() {
    let posted = posts(&mut tracker(), "stalled", &"x".repeat(100));
    assert_eq!(posted.find('B'), Some(89));
}

#[test]
fn a_problem_that_flaps_at_any_pace_is_posted_but_only_a_few_times_a_day() {
    for (on, off) in [(1, 1), (1, 5), (3, 6), (6, 12), (6, 60), (30, 170)] {
        let cycle = "x".repeat(on) + &".".repeat(off);
        let day = cycle.repeat(8_640 / cycle.len());
        let posted = posts(&mut tracker(), "a", &day).replace('-', "");
        assert!((1..=11).contains(&posted.len()), "{on}, {off}: {posted}");
    }
}

#[test]
fn a_problem_that_cannot_be_seen_has_not_ended() {
    let mut tracker = tracker();
    let posted = posts(&mut tracker, "a", &format!("xxx{}", "?".repeat(500)));
    assert_eq!(posted.replace('-', ""), "B");
    assert_eq!(posts(&mut tracker, "a", &".".repeat(20)).find('E'), Some(17));
}

#[test]
fn too_many_problems_of_one_kind_hold_up_only_their_own_ends() {
    assert_eq!(posts(&mut tracker(), "cut", "xxxx......."), "--B--------");
    assert_eq!(posts(&mut tracker(), "a", "xxxx......."), "--B------E-");
}

#[test]
fn a_receiver_that_was_down_hears_what_lasts_and_what_ended_within_a_day() {
    for (pattern, expected, dropped) in [
        ("x".repeat(20_000), "B", 0),
        (format!("xxx{}", ".".repeat(8_600)), "E", 0),
        (format!("xxx{}", ".".repeat(8_640)), "-", 1),
    ] {
        let mut tracker = tracker();
        assert_eq!(unheard(&mut tracker, "a", &pattern), dropped);
        let last = &pattern[pattern.len() - 1..];
        assert_eq!(posts(&mut tracker, "a", last), expected);
    }
}

#[test]
fn a_successor_repeats_a_problem_that_lasts_and_ends_one_that_is_gone() {
    let mut first = tracker();
    posts(&mut first, "a", "xxx");
    for (pattern, expected) in [(".......xxx", "B"), (&*".".repeat(30), "E")] {
        let mut follower = tracker();
        follower.follow(first.open());
        for mut next in [Tracker::new(DELAY, first.open()), follower] {
            assert_eq!(posts(&mut next, "a", pattern).replace('-', ""), expected);
        }
    }
    // The new leader has posted the end.
    first.follow(Vec::new());
    assert_eq!(posts(&mut first, "a", &".".repeat(30)), "-".repeat(30));
}

#[test]
fn each_remedy_of_findings_with_one_key_is_posted_once() {
    let with = |remedy: &str| Alert { remedy: remedy.to_owned(), ..alert("unclaimed") };
    let mut tracker = tracker();
    let mut posted = Vec::new();
    for _ in 0..20 {
        update(&mut tracker, vec![with("a"), with("b")], true);
        let news = tracker.news();
        tracker.posted(&news);
        posted.extend(news.into_iter().map(|one| one.alert.remedy));
    }
    assert_eq!(posted, ["a", "b"]);
}

/// Runs checks that all have these alerts. Returns the posts, each as the number of its check, its sign and its code.
fn run(tracker: &mut Tracker, checks: usize, alerts: &[Alert]) -> Vec<String> {
    let mut posted = Vec::new();
    for number in 0..checks {
        update(tracker, alerts.to_vec(), true);
        let news = tracker.news();
        tracker.posted(&news);
        posted.extend(news.iter().map(|one| {
            let sign = match (one.ended_at, one.has_grown) {
                (Some(_), _) => '-',
                (None, true) => '*',
                (None, false) => '+',
            };
            format!("{number}{sign}{}", one.alert.key.code)
        }));
    }
    posted
}

fn consequence(code: &str, cause: &str) -> Alert {
    Alert { cause: Some(alert(cause).key), ..alert(code) }
}

#[test]
fn a_consequence_is_posted_only_once_it_has_outlasted_its_cause() {
    let mut tracker = tracker();
    let both = [alert("a"), consequence("b", "a")];
    assert_eq!(run(&mut tracker, 500, &both), ["2+a"]);
    assert_eq!(run(&mut tracker, 100, &[alert("b")]), ["5-a", "89+b"]);
}

#[test]
fn a_consequence_stands_for_a_cause_that_is_no_longer_listed() {
    let mut tracker = tracker();
    let alone = [consequence("b", "a")];
    assert_eq!(run(&mut tracker, 3, &[alert("a")]), ["2+a"]);
    assert_eq!(run(&mut tracker, 500, &alone), [""; 0]);
    assert_eq!(run(&mut tracker, 20, &[]), ["17-a"]);
    // An ignored cause is not posted, so its consequence is.
    assert_eq!(run(&mut tracker, 3, &[consequence("c", "d")]), ["2+c"]);
}

#[test]
fn a_cause_that_returns_after_its_consequence_stood_for_it_is_posted_again() {
    let mut tracker = tracker();
    assert_eq!(run(&mut tracker, 3, &[alert("a")]), ["2+a"]);
    for _ in 0..2 * REMEDIES_MAX {
        assert_eq!(run(&mut tracker, 100, &[consequence("b", "a")]), [""; 0]);
        assert_eq!(run(&mut tracker, 100, &[alert("a")]), ["0+a"]);
    }
}

#[test]
fn a_problem_is_posted_again_whenever_it_has_grown_tenfold() {
    let mut tracker = tracker();
    let mut posts = |size| run(&mut tracker, 3, &[Alert { size, ..alert("a") }]).concat();
    let posted = [1, 9, 10, 99, 1_000, 200, 9_000, 1, 99, 100].map(&mut posts);
    assert_eq!(posted, ["2+a", "", "0*a", "", "0*a", "", "", "", "", "0*a"]);
}

#[test]
fn a_full_tracker_still_takes_the_brokers_own_problems() {
    let mut alerts = Vec::from_iter((0..=ENTRIES_MAX).map(|n| alert(&n.to_string())));
    let mut own = alert("disk_full");
    own.key.is_own = true;
    own.is_critical = true;
    alerts.push(own.clone());
    let mut tracker = tracker();
    for _ in 0..3 {
        update(&mut tracker, alerts.clone(), true);
    }
    let news = tracker.news();
    assert_eq!((news.len(), &news[0].alert), (ENTRIES_MAX + 1, &own));
}
