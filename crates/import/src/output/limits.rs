//! What happens to single values that the daemon would refuse.

use super::yaml::{ToValue, format_value};
use super::{Check, Pace};
use kube_vip_config::InvalidValue;
use kube_vip_config::values;
use kube_vip_config::values::limits::{self, Limits};

/// Messages about corrected values.
pub type Notes = Vec<String>;

/// Moves a value into a range.
pub fn fit<T: Ord + Copy + ToValue, L: Copy + Into<T>>(
    value: &mut Option<T>,
    limits: &Limits<L>,
    key: &str,
    notes: &mut Notes,
) {
    let old = *value;
    *value = old.map(|old| old.clamp(limits.min.into(), limits.max.into()));
    if *value != old {
        notes.push(format!(
            "{key} can't be {}, so it is {}.",
            format_value(&old),
            format_value(value)
        ));
    }
}

/// Returns true if the daemon accepts a text.
pub fn is_valid<T>(
    text: &str,
    key: &str,
    check: impl Fn(&str) -> Result<T, InvalidValue>,
    notes: &mut Notes,
) -> bool {
    check(text)
        .map_err(|reason| notes.push(format!("Left out the {key} {text:?}: it {reason}.")))
        .is_ok()
}

/// Removes a text that the daemon would refuse.
pub fn remove_invalid<T>(
    value: &mut Option<String>,
    key: &str,
    check: impl Fn(&str) -> Result<T, InvalidValue>,
    notes: &mut Notes,
) {
    value.take_if(|text| !is_valid(text, key, check, notes));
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
    pub fn fit(&mut self, notes: &mut Notes) {
        fit(&mut self.interval, &limits::CHECK_INTERVAL, "interval", notes);
        fit(&mut self.timeout, &limits::CHECK_TIMEOUT, "timeout", notes);
        fit(&mut self.rise, &limits::CHECK_COUNT, "rise", notes);
        fit(&mut self.fall, &limits::CHECK_COUNT, "fall", notes);
    }
}

impl Check {
    /// Removes what the daemon would refuse.
    pub fn remove_invalid(&mut self, notes: &mut Notes) {
        let check_path = |path: &str| match path.starts_with('/') {
            true => values::check_http_target(path),
            false => Err("doesn't start with /".into()),
        };
        let check_host = |host: &str| match self.kind {
            "http" => values::check_http_target(&format!("http://{host}/")),
            _ => values::parse_host_name(host).map(drop),
        };
        remove_invalid(&mut self.path, "path", check_path, notes);
        remove_invalid(&mut self.host, "host", check_host, notes);
        remove_invalid(&mut self.status, "status", values::parse_status_range, notes);
        remove_invalid(&mut self.user, "user", values::check_account, notes);
        remove_invalid(&mut self.send, "text to send", values::check_text, notes);
        self.text.retain(|text| is_valid(text, "text", values::check_text, notes));
        // Without an answer to wait for, a connection is enough.
        self.send.take_if(|_| self.text.is_empty());
    }
}
