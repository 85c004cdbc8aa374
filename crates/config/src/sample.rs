//! Writes a configuration file with the values of flags.

use crate::diagnostics::{ConfigError, Diagnostics};
use crate::overrides;
use crate::quote::quote_yaml;
use crate::schema::short_forms::{LISTS, expand_node};
use crate::types::KeyOverride;
use kube_vip_common::text::join_all;
use serde_json::{Map, Value};
use std::path::Path;

const FILE_HEADER: &str =
    "# docs/configuration.md explains every key. After a change, type `sudo kube-vip reload`.\n";
/// A header, and a paragraph for each of the most common keys.
const SAMPLE: &str = include_str!("../../../configs/config.yaml");

/// Renders a file with nothing but the given values.
///
/// # Errors
/// A value can't be read.
pub fn render_file(overrides: &[KeyOverride]) -> Result<String, ConfigError> {
    Ok(format!("{FILE_HEADER}{}", format_keys(overrides)?))
}

/// Renders a file to edit. The given values come first, and the other keys follow with an
/// explanation.
///
/// # Errors
/// A value can't be read.
pub fn render_sample(overrides: &[KeyOverride]) -> Result<String, ConfigError> {
    let mut paragraphs: Vec<&str> = SAMPLE.split("\n\n").collect();
    paragraphs.retain(|paragraph| !is_given(paragraph, overrides));

    let given = format_keys(overrides)?;
    if !given.is_empty() {
        // The first paragraph is the header.
        paragraphs.insert(1, given.trim_end());
    }
    Ok(paragraphs.join("\n\n"))
}

/// Returns true if `overrides` set the key that this paragraph of the sample explains.
fn is_given(paragraph: &str, overrides: &[KeyOverride]) -> bool {
    // Find the line with the key. Explanations start with `# `, whereas a key that is commented out
    // has no space after its `#`.
    let Some(line) = paragraph.lines().find(|line| !line.starts_with("# ")) else { return false };
    let key = line.trim_start_matches('#').split(':').next();
    key.is_some_and(|key| overrides.iter().any(|item| item.sets(key)))
}

/// Formats the values as YAML, with a line for each key and for each node.
fn format_keys(overrides: &[KeyOverride]) -> Result<String, ConfigError> {
    let mut root = Value::Object(Map::new());
    overrides::apply(&mut root, overrides, &mut Diagnostics::default())
        .map_err(|problem| ConfigError::new(Path::new(""), problem))?;
    let Some(keys) = root.as_object() else { return Ok(String::new()) };

    let mut text = String::new();
    for (key, value) in sorted(keys) {
        if key == "nodes"
            && let Value::String(nodes) = value
        {
            text += "nodes:\n";
            for node in nodes.split(',') {
                text += &format!("- {}\n", format_value(&expand_node(node.trim())));
            }
        } else {
            text += &format!("{}\n", format_pair((key, value)));
        }
    }
    Ok(text)
}

/// Returns the keys of a section, the most important ones first.
fn sorted(keys: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    const FIRST_KEYS: [&str; 4] = ["nodes", "vip", "id", "listen"];

    let first = keys.iter().filter(|(key, _)| FIRST_KEYS.contains(&key.as_str()));
    let others = keys.iter().filter(|(key, _)| !FIRST_KEYS.contains(&key.as_str()));
    first.chain(others)
}

/// Formats `key: value`. If the key takes a list, `a,b` is written as `[a, b]`.
fn format_pair((key, value): (&String, &Value)) -> String {
    let formatted = match value {
        Value::String(text) if text.contains(',') && LISTS.contains(&key.as_str()) => {
            let list: Value = text.split(',').map(str::trim).collect();
            format_value(&list)
        }
        _ => format_value(value),
    };
    format!("{}: {formatted}", quote_yaml(key))
}

/// Formats a value on one line.
fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => quote_yaml(text),
        Value::Array(items) => format!("[{}]", join_all(items.iter().map(format_value))),
        Value::Object(keys) => format!("{{{}}}", join_all(sorted(keys).map(format_pair))),
        other => other.to_string(),
    }
}
