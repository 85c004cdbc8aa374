//! Writes a configuration file with the values of flags.

use crate::diagnostics::Diagnostics;
use crate::overrides;
use crate::schema::short_forms::{LISTS, expand_node};
use crate::types::KeyOverride;
use kube_vip_common::text::join_all;
use kube_vip_spread::SpreadPort;
use serde_json::{Map, Value};

const FILE_HEADER: &str =
    "# docs/configuration.md explains every key. After a change, type `sudo kube-vip reload`.\n";
/// A header, and a paragraph for each of the most common keys.
const SAMPLE: &str = include_str!("../../../configs/config.yaml");

/// Renders a file with nothing but the given values.
pub fn render_file(overrides: &[KeyOverride]) -> String {
    format!("{FILE_HEADER}{}", format_keys(overrides))
}

/// Renders a file to edit. The given values come first, and the other keys follow with an
/// explanation.
pub fn render_sample(overrides: &[KeyOverride]) -> String {
    let is_given = |paragraph: &str| {
        let line = paragraph.lines().find(|line| !line.starts_with("# "));
        let key = line.and_then(|line| line.trim_start_matches('#').split(':').next());
        key.is_some_and(|key| overrides.iter().any(|item| item.sets(key)))
    };
    let given = format_keys(overrides);
    let mut paragraphs: Vec<&str> = SAMPLE.split("\n\n").filter(|it| !is_given(it)).collect();
    if !given.is_empty() {
        paragraphs.insert(1, given.trim_end());
    }
    paragraphs.join("\n\n")
}

/// Each key gets a line, and each node.
fn format_keys(overrides: &[KeyOverride]) -> String {
    let mut root = Value::Object(Map::new());
    overrides::apply(&mut root, overrides, &mut Diagnostics::default());
    let format_node = |node: &str| format!("- {}\n", format_value(&expand_node(node.trim())));
    let format_key = |(key, value): (&String, &Value)| match value {
        Value::String(nodes) if key == "nodes" => {
            format!("nodes:\n{}", nodes.split(',').map(format_node).collect::<String>())
        }
        _ => format!("{}\n", format_pair((key, value))),
    };
    root.as_object().into_iter().flat_map(sorted).map(format_key).collect()
}

/// Returns the keys of a section, the most important ones first.
fn sorted(keys: &Map<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    let is_first = |(key, _): &(&String, _)| ["nodes", "vip", "id", "listen"].contains(&&***key);
    keys.iter().filter(is_first).chain(keys.iter().filter(move |pair| !is_first(pair)))
}

fn format_pair((key, value): (&String, &Value)) -> String {
    let value = match value.as_str().filter(|text| text.contains(',') && LISTS.contains(&&**key)) {
        Some(list) => &list.split(',').map(str::trim).collect(),
        None => value,
    };
    format!("{}: {}", quote_yaml(key), format_value(value))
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

/// Formats `text` as a YAML scalar, with quotes if they might be necessary.
pub fn quote_yaml(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
    let (start, port) = text.rsplit_once(':').unwrap_or((text, "1"));
    let port = SpreadPort::parse(port).is_some();
    if !text.is_empty()
        && start.starts_with(|c: char| c.is_ascii_alphanumeric())
        && start.chars().all(is_plain)
        && port
    {
        return text.to_owned();
    }
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        _ if c.is_alphanumeric() => c.to_string(),
        _ => format!("\\U{:08x}", c as u32),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}
