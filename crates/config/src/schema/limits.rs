//! The numbers and durations that the keys allow.

use crate::{InvalidValue, MAX_LEASE};
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

/// The smallest and the largest value of a key.
#[derive(Debug)]
pub struct Limits<T> {
    /// The smallest value that is allowed.
    pub min: T,
    /// The largest value that is allowed.
    pub max: T,
}

const fn between<T>(min: T, max: T) -> Limits<T> {
    Limits { min, max }
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);

/// Any TCP or UDP port.
pub const PORT: Limits<u16> = between(1, u16::MAX);
pub(crate) const NODE_WEIGHT: Limits<u8> = between(1, 100);
/// `weight` of a backend.
pub const BACKEND_WEIGHT: Limits<u16> = between(0, 256);
/// `maxConnections` of a backend.
pub const CONNECTIONS: Limits<u32> = between(1, 1_000_000);
/// `rise` and `fall` of a health check.
pub const CHECK_COUNT: Limits<u32> = between(1, 100);
/// `interval` of a health check.
pub const CHECK_INTERVAL: Limits<Duration> = between(millis(100), HOUR);
/// `timeout` of a health check.
pub const CHECK_TIMEOUT: Limits<Duration> = between(millis(10), HOUR);
/// `connectTimeout` of a load balancer.
pub const CONNECT_TIMEOUT: Limits<Duration> = between(SECOND, Duration::from_mins(5));
/// `idleTimeout` of a load balancer.
pub const IDLE_TIMEOUT: Limits<Duration> = between(SECOND, HOUR.saturating_mul(30 * 24));
pub(crate) const HOOK_TIMEOUT: Limits<Duration> = between(millis(10), Duration::from_mins(10));
/// `lease`: how long a heartbeat counts.
pub const LEASE: Limits<Duration> = between(millis(50), MAX_LEASE);
pub(crate) const DRAIN_TIMEOUT: Limits<Duration> = between(Duration::ZERO, HOUR);

impl<T: Copy + Display + FromStr + Ord> Limits<T> {
    /// Parses a number within the limits. Refuses `010`, which is eight in YAML 1.1 and ten elsewhere.
    pub(crate) fn parse_number(&self, text: &str) -> Result<T, InvalidValue> {
        let Self { min, max } = self;
        match text.parse().ok().filter(|number| (min..=max).contains(&number)) {
            Some(number) if number.to_string() == text => Ok(number),
            Some(number) => Err(format!("is ambiguous. Write {number}").into()),
            None => Err(format!("is not allowed. Write a whole number from {min} to {max}").into()),
        }
    }
}

impl Limits<Duration> {
    pub(crate) fn parse_duration(&self, text: &str) -> Result<Duration, InvalidValue> {
        let time = parse_duration(text)?;
        if (self.min..=self.max).contains(&time) {
            return Ok(time);
        }

        let min = format_duration(self.min);
        let max = format_duration(self.max);
        Err(format!("is not allowed. Write a duration from {min} to {max}").into())
    }
}

fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    // Keep long texts from humantime, which panics if their parts add up to exactly 2⁶⁴ seconds.
    const MAX_BYTES: usize = 20;
    if text.len() <= MAX_BYTES
        && let Ok(time) = humantime::parse_duration(text)
    {
        return Ok(time);
    }

    if text.parse::<u32>().is_ok() {
        return Err(format!("has no unit. Write {text}ms or {text}s").into());
    }
    Err("is not a duration. Write a number and a unit, e.g. 50ms, 3s or 1m".into())
}

/// Formats a duration like in the configuration.
pub fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string().replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_unambiguous() {
        assert_eq!(PORT.parse_number("10000"), Ok(10000));
        for bad in ["", "-", "0", "010", "0x10", "1e3", "1.0", "1_000", "٣", "65536", "+1", " 1"] {
            assert!(PORT.parse_number(bad).is_err(), "{bad}");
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
