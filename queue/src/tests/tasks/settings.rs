//! A task's settings: which value is in force, and what happens to one that needs a higher level.

use super::*;

const HOUR_MS: u64 = 3_600_000;

fn outage_max(hours: u64) -> TaskRules {
    TaskRules::new().outage_max_ms(hours * HOUR_MS)
}

fn hours(shop: &Shop, task: &str) -> u64 {
    shop.status(task).rules().outage_max_ms.unwrap() / HOUR_MS
}

fn refusal(shop: &Shop, overrides: TaskRules) -> String {
    let mut control = ControlTask::default();
    control.task = "a".to_owned();
    control.set_rules(overrides);
    let record = shop.rig.queue.control_task_record(shop.sub, &control);
    record.unwrap_err().message
}

#[test]
fn an_operator_goes_before_the_code_and_the_code_before_the_queue() {
    let mut shop = Shop::new(rules());
    shop.register("w", 1, &[("a", outage_max(72)), ("b", attempts(1))]);
    assert_eq!((hours(&shop, "a"), hours(&shop, "b")), (72, 6));
    shop.update(SubscriptionPatch::default(), rules().breaker_max_ms(HOUR_MS));
    shop.control("a", |it| it.set_rules(outage_max(96)));
    shop.control("a", |it| it.max_in_flight = Some(2));
    shop.register("new", 1, &[("a", outage_max(48))]);
    shop.rig.reload();
    assert_eq!((hours(&shop, "a"), hours(&shop, "b")), (96, 1));
    assert_eq!(shop.status("a").overridden, ["max_in_flight", "outage_max"]);
    shop.control("a", |it| it.reset = true);
    assert_eq!(hours(&shop, "a"), 48);
}

#[test]
fn an_overridden_rate_inherits_no_burst() {
    let mut shop = Shop::on(Rig::new(), rules());
    let rate = || TaskRules::new().rate_per_day(86_400);
    shop.register("w", 1, &[("a", rate().burst(9))]);
    for (overrides, burst) in [(rate(), 1), (rate().burst(5), 5), (rate(), 1)] {
        shop.control("a", |it| it.set_rules(overrides));
        assert_eq!(shop.status("a").burst, Some(burst));
        assert_eq!(shop.status("a").overridden, ["rate"]);
    }
}

#[test]
fn a_setting_of_a_higher_level_is_warned_of_and_applies_after_the_upgrade() {
    // No setting is newer than the lowest level that is served, so an old one stands in for the next.
    let mut shop = Shop::on(Rig::at(Level::Tasks), rules());
    let policy = outage_max(72).max_attempts(3).backoff_max_ms(5_000).rate_per_day(0);
    shop.register("w", 1, &[("a", policy)]);
    assert_eq!((hours(&shop, "a"), shop.status("a").max_attempts), (6, Some(3)));
    assert_eq!(shop.rig.queue.stated_policies(shop.sub, shop.rig.now), None);
    assert!(!shop.rig.queue.has_other_policies(shop.sub, "w"));
    let text = refusal(&shop, outage_max(1));
    assert!(text.starts_with("outage_max does not apply yet"), "{text}");
    assert_eq!(shop.rig.queue.statement_warnings(shop.sub, "w"), [text]);

    shop.rig.apply(&Record::Level(Level::NEWEST.number()));
    shop.rig.wait(3_000);
    shop.heartbeat("w");
    assert_eq!(hours(&shop, "a"), 72);
    assert!(shop.rig.queue.statement_warnings(shop.sub, "w").is_empty());
}

#[test]
fn an_override_must_be_allowed_and_within_its_range() {
    let shop = Shop::new(rules());
    assert!(refusal(&shop, attempts(3)).contains("only a task's code"));
    for hours in [0, 721] {
        assert!(refusal(&shop, outage_max(hours)).contains("outage max (ms) must be"));
    }
}
