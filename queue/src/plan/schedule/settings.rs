//! Validates the settings of a schedule, and merges them with those that it has.

use millpond_protocol::call::{MissedSlots, Overlap, ScheduleSettings, ScheduledMessage};
use millpond_protocol::cron;
use millpond_protocol::limits::{
    CRON_BYTES_MAX, KEY_BYTES_MAX, SCHEDULE_EVERY_MS_MAX, SCHEDULE_EVERY_MS_MIN,
    SCHEDULE_HEADERS_BYTES_MAX, SCHEDULE_HEADERS_MAX, SCHEDULE_MESSAGE_BYTES_MAX,
};
use millpond_protocol::message::RESERVED_PREFIX;
use millpond_protocol::{ErrorCode, MessageError, Timestamp, WireError};

use super::slots::{Calendar, Slots};
use crate::record::{Schedule, Timing};

const DEFAULT_ZONE: &str = "UTC";

/// Refuses the settings that no broker would accept for a new schedule.
pub fn check_schedule<C: Calendar>(settings: &ScheduleSettings) -> Result<(), WireError> {
    Slots::<C>::new(&timing(None, settings)?)?.first_after(Timestamp::default())?;
    message(ScheduledMessage::default(), settings).map(drop)
}

/// Returns the timing that the settings lead to. A new cron expression keeps the zone of the old one.
pub fn timing(old: Option<&Timing>, settings: &ScheduleSettings) -> Result<Timing, WireError> {
    let (old_expression, old_zone) = match old {
        Some(Timing::Cron { expression, zone }) => (Some(expression), Some(zone)),
        _ => (None, None),
    };
    let expression = settings.cron.as_deref().map(cron::standard_expression);
    let zone = settings.time_zone.as_deref().map(cron::standard_zone);
    let zone = zone.as_ref();
    match (settings.every_ms, expression.as_ref().or(old_expression)) {
        (Some(_), _) if settings.cron.is_some() => Err(invalid(
            "a schedule has either a cron expression or an interval; give only one of them",
        )),
        (Some(_), _) | (None, None) if zone.is_some() => Err(invalid(
            "a time zone applies only to a cron expression; give one, or leave the zone out",
        )),
        (Some(ms), _) if (SCHEDULE_EVERY_MS_MIN..=SCHEDULE_EVERY_MS_MAX).contains(&ms) => {
            Ok(Timing::Every { ms })
        }
        (Some(ms), _) => Err(invalid(format!(
            "the interval is {ms} ms, but it must be from 1 second to 3,650 days"
        ))),
        (None, Some(expression)) if expression.len() > CRON_BYTES_MAX => Err(invalid(format!(
            "the cron expression has {} bytes, but the limit is {CRON_BYTES_MAX}",
            expression.len()
        ))),
        (None, Some(expression)) => Ok(Timing::Cron {
            expression: expression.clone(),
            zone: zone.or(old_zone).map_or(DEFAULT_ZONE, |zone| zone).into(),
        }),
        (None, None) => {
            old.cloned().ok_or_else(|| invalid("a schedule needs a cron expression or an interval"))
        }
    }
}

/// Sets the treatment of missed and overlapping slots, and the pause.
pub fn set_policies(schedule: &mut Schedule, settings: &ScheduleSettings) -> Result<(), WireError> {
    if settings.missed == Some(MissedSlots::Unknown) || settings.overlap == Some(Overlap::Unknown) {
        return Err(invalid("`missed` or `overlap` has an unknown value"));
    }
    if let Some(missed) = settings.missed {
        schedule.skips_missed = missed == MissedSlots::Skip;
    }
    if let Some(overlap) = settings.overlap {
        schedule.skips_overlap = overlap == Overlap::Skip;
    }
    schedule.is_paused = settings.paused.unwrap_or(schedule.is_paused);
    Ok(())
}

/// Returns `message` with the parts that the settings replace.
pub fn message(
    mut message: ScheduledMessage,
    settings: &ScheduleSettings,
) -> Result<ScheduledMessage, WireError> {
    message.payload = settings.payload.clone().unwrap_or(message.payload);
    message.key = settings.key.clone().unwrap_or(message.key);
    message.headers = settings.headers.clone().unwrap_or(message.headers);
    message.priority = settings.priority.unwrap_or(message.priority);

    let header_bytes = message.bytes() - message.payload.len() - message.key.len();
    for (subject, found, limit, unit) in [
        ("key", message.key.len(), KEY_BYTES_MAX, "bytes"),
        ("message", message.headers.len(), SCHEDULE_HEADERS_MAX, "headers"),
        ("message", header_bytes, SCHEDULE_HEADERS_BYTES_MAX, "bytes of headers"),
        ("message", message.bytes(), SCHEDULE_MESSAGE_BYTES_MAX, "bytes"),
    ] {
        if found > limit {
            let text =
                format!("the schedule's {subject} has {found} {unit}, but the limit is {limit}");
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
    }
    // Not even the reserved headers that a publisher may set are allowed: an idempotency key would swallow slots.
    for (name, _) in &message.headers {
        let start = name.get(..RESERVED_PREFIX.len());
        if start.is_some_and(|start| start.eq_ignore_ascii_case(RESERVED_PREFIX)) {
            let text = MessageError::ReservedHeader(name.clone()).to_string();
            return Err(WireError::new(ErrorCode::ReservedHeader, text));
        }
    }
    match message.priority {
        Some(priority @ 10..) => {
            Err(invalid(format!("the priority is {priority}, but it must be from 0 to 9")))
        }
        _ => Ok(message),
    }
}

fn invalid(text: impl Into<String>) -> WireError {
    WireError::new(ErrorCode::InvalidPolicy, text)
}
