//! Values from command-line flags and from the environment variables of 2020.
//!
//! Each one sets a key of the file or of its first load balancer. Flags take precedence over
//! variables, and both over the file.

use super::diagnostics::{ConfigError, ConfigProblem, ConfigWarning, Diagnostics};
use super::schema::balancer::BalancerKeys;
use super::schema::file::FileKeys;
use super::schema::key::{ConfigSection, KeyInfo, SchemaKey};
use super::types::KeyOverride;
use kube_vip_yaml::{YamlNode, YamlValue};
use std::path::Path;

/// A key that has a flag.
pub(crate) struct OverridableKey {
    pub(crate) info: &'static KeyInfo,
    /// True for keys of a load balancer: the flag sets that of the first one.
    pub(crate) is_balancer_key: bool,
}

/// Finds the key that a flag or environment variable sets.
pub(crate) fn find_key(name: &str) -> Option<OverridableKey> {
    overridable_keys().find(|key| key.matches_name(name))
}

/// Returns all keys that have a flag, in the order of the file.
pub(crate) fn overridable_keys() -> impl Iterator<Item = OverridableKey> {
    fn section_keys<T: ConfigSection>(balancer: bool) -> impl Iterator<Item = OverridableKey> {
        T::KEYS
            .iter()
            .map(move |SchemaKey { info, .. }| OverridableKey { info, is_balancer_key: balancer })
    }
    section_keys::<FileKeys>(false).chain(section_keys::<BalancerKeys>(true))
}

impl OverridableKey {
    /// Returns the name of the flag, without dashes: `vip`, `lbPort`.
    fn flag_name(&self) -> String {
        let name = self.info.name();
        if self.is_balancer_key {
            format!("lb{}{}", name[..1].to_uppercase(), &name[1..])
        } else {
            name.to_owned()
        }
    }

    /// Returns true if `name` is the flag or environment variable for this key. Case and dashes
    /// don't matter in flags.
    fn matches_name(&self, name: &str) -> bool {
        let flag: String = name.chars().filter(|c| *c != '-').collect();
        let variable = self.info.legacy_name;
        !variable.is_empty()
            && (name == variable || Some(flag.as_str()) == variable.strip_prefix("vip_"))
            || self.flag_name().eq_ignore_ascii_case(&flag)
    }

    /// Sets the key in the parsed file, and returns its old value. Changes nothing if the file
    /// isn't a map of keys; that is reported later.
    fn set_value(&self, root: &mut YamlValue, value: YamlNode) -> Option<YamlNode> {
        let (mut section, line) = (root, value.line);
        if self.is_balancer_key {
            let list = find_or_add_key(
                section,
                |name| name.eq_ignore_ascii_case("loadBalancers"),
                "loadBalancers",
                line,
            )?;
            if !matches!(&list.value, YamlValue::Seq(items) if !items.is_empty()) {
                list.value = YamlValue::Seq(vec![YamlNode { value: YamlValue::Null, line }]);
            }
            let YamlValue::Seq(items) = &mut list.value else { return None };
            section = &mut items.first_mut()?.value;
        }
        Some(std::mem::replace(
            find_or_add_key(section, |name| self.info.matches_name(name), self.info.name(), line)?,
            value,
        ))
    }
}

/// Returns the value of a key. Adds the key if it is missing.
fn find_or_add_key<'a>(
    map: &'a mut YamlValue,
    matches: impl Fn(&str) -> bool,
    name: &str,
    line: u32,
) -> Option<&'a mut YamlNode> {
    if *map == YamlValue::Null {
        *map = YamlValue::Map(Vec::new());
    }
    let YamlValue::Map(entries) = map else { return None };
    let index = entries
        .iter()
        .position(|(key, _)| matches!(&key.value, YamlValue::Scalar(name) if matches(name)));
    let index = index.unwrap_or_else(|| {
        let key = YamlNode { value: YamlValue::Scalar(name.to_owned()), line };
        entries.push((key, YamlNode { value: YamlValue::Null, line }));
        entries.len() - 1
    });
    entries.get_mut(index).map(|(_, value)| value)
}

/// Returns the flags of all keys, without dashes.
pub fn key_flags() -> impl Iterator<Item = String> {
    overridable_keys().map(|key| key.flag_name())
}

/// Finds the flag that is meant by `name`, without dashes. The second value is true if the flag
/// needs no value.
///
/// The returned name is empty for a switch of 2020 that no longer has an effect.
pub fn find_flag(name: &str) -> Option<(String, bool)> {
    if ["arp", "gratuitousARP", "startAsLeader"].iter().any(|old| old.eq_ignore_ascii_case(name)) {
        return Some((String::new(), true));
    }
    let key = find_key(name)?;
    Some((key.flag_name(), matches!(key.info.default_value(), "true" | "false")))
}

/// Reads the environment variables that set keys.
pub fn read_environment() -> Vec<KeyOverride> {
    let read_variable = |OverridableKey { info, .. }: OverridableKey| {
        let text = std::env::var(info.legacy_name)
            .ok()
            .filter(|text| !info.legacy_name.is_empty() && !text.is_empty())?;
        // Ports with a leading zero were common in 2020, and meant decimal numbers.
        let is_number = text.bytes().all(|b| b.is_ascii_digit()) && text.len() > 1;
        let text = if is_number { text.trim_start_matches('0').to_owned() } else { text };
        Some(KeyOverride { source: info.legacy_name.to_owned(), value: text })
    };
    overridable_keys().filter_map(read_variable).collect()
}

/// Returns the line number that marks a value from `overrides[n]` in the parsed file. No file has
/// that many lines. [`render_diagnostics`] replaces it by the name of the flag or variable.
fn override_line(n: usize) -> u32 {
    u32::MAX - u32::try_from(n).unwrap_or(0)
}

/// Sets all overridden keys in the parsed file. Returns a warning for each environment variable
/// that contradicts the file: variables are easily forgotten.
pub(crate) fn apply_overrides(
    root: &mut YamlNode,
    overrides: &[KeyOverride],
) -> Vec<ConfigProblem> {
    let mut warnings = Vec::new();
    for (n, item) in overrides.iter().enumerate() {
        let value =
            YamlNode { value: YamlValue::Scalar(item.value.clone()), line: override_line(n) };
        let old_value =
            find_key(&item.source).and_then(|key| key.set_value(&mut root.value, value));
        if let Some(YamlNode { value: YamlValue::Scalar(old_value), line }) = old_value
            && !item.source.starts_with('-')
            && old_value != item.value
            && line < override_line(overrides.len())
        {
            let text = format!(
                "this environment variable is set to {}, and overrides {old_value} on line {line} of the file",
                item.value
            );
            warnings.push(ConfigProblem::new(Some(override_line(n)), "", text));
        }
    }
    warnings
}

/// Formats the warnings, in the order of the file.
///
/// # Errors
/// All problems.
pub(crate) fn render_diagnostics(
    mut diagnostics: Diagnostics,
    file: &Path,
    overrides: &[KeyOverride],
) -> Result<Vec<ConfigWarning>, ConfigError> {
    diagnostics
        .problems
        .iter_mut()
        .chain(&mut diagnostics.warnings)
        .for_each(|problem| name_source(problem, overrides));
    if !diagnostics.problems.is_empty() {
        return Err(ConfigError::new(file, diagnostics.problems));
    }
    crate::diagnostics::sort_by_place(&mut diagnostics.warnings);
    Ok(diagnostics
        .warnings
        .into_iter()
        .map(|warning| warning.format_line(file, "warning"))
        .collect())
}

/// Replaces the line numbers of [`override_line`] by the name of the flag or variable.
fn name_source(problem: &mut ConfigProblem, overrides: &[KeyOverride]) {
    for (n, item) in overrides.iter().enumerate() {
        if problem.line == Some(override_line(n)) {
            (problem.line, problem.key) = (None, item.source.clone());
        }
        problem.text = problem.text.replace(&format!("line {}", override_line(n)), &item.source);
    }
}
