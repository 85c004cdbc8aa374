//! The numbers and durations that the keys allow.

use crate::{InvalidValue, MAX_LEASE};
use std::time::Duration;

/// The smallest and the largest value of a key.
#[derive(Debug)]
pub struct Limits<T> {
    pub min: T,
    pub max: T,
    /// Why no smaller value makes sense, and no larger one. May be empty.
    reasons: [&'static str; 2],
}

const fn limits<T>(min: T, max: T, too_small: &'static str, too_large: &'static str) -> Limits<T> {
    Limits { min, max, reasons: [too_small, too_large] }
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const NO_PORT: &str = "there is no such port";
const ONLY_RATIO: &str = "only the ratio between the weights matters";
const TOO_RARE: &str = "clients would notice a failure long before";

pub const PORT: Limits<u16> = limits(1, u16::MAX, NO_PORT, NO_PORT);
pub const NODE_WEIGHT: Limits<u16> =
    limits(1, 100, "`kube-vip cordon` keeps clients away from a node", ONLY_RATIO);
pub const BACKEND_WEIGHT: Limits<u16> =
    limits(0, 256, "0 already means no new connections", ONLY_RATIO);
pub const CONNECTIONS: Limits<u32> = limits(
    1,
    1_000_000,
    "no client could connect. For no limit, remove the key",
    "this machine can't open that many",
);
pub const CHECK_COUNT: Limits<u32> =
    limits(1, 100, "at least one check is needed", "it would take too long to react");
pub const CHECK_INTERVAL: Limits<Duration> =
    limits(millis(100), HOUR, "the checks themselves would cause too much load", TOO_RARE);
pub const CHECK_TIMEOUT: Limits<Duration> =
    limits(millis(10), HOUR, "a service that is only busy would count as failed", TOO_RARE);
pub const CONNECT_TIMEOUT: Limits<Duration> = limits(
    millis(100),
    Duration::from_secs(300),
    "one lost packet causes a longer delay",
    "the kernel gives up sooner",
);
pub const IDLE_TIMEOUT: Limits<Duration> = limits(
    SECOND,
    HOUR.saturating_mul(30 * 24),
    "connections that only pause would be closed",
    "TCP keepalive finds dead connections within minutes anyway",
);
pub const HOOK_TIMEOUT: Limits<Duration> = limits(
    millis(10),
    Duration::from_secs(60),
    "no program is that fast",
    "a move of the address could take that long",
);
pub const LEASE: Limits<Duration> = limits(
    millis(50),
    MAX_LEASE,
    "even an idle machine is often later than that",
    "if a node failed, nobody would have the address for that long",
);
pub const DRAIN_TIMEOUT: Limits<Duration> = limits(Duration::ZERO, HOUR, "", "");
pub const KUBERNETES_LEASE: Limits<Duration> = limits(SECOND, HOUR, "", "");

impl<T: Copy + Into<i64> + TryFrom<i64>> Limits<T> {
    pub(crate) fn parse_number(&self, text: &str) -> Result<T, InvalidValue> {
        let (number, min, max) = (parse_decimal(text)?, self.min.into(), self.max.into());
        let (comparison, limit, reason) = match T::try_from(number) {
            Ok(value) if (min..=max).contains(&number) => return Ok(value),
            _ if number < min => ("less", min, self.reasons[0]),
            _ => ("more", max, self.reasons[1]),
        };
        Err(explain(comparison, &limit.to_string(), reason, &self.describe_numbers()))
    }

    pub(crate) fn describe_numbers(&self) -> String {
        format!("{} to {}", self.min.into(), self.max.into())
    }
}

impl Limits<Duration> {
    pub(crate) fn parse_duration(&self, text: &str) -> Result<Duration, InvalidValue> {
        let (comparison, limit, reason) = match parse_duration(text)? {
            time if time < self.min => ("shorter", self.min, self.reasons[0]),
            time if time > self.max => ("longer", self.max, self.reasons[1]),
            time => return Ok(time),
        };
        Err(explain(comparison, &format_duration(limit), reason, &self.describe_durations()))
    }

    pub(crate) fn describe_durations(&self) -> String {
        format!("{} to {}", format_duration(self.min), format_duration(self.max))
    }
}

fn explain(comparison: &str, limit: &str, reason: &str, allowed: &str) -> InvalidValue {
    let colon = if reason.is_empty() { "" } else { ": " };
    format!("is {comparison} than {limit}{colon}{reason}. Allowed: {allowed}").into()
}

/// Parses a plain decimal integer. Refuses ambiguous ones: `010` is eight in YAML 1.1 and ten
/// elsewhere.
fn parse_decimal(text: &str) -> Result<i64, InvalidValue> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err("is not a whole number. Use digits only".into());
    }
    if digits.len() > 1 && digits.starts_with('0') {
        return Err(
            "starts with 0, so some programs read it as an octal number. Remove the 0".into()
        );
    }
    text.parse().map_err(|_| "is much too large".into())
}

fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    // humantime panics if the parts of a text add up to exactly 2⁶⁴ seconds.
    const MAX_BYTES: usize = 20;
    match (text.len() <= MAX_BYTES).then(|| humantime::parse_duration(text)) {
        Some(Ok(time)) => Ok(time),
        _ if text.parse::<u32>().is_ok() => {
            Err(format!("has no unit. Write {text}ms or {text}s").into())
        }
        _ => Err("is not a duration. Write a number and a unit, e.g. 50ms, 3s or 1m".into()),
    }
}

/// Formats a duration like in the configuration.
pub fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string().replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_are_unambiguous() {
        for (text, want) in [("0", Some(0)), ("10000", Some(10000)), ("-3", Some(-3))] {
            assert_eq!(parse_decimal(text).ok(), want);
        }
        for bad in
            ["", "-", "010", "0x10", "1e3", "1.0", "1_000", "٣", "99999999999999999999", "+1", " 1"]
        {
            assert!(parse_decimal(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn durations_are_read_as_they_are_written() {
        for (text, ms) in
            [("1500ms", 1500), ("1m", 60_000), ("1m30s", 90_000), ("30d", 2_592_000_000)]
        {
            assert_eq!(IDLE_TIMEOUT.parse_duration(text), Ok(millis(ms)));
            assert_eq!(IDLE_TIMEOUT.parse_duration(&format_duration(millis(ms))), Ok(millis(ms)));
        }
        // `M` is a month.
        for bad in ["", "50", "ms", "1M", "721h", "-1s", "18446744073709551615s 1000000000ns"] {
            assert!(IDLE_TIMEOUT.parse_duration(bad).is_err(), "{bad}");
        }
    }
}
