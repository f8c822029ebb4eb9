//! Argument parsing with Redis's rules: integers, option words and the four forms of an expiry.
//!
//! Each command decides for itself which options it takes and in which order it checks them.
//!
//! Source: Redis 7.0.15 `object.c` (`getLongLongFromObject`), `t_string.c` (`getExpireMillisecondsOrReply`).

use annulus_kv::coordinator::BatchPlan;
use annulus_resp::parse_i64;

use crate::command::error::{CommandError, Result, c_string};

/// Parses an argument as an integer.
#[inline]
pub(super) fn integer(argument: &[u8]) -> Result<i64> {
    parse_i64(argument).ok_or(CommandError::NOT_INTEGER)
}

/// Whether an argument equals `word`, ignoring case. Redis reads words as C strings, so bytes after a zero byte are
/// ignored.
pub(super) fn is_word(argument: &[u8], word: &str) -> bool {
    c_string(argument).eq_ignore_ascii_case(word.as_bytes())
}

/// The unit and origin of an expiry argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiryForm {
    /// `EX`: seconds from now.
    Seconds,
    /// `PX`: milliseconds from now.
    Milliseconds,
    /// `EXAT`: seconds since the Unix epoch.
    AtSeconds,
    /// `PXAT`: milliseconds since the Unix epoch.
    AtMilliseconds,
}

impl ExpiryForm {
    /// Returns the form that an option word names.
    pub(super) fn from_option(argument: &[u8]) -> Option<ExpiryForm> {
        let forms = [
            ("EX", ExpiryForm::Seconds),
            ("PX", ExpiryForm::Milliseconds),
            ("EXAT", ExpiryForm::AtSeconds),
            ("PXAT", ExpiryForm::AtMilliseconds),
        ];
        forms.into_iter().find(|(word, _)| is_word(argument, word)).map(|(_, form)| form)
    }

    /// Returns the present time, for computing the deadline of the next operation of `batch`.
    pub(super) fn begin(self, batch: &mut BatchPlan) -> u64 {
        match self {
            ExpiryForm::Seconds | ExpiryForm::Milliseconds => batch.begin_ttl(),
            ExpiryForm::AtSeconds | ExpiryForm::AtMilliseconds => batch.now_ms(),
        }
    }

    /// Parses `argument` into a deadline in milliseconds since the Unix epoch. `command` is used in the error text.
    pub(super) fn parse_deadline(self, argument: &[u8], now_ms: u64, command: &str) -> Result<u64> {
        let number = integer(argument)?;
        self.deadline_ms(number, now_ms).ok_or_else(|| CommandError::invalid_expire(command))
    }

    fn deadline_ms(self, number: i64, now_ms: u64) -> Option<u64> {
        if number <= 0 {
            return None;
        }
        let milliseconds = match self {
            ExpiryForm::Seconds | ExpiryForm::AtSeconds => number.checked_mul(1000)?,
            ExpiryForm::Milliseconds | ExpiryForm::AtMilliseconds => number,
        };
        let from = match self {
            ExpiryForm::Seconds | ExpiryForm::Milliseconds => now_ms as i64,
            ExpiryForm::AtSeconds | ExpiryForm::AtMilliseconds => 0,
        };
        milliseconds.checked_add(from).map(|moment| moment as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::{ExpiryForm, is_word};

    #[test]
    fn words_are_read_as_c_strings() {
        for (argument, expected) in
            [(&b"keepttl"[..], true), (b"KeepTTL\0x", true), (b"KEEPTT", false), (b"KEEPTTLX", false), (b"", false)]
        {
            assert_eq!(is_word(argument, "KEEPTTL"), expected, "{argument:?}");
        }
    }

    #[test]
    fn expiry_deadlines_match_redis() {
        const NOW: u64 = 1_700_000_000_000;
        let invalid = Err("ERR invalid expire time in 'set' command".to_owned());
        let not_integer = Err("ERR value is not an integer or out of range".to_owned());
        for (form, argument, expected) in [
            ("EX", "10", Ok(NOW + 10_000)),
            ("px", "10", Ok(NOW + 10)),
            ("EXAT", "10", Ok(10_000)),
            ("pxat", "10", Ok(10)),
            ("EX", "0", invalid.clone()),
            ("PXAT", "-1", invalid.clone()),
            ("EX", "9223372036854776", invalid.clone()),
            ("EX", "9223372036854775", invalid.clone()),
            ("EXAT", "9223372036854775", Ok(9_223_372_036_854_775_000)),
            ("PX", "9223372036854775807", invalid.clone()),
            ("PXAT", "9223372036854775807", Ok(i64::MAX as u64)),
            ("EX", "x", not_integer.clone()),
            ("EX", "9223372036854775808", not_integer.clone()),
        ] {
            let form = ExpiryForm::from_option(form.as_bytes()).expect("a form");
            let moment = form
                .parse_deadline(argument.as_bytes(), NOW, "set")
                .map_err(|error| String::from_utf8_lossy(error.as_bytes()).into_owned());
            assert_eq!(moment, expected, "{form:?} {argument}");
        }
    }
}
