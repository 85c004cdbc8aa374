//! What happens to single values that the daemon would refuse.

use super::yaml::{ToValue, format_url, format_value};
use super::{Check, CheckKind, Pace};
use kube_vip_config::InvalidValue;
use kube_vip_config::values;
use kube_vip_config::values::limits::{self, Limits};

/// Messages about corrected values.
pub type Notes = Vec<String>;

/// Clamps `value` to `limits`. If that changes the value, adds a note that names its `key`.
pub fn fit<T: Ord + Copy + ToValue, L: Copy + Into<T>>(
    value: &mut Option<T>,
    limits: &Limits<L>,
    key: &str,
    notes: &mut Notes,
) {
    let Some(old) = *value else { return };
    let new = old.clamp(limits.min.into(), limits.max.into());
    if new != old {
        *value = Some(new);
        notes.push(format!(
            "{key} can't be {}, so it is {}.",
            format_value(&old),
            format_value(&new)
        ));
    }
}

/// Returns true if the daemon accepts a text. Otherwise, notes that it is left out.
pub fn is_valid<T>(
    text: &str,
    key: &str,
    check: impl Fn(&str) -> Result<T, InvalidValue>,
    notes: &mut Notes,
) -> bool {
    let Err(reason) = check(text) else { return true };
    notes.push(format!("Left out the {key} {text:?}: it {reason}."));
    false
}

/// Removes a text that the daemon would refuse.
pub fn remove_invalid<T>(
    value: &mut Option<String>,
    key: &str,
    check: impl Fn(&str) -> Result<T, InvalidValue>,
    notes: &mut Notes,
) {
    if let Some(text) = value
        && !is_valid(text, key, check, notes)
    {
        *value = None;
    }
}

/// Checks the name of an interface. Also refuses placeholders, which the kernel would accept.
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
        remove_invalid(&mut self.host, "host", |host| check_host(host, self.kind), notes);
        remove_invalid(
            &mut self.path,
            "path",
            |path| check_path(self.host.as_deref(), path),
            notes,
        );
        remove_invalid(&mut self.status, "status", values::parse_status_range, notes);
        remove_invalid(&mut self.user, "user", values::check_account, notes);
        remove_invalid(&mut self.send, "text to send", values::check_text, notes);
        self.text.retain(|text| is_valid(text, "text", values::check_text, notes));

        // Remove `send` if no answer is expected, because the daemon refuses `send` without `text`.
        if self.text.is_empty() {
            self.send = None;
        }
    }
}

fn check_path(host: Option<&str>, path: &str) -> Result<(), InvalidValue> {
    if !path.starts_with('/') {
        return Err("doesn't start with /".into());
    }
    values::check_http_target(&format_url(host, path))
}

fn check_host(host: &str, kind: CheckKind) -> Result<(), InvalidValue> {
    match kind {
        CheckKind::Http if host.contains('/') => Err("has a /. Write only a name".into()),
        CheckKind::Http => values::check_http_target(&format_url(Some(host), "/")),
        CheckKind::Dns => values::check_dns_name(host),
        _ => values::parse_host_name(host).map(drop),
    }
}
