//! Values from command-line flags and environment variables. They replace those of the file.

use crate::diagnostics::{ConfigProblem, Diagnostics, item_path, key_path};
use crate::types::KeyOverride;
use crate::{compat, yaml};
use kube_vip_common::text::printable_value;
use serde_json::{Value, json};
use std::net::Ipv6Addr;

impl KeyOverride {
    /// Creates the value of a flag like `--vip`.
    pub fn flag(key: &str, value: &str) -> Self {
        let source = format!("--{}", key.replace("healthCheck", "health-check"));
        Self { source, key: key.to_owned(), value: value.to_owned() }
    }

    /// Returns true if this override sets `key` of the top level, or a part of it.
    pub fn sets(&self, key: &str) -> bool {
        if self.key.split('.').next() == Some(key) {
            return true;
        }

        // The old keys for nodes become `nodes`, except `singleNode: false`.
        key == "nodes" && compat::NODE_KEYS.contains(&self.key.as_str()) && self.value != "false"
    }

    /// Parses the value as YAML if it is in braces or brackets. Any other value is a text.
    fn to_value(&self) -> Result<Value, ConfigProblem> {
        let is_yaml = self.value.starts_with(['{', '[']) && self.value.ends_with(['}', ']']);
        match is_yaml.then(|| yaml::parse(&self.value)) {
            Some(Ok((value, _))) => Ok(value),
            Some(Err(_)) if self.looks_like_list() => {
                let text = format!(
                    "{} looks like a list, but isn't valid YAML. Put each item with a sign into quotes, as in [sh, -c, \"a && b\"]",
                    printable_value(&self.value)
                );
                Err(ConfigProblem::new(None, &self.source, text))
            }
            Some(Err(_)) | None => Ok(self.value.clone().into()),
        }
    }

    /// Brackets also enclose IPv6 addresses, as in `[fd00::1]:80,[fd00::2]`.
    fn looks_like_list(&self) -> bool {
        let inside = self.value.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let first = inside.and_then(|inside| inside.split(']').next());
        first.is_some_and(|first| first.parse::<Ipv6Addr>().is_err())
    }
}

/// Sets all overridden keys. Warns about each environment variable that contradicts the file:
/// variables are easily forgotten.
pub(crate) fn apply(
    root: &mut Value,
    overrides: &[KeyOverride],
    diagnostics: &mut Diagnostics,
) -> Result<(), ConfigProblem> {
    for item in overrides {
        let (value, path) = find_or_add(root, &item.key);
        let is_variable = !item.source.starts_with('-');
        let contradicts_file = value.as_str().is_some_and(|old| old != item.value);
        if is_variable && contradicts_file {
            let text = format!(
                "the environment variable {} overrides it with {}",
                item.source, item.value
            );
            diagnostics.add_warning(&path, text);
        }

        *value = item.to_value()?;
        diagnostics.places.record_move(&item.source, &path);
    }
    Ok(())
}

/// Returns the value of a key like `loadBalancers.name`, and its path. A list stands for its first
/// entry, but a list of health checks gets a new one, so that none is lost. Anything else in the
/// place of a section is replaced.
fn find_or_add<'a>(mut value: &'a mut Value, key: &str) -> (&'a mut Value, String) {
    let mut path = String::new();
    for name in key.split('.') {
        if path.ends_with("healthCheck")
            && let Some(checks) = value.as_array_mut()
        {
            let index = checks.len();
            checks.push(json!({}));
            value = &mut value[index];
            path = item_path(&path, index);
        } else if value[0].is_object() {
            value = &mut value[0];
            path = item_path(&path, 0);
        } else if !value.is_object() {
            *value = json!({});
        }

        value = &mut value[name];
        path = key_path(&path, name);
    }
    (value, path)
}
