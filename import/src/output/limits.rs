//! What happens to single values that the daemon would refuse.

use super::yaml::{ToValue, format_value};
use super::{Check, Pace};
use crate::outcome::Notes;
use kube_vip_config::InvalidValue;
use kube_vip_config::values;
use kube_vip_config::values::limits::{self, Limits};

fn clamp<T: Ord, L: Copy + Into<T>>(value: Option<T>, limits: &Limits<L>) -> Option<T> {
    value.map(|value| value.clamp(limits.min.into(), limits.max.into()))
}

/// Moves a value into a range, and reports that.
pub fn fit<T: Ord + Copy + ToValue, L: Copy + Into<T>>(
    value: &mut Option<T>,
    limits: &Limits<L>,
    key: &str,
    notes: &Notes,
) {
    let old = *value;
    *value = clamp(old, limits);
    if *value != old {
        let [new, old] = [*value, old].map(|value| format_value(&value));
        notes.add(format!("{key} is {new} now. It was {old}, which isn't possible."));
    }
}

/// Removes a text that the daemon would refuse, and returns a sentence about it.
pub fn remove_invalid<T>(
    value: &mut Option<String>,
    key: &str,
    check: impl Fn(&str) -> Result<T, InvalidValue>,
) -> Option<String> {
    let reason = check(value.as_ref()?).err()?;
    Some(format!("Left out the {key} {:?}: it {reason}.", value.take()?))
}

/// Also refuses placeholders, which the kernel would accept.
pub fn check_interface(name: &str) -> Result<(), InvalidValue> {
    if name.contains(['{', '$', '<']) {
        return Err("is a placeholder. Write the name of the interface".into());
    }
    values::check_interface(name)
}

impl Pace {
    /// Moves all values into their ranges.
    pub fn fit(&mut self) {
        self.interval = clamp(self.interval, &limits::CHECK_INTERVAL);
        self.timeout = clamp(self.timeout, &limits::CHECK_TIMEOUT);
        [self.rise, self.fall] = [self.rise, self.fall].map(|n| clamp(n, &limits::CHECK_COUNT));
    }
}

impl Check {
    /// Removes what the daemon would refuse, and returns a sentence about each value.
    pub fn remove_invalid(&mut self) -> Vec<String> {
        let check_path = |path: &str| match path.starts_with('/') {
            true => values::check_http_target(path),
            false => Err("doesn't start with /".into()),
        };
        let check_host = |host: &str| match self.kind {
            "http" => values::check_http_target(&format!("http://{host}/")),
            _ => values::parse_host_name(host).map(drop),
        };
        let mut reports = vec![
            remove_invalid(&mut self.path, "path", check_path),
            remove_invalid(&mut self.host, "host", check_host),
            remove_invalid(&mut self.status, "status", values::parse_status_range),
            remove_invalid(&mut self.user, "user", values::check_account),
            remove_invalid(&mut self.send, "text to send", values::check_text),
        ];
        self.text.retain(|text| {
            let report = remove_invalid(&mut Some(text.clone()), "text", values::check_text);
            reports.push(report.clone());
            report.is_none()
        });
        // Without an answer to wait for, a connection is enough.
        self.send.take_if(|_| self.text.is_empty());
        reports.into_iter().flatten().collect()
    }
}
