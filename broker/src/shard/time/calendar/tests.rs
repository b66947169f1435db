use super::*;

fn at(text: &str) -> Timestamp {
    timestamp(text.parse().unwrap()).unwrap()
}

/// Returns the first slots after a time, as local times with their offsets.
fn slots<const N: usize>(expression: &str, zone: &str, after: &str) -> [String; N] {
    let calendar = CronCalendar::new(expression, zone).unwrap();
    let mut slot = at(after);
    std::array::from_fn(|_| {
        slot = calendar.next_after(slot).unwrap();
        let local = instant(slot).unwrap().to_zoned_datetime(calendar.zone.clone());
        local.strftime("%m-%d %H:%M%:z").to_string()
    })
}

#[test]
fn a_skipped_time_fires_once_at_the_end_of_the_gap() {
    let of = |expression| slots(expression, "America/New_York", "2026-03-08T00:30-05");
    assert_eq!(of("30 2 * * *"), ["03-08 03:00-04:00", "03-09 02:30-04:00"]);
    assert_eq!(of("*/20 2 * * *"), ["03-08 03:00-04:00", "03-09 02:00-04:00"]);
    assert_eq!(of("0 2,3 * * *"), ["03-08 03:00-04:00", "03-09 02:00-04:00"]);
    assert_eq!(of("0 */2 * * *"), ["03-08 03:00-04:00", "03-08 04:00-04:00"]);
}

#[test]
fn a_skipped_time_fires_even_if_the_gap_ends_on_a_day_that_does_not_match() {
    // Greenland goes from 23:00 on Saturday to midnight, and Samoa had no 30 December 2011.
    let found = slots("30 23 * * SAT", "America/Nuuk", "2026-03-27T00:00Z");
    assert_eq!(found, ["03-29 00:00-01:00", "04-04 23:30-01:00"]);
    let found = slots("0 9 30 * *", "Pacific/Apia", "2011-12-01T00:00Z");
    assert_eq!(found, ["12-31 00:00+14:00", "01-30 09:00+14:00"]);
}

#[test]
fn a_repeated_time_fires_once() {
    let of = |expression, after| slots(expression, "America/New_York", after);
    let once = ["11-01 01:30-04:00", "11-02 01:30-05:00"];
    assert_eq!(of("30 1 * * *", "2026-11-01T00:00-04"), once);
    let from_second_pass = ["11-02 01:30-05:00", "11-03 01:30-05:00"];
    assert_eq!(of("30 1 * * *", "2026-11-01T01:10-05"), from_second_pass);
}

#[test]
fn an_hour_field_of_a_star_follows_elapsed_time() {
    let of = |after| slots("30 * * * *", "America/New_York", after);
    assert_eq!(of("2026-11-01T01:00-04"), ["11-01 01:30-04:00", "11-01 01:30-05:00"]);
    assert_eq!(of("2026-03-08T01:00-05"), ["03-08 01:30-05:00", "03-08 03:30-04:00"]);
}

#[test]
fn the_usual_extensions_are_understood() {
    for (expression, expected) in [
        ("@weekly", "02-08 00:00+00:00"),
        ("0 9 * * mon-fri", "02-02 09:00+00:00"),
        ("0 0 L * *", "02-28 00:00+00:00"),
        ("0 0 * * 7", "02-08 00:00+00:00"),
        ("0 0 * * TUE#2", "02-10 00:00+00:00"),
        ("5/20 * * * *", "02-01 00:05+00:00"),
        // Either day field is enough.
        ("0 0 13 * FRI", "02-06 00:00+00:00"),
        ("0 0 29 2 *", "02-29 00:00+00:00"),
    ] {
        assert_eq!(slots(expression, "utc", "2026-02-01T00:00Z"), [expected], "{expression}");
    }
}

#[test]
fn a_slot_is_found_from_a_microsecond_before_it_but_not_from_itself() {
    let calendar = CronCalendar::new("0 9 * * *", "UTC").unwrap();
    let slot = at("2026-02-01T09:00Z");
    assert_eq!(calendar.next_after(Timestamp(slot.0 - 1)), Some(slot));
    assert_eq!(calendar.next_after(slot), Some(at("2026-02-02T09:00Z")));
    assert_eq!(calendar.count(Timestamp(slot.0 - 9), Timestamp(slot.0 - 1)), (0, None));
    assert_eq!(CronCalendar::format(slot), "2026-02-01T09:00:00Z");
}

#[test]
fn invalid_expressions_and_zones_are_refused_with_the_cause() {
    for (expression, zone, cause) in [
        ("", "UTC", "not 0"),
        ("0 0 9 * * *", "UTC", "not 6"),
        ("61 * * * *", "UTC", "no minute 61 of the hour; write 0 to 59"),
        ("0 9-24 * * *", "UTC", "write 0 to 23"),
        ("0 0 0 * *", "UTC", "write 1 to 31"),
        ("*/0 * * * *", "UTC", "is invalid"),
        ("0 0 * * FUN", "UTC", "is invalid"),
        ("@reboot", "UTC", "@hourly"),
        ("@every 5m", "UTC", "--every"),
        ("CRON_TZ=Asia/Tokyo 0 9 * * *", "UTC", "--tz"),
        ("0\u{a0}9 * * *", "UTC", "plain spaces"),
        ("* * * * *", "Berlin", "IANA"),
        ("* * * * *", "../../etc/localtime", "IANA"),
    ] {
        let error = CronCalendar::new(expression, zone).unwrap_err();
        assert!(error.contains(cause), "{expression}: {error}");
    }
    let never = CronCalendar::new("0 0 30 2 *", "UTC").unwrap();
    assert_eq!(never.next_after(at("2026-01-01T00:00Z")), None);
}

#[test]
fn a_range_that_runs_backwards_is_refused_with_a_valid_spelling() {
    for (expression, range, spelling) in [
        ("0 22-2 * * *", "22-2", "22-23,0-2"),
        ("0 21-4/2 * * *", "21-4/2", "21,23,1,3"),
        ("0 0 * * fri-mon", "fri-mon", "FRI-SAT,SUN-MON"),
        ("0 0 * * 6-1", "6-1", "6,0-1"),
        ("0 0 1 NOV-FEB FRI-SUN", "NOV-FEB", "NOV-DEC,JAN-FEB"),
        ("0 0 15,28-3 * *", "28-3", "28-31,1-3"),
    ] {
        let error = CronCalendar::new(expression, "UTC").unwrap_err();
        assert!(error.ends_with(&format!("write {spelling}")), "{error}");
        CronCalendar::new(&expression.replace(range, spelling), "UTC").unwrap();
    }
}

#[test]
fn the_remedies_for_a_fifth_weekday_do_what_the_warning_says() {
    let first = |expression| {
        let calendar = CronCalendar::new(expression, "UTC").unwrap();
        calendar.next_after(at("2026-02-01T00:00Z")).unwrap()
    };
    assert_eq!(first("0 0 * * 5#5"), at("2026-05-29T00:00Z"));
    assert_eq!(first("0 0 29-31 * +5"), at("2026-05-29T00:00Z"));
    assert_eq!(first("0 0 * * 5#L"), at("2026-02-27T00:00Z"));
    assert_eq!(first("0 0 * * FRI#L"), at("2026-02-27T00:00Z"));
}

/// Finds the slots in a range of minutes by watching the local clock, with no search.
fn watched(calendar: &CronCalendar, after: Instant, minutes: i64) -> Vec<Timestamp> {
    let minute = SignedDuration::from_mins(1);
    let matches = |local| calendar.cron.is_time_matching(&Local(local)).unwrap();
    let mut highest = calendar.zone.to_datetime(after);
    let mut is_slot = |now| {
        let local = calendar.zone.to_datetime(now);
        let mut is_reached = false;
        while highest < local {
            highest += minute;
            is_reached |= matches(highest);
        }
        match calendar.hours.count_ones() {
            24 => matches(local),
            _ => is_reached,
        }
    };
    let instants = (1..=minutes).map(|nth| after + SignedDuration::from_mins(nth));
    instants.filter(|now| is_slot(*now)).filter_map(timestamp).collect()
}

#[test]
fn searching_and_counting_agree_with_watching_the_clock_around_every_kind_of_change() {
    let zones = [
        "Europe/Berlin",
        "America/Nuuk",
        "America/Havana",
        "America/Santiago",
        "Australia/Lord_Howe",
        "Antarctica/Troll",
    ];
    let expressions =
        ["*/7 * * * *", "0,30 * * * SUN", "*/10 0-3,23 * * *", "15,45 23,0,2 * * SAT"];
    for (zone, expression) in zones.iter().flat_map(|zone| expressions.map(|one| (zone, one))) {
        let calendar = CronCalendar::new(expression, zone).unwrap();
        let year = "2026-01-01T00:00Z".parse().unwrap();
        for change in calendar.zone.following(year).take(2) {
            let start = change.timestamp() - SignedDuration::from_hours(27);
            let expected = watched(&calendar, start, 54 * 60);
            assert!(!expected.is_empty());
            let start = timestamp(start).unwrap();
            let times = (0..54 * 60).step_by(41).map(|minutes| start.plus_ms(minutes * 60_000));
            for now in times.chain(expected.iter().copied()) {
                let passed = expected.partition_point(|slot| *slot <= now);
                let counted = (passed as u64, expected[..passed].last().copied());
                assert_eq!(calendar.count(start, now), counted, "{expression} {zone} {now:?}");
                if let Some(next) = expected.get(passed) {
                    assert_eq!(calendar.next_after(now), Some(*next), "{expression} {zone}");
                }
            }
        }
    }
}

#[test]
fn a_year_of_minutes_is_counted_exactly() {
    let calendar = CronCalendar::new("* * * * *", "Europe/Berlin").unwrap();
    let end = at("2027-01-01T00:00Z");
    assert_eq!(calendar.count(at("2026-01-01T00:00Z"), end), (365 * 1_440, Some(end)));
}
