//! Times and durations as operators type and read them.

use std::time::Duration;

use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp};

const TIME_FORMS: &str =
    "expected a time such as 2030-01-31T14:05:00Z, '2030-01-31 15:05 Europe/Berlin', '10m ago' or latest";

/// The value of `--time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WantedTime {
    /// That of the last step.
    Latest,
    /// In milliseconds since the Unix epoch.
    At(u64),
}

impl WantedTime {
    pub(super) fn parse(text: &str) -> Result<WantedTime, String> {
        WantedTime::parse_at(text.trim(), now_ms())
    }

    pub(super) fn as_ms(self) -> Option<u64> {
        if let WantedTime::At(time_ms) = self { Some(time_ms) } else { None }
    }

    fn parse_at(text: &str, now_ms: u64) -> Result<WantedTime, String> {
        if text == "latest" {
            return Ok(WantedTime::Latest);
        }
        if let Some(age) = text.strip_suffix(" ago") {
            let age_ms = u64::try_from(parse_duration(age.trim())?.as_millis()).unwrap_or(u64::MAX);
            return Ok(WantedTime::At(now_ms.saturating_sub(age_ms)));
        }
        Ok(WantedTime::At(parse_timestamp(text)?.as_millisecond().max(0).unsigned_abs()))
    }
}

fn parse_timestamp(text: &str) -> Result<Timestamp, String> {
    if let Ok(timestamp) = text.parse() {
        return Ok(timestamp);
    }
    if text.ends_with(']') {
        let (local, zone) = text.trim_end_matches(']').split_once('[').ok_or(TIME_FORMS)?;
        return in_zone(local.parse().map_err(|_| TIME_FORMS)?, zone);
    }
    if text.parse::<DateTime>().is_ok() {
        return Err("the time has no zone; add one, such as UTC, +01:00 or Europe/Berlin".to_owned());
    }
    let (local, zone) = text.rsplit_once(' ').ok_or(TIME_FORMS)?;
    match format!("{local}{zone}").parse() {
        Ok(timestamp) => Ok(timestamp),
        Err(_) => in_zone(local.parse().map_err(|_| TIME_FORMS)?, zone),
    }
}

fn in_zone(local: DateTime, name: &str) -> Result<Timestamp, String> {
    let zone = TimeZone::get(name).map_err(|_| "unknown time zone; write one such as UTC, +01:00 or Europe/Berlin")?;
    let timestamp = zone.to_ambiguous_timestamp(local).unambiguous();
    timestamp.map_err(|_| "a clock change skips or repeats this time; write an offset, such as +01:00".to_owned())
}

/// Parses a positive duration. A day has 24 hours.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let parse = || {
        let duration = text.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
        Duration::try_from(duration).ok().filter(|duration| !duration.is_zero())
    };
    parse().ok_or_else(|| "expected a duration such as 500ms, 10s, 5m, 2h or 7d".to_owned())
}

/// Formats a time in UTC, so that `--time` reads it back exactly.
pub(super) fn format_time(time_ms: u64) -> String {
    let timestamp = i64::try_from(time_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", timestamp.unwrap_or(Timestamp::MAX))
}

pub(super) fn now_ms() -> u64 {
    OsClock::new().wall_ms()
}

#[cfg(test)]
mod tests {
    use super::{WantedTime, format_time};

    /// 2030-01-31T14:05:00Z.
    const NOW_MS: u64 = 1_896_098_700_000;

    #[test]
    fn times_are_read_as_people_type_them() {
        for (text, age_ms) in [
            ("2030-01-31T14:05:00Z", 0),
            ("2030-01-31t15:04:59.999+01:00", 1),
            ("2030-01-31 14:05 UTC", 0),
            ("2030-01-31 09:05:00 -05:00", 0),
            ("2030-01-31 15:05 Europe/Berlin", 0),
            ("2030-01-31T15:05[Europe/Berlin]", 0),
            ("10m ago", 600_000),
            ("1 hour 30 seconds ago", 3_630_000),
            ("2d ago", 2 * 86_400_000),
            (&format_time(NOW_MS - 7), 7),
        ] {
            assert_eq!(WantedTime::parse_at(text, NOW_MS), Ok(WantedTime::At(NOW_MS - age_ms)), "{text}");
        }
        assert_eq!(format_time(NOW_MS), "2030-01-31T14:05:00.000Z");
    }

    #[test]
    fn no_time_is_guessed() {
        for (text, why) in [
            ("2030-01-31 14:05", "has no zone"),
            ("2030-01-31", "has no zone"),
            ("2030-01-31 14:05 Mars/Olympus", "unknown time zone"),
            ("2030-10-27 02:30 Europe/Berlin", "skips or repeats"),
            ("2030-03-31 02:30 Europe/Berlin", "skips or repeats"),
            ("10m", "expected a time"),
            ("-10m ago", "expected a duration"),
            ("", "expected a time"),
        ] {
            let error = WantedTime::parse_at(text, NOW_MS).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
