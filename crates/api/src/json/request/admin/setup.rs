//! The requests that move subscriptions, and that set up schedules, tokens and clusters. The settings of topics and
//! subscriptions are read by [`crate::settings`].

use bytes::Bytes;
use millpond_protocol::call::{self, MissedSlots, Overlap};
use millpond_protocol::scope::Scope;
use millpond_protocol::{StartAt, limits};

use crate::json::request::kinds::*;
use crate::json::request::request;

request! {
    pub struct Seek {
        to: StartAt = Required(Position);
    }

    pub struct Replay {
        from: StartAt = Required(Position);
    }

    /// The payload, the key and the headers may have 64 KiB together.
    pub struct ScheduleSettings {
        /// Five fields. It excludes an interval.
        cron: Option<String> = Text, where {"maxLength": limits::CRON_BYTES_MAX, "examples": ["0 9 * * 1-5"]};
        /// The IANA zone of `cron`. UTC by default.
        time_zone: Option<String> = Text, where {"examples": ["Europe/Berlin"]};
        /// The interval.
        every_ms: Option<u64> = Duration(limits::SCHEDULE_EVERY_MS_MAX), where {"minimum": limits::SCHEDULE_EVERY_MS_MIN};
        missed: Option<MissedSlots> = word();
        overlap: Option<Overlap> = word();
        paused: Option<bool> = Switch;
        /// A string is stored as its text, and any other JSON value as it is written.
        payload: Option<Bytes> = Data, where {"type": null};
        /// At most 1 KiB.
        key: Option<Bytes> = Scalar(Data);
        /// At most 16 KiB.
        headers: Option<Vec<(String, Bytes)>> = Headers(limits::SCHEDULE_HEADERS_MAX);
        /// Null removes it.
        priority: Option<Option<u32>> = Removable(Count(0, limits::PRIORITY_MAX.into()));
    }

    /// Needs `cron` or an interval. The payload, the key and the headers may have 64 KiB together.
    pub struct NewSchedule where {"examples": [{"topic": "orders", "cron": "0 9 * * 1-5", "payload": "report"}]} {
        topic: String = Required(Text);
        settings: ScheduleSettings = inline();
    }

    pub struct NewToken {
        /// Without scopes, the token has full rights.
        allow: Vec<Scope> = Scopes;
        /// The token's lifetime.
        expires_in_ms: Option<u64> = Duration(limits::TOKEN_LIFETIME_MS_MAX), where {"minimum": 1};
        publish_rate_per_s: Option<u32> = PerSecond;
    }

    pub struct Transfer {
        /// The next leader's ID or address. Default: the most current follower.
        to: Option<String> = Text;
    }
}

impl From<ScheduleSettings> for call::ScheduleSettings {
    fn from(given: ScheduleSettings) -> Self {
        let mut settings = Self::new();
        // Without `..`, so that a new setting cannot be forgotten.
        ScheduleSettings {
            cron: settings.cron,
            time_zone: settings.time_zone,
            every_ms: settings.every_ms,
            missed: settings.missed,
            overlap: settings.overlap,
            paused: settings.paused,
            payload: settings.payload,
            key: settings.key,
            headers: settings.headers,
            priority: settings.priority,
        } = given;
        settings
    }
}
