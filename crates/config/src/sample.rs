//! Writes a configuration file with the values of flags.

use crate::diagnostics::Diagnostics;
use crate::schema::balancer::BalancerKeys;
use crate::schema::file::{FileKeys, NodeKeys};
use crate::schema::key::{Key, Shape};
use crate::schema::section::{Keys, expanded};
use crate::tree::{Entry, Value};
use crate::types::KeyOverride;
use crate::{old, overrides};
use kube_vip_common::spread::SpreadPort;
use kube_vip_common::text::{join_all, wrap_line};

const FILE_HEADER: &str =
    "# `kube-vip sample config` explains every key. After a change, type `sudo kube-vip reload`.\n";
const SAMPLE_HEADER: &str = "\
# Configuration of kube-vip, the same on all nodes. After a change, copy it to each, and type `sudo kube-vip reload` there.
#   kube-vip check -c config.yaml --here    finds every problem, with its line
#   kube-vip start -c config.yaml           runs this node
# All nodes also need the same secret: `kube-vip sample secret /etc/kube-vip/secret` creates it; copy that file.
";
/// For required keys without a flag.
const EXAMPLES: [(&str, &str); 2] = [
    ("nodes", "server1:192.168.0.1,server2:192.168.0.2,server3:192.168.0.3"),
    ("vip", "192.168.0.100"),
];
const EXAMPLE_BALANCER: &str =
    "\n#- listen: vip:80\n#  backends: [192.168.0.70:8080, 192.168.0.71:8080]";

/// Renders a file with nothing but the given values.
pub fn render_file(overrides: &[KeyOverride]) -> String {
    let root = collect(overrides);
    let lines = root.keys().iter().map(|(name, entry)| format_key(name, entry));
    lines.fold(FILE_HEADER.to_owned(), |text, line| text + &line)
}

/// Renders a file to edit, with an explanation of each key. The given values come first, and the
/// other keys follow as comments.
pub fn render_sample(overrides: &[KeyOverride]) -> String {
    let missing = EXAMPLES
        .iter()
        .filter(|(name, _)| !overrides.iter().any(|it| it.sets(name) && it.value != "false"));
    let examples = missing.map(|(name, value)| KeyOverride {
        source: format!("--{name}"),
        value: (*value).to_owned(),
    });
    let root = collect(&examples.chain(overrides.iter().cloned()).collect::<Vec<_>>());
    let mut file = FileKeys::default();
    let keys = file.keys();
    let mut text = SAMPLE_HEADER.to_owned();
    for (name, entry) in root.keys() {
        text += &keys.iter().find(|key| key.name == name).map(explain).unwrap_or_default();
        text += &format_key(name, entry);
    }
    text += "\n# All other keys, with their defaults.\n";
    for key in keys.iter().filter(|key| root.get(key.name).is_none()) {
        let line = match key.name {
            "loadBalancers" => format!("#{}:{EXAMPLE_BALANCER}", key.name),
            _ => format!("#{}: {}", key.name, key.field.default),
        };
        text += &format!("{}{}\n", explain(key), line.trim_end());
    }
    text
}

/// Returns the values as a file in the order of the keys, and if possible in today's spelling.
fn collect(overrides: &[KeyOverride]) -> Entry {
    let (mut root, mut diagnostics) = (Entry::default(), Diagnostics::default());
    overrides::apply(&mut root, overrides, &mut diagnostics);
    let mut translated = root.clone();
    old::translate(&mut translated, &mut diagnostics);
    // Invalid values stay as they are, so that a check of the file finds them.
    if diagnostics.problems.is_empty() && !old::needs_old_keys(&root) {
        root = translated;
    }
    sort_keys(&mut root, &FileKeys::default().keys());
    for balancer in root.get_mut("loadBalancers").map(Entry::items_mut).unwrap_or_default() {
        sort_keys(balancer, &BalancerKeys::default().keys());
    }
    root
}

/// Also turns the values of lists into lists, except a single shared address.
fn sort_keys(section: &mut Entry, keys: &[Key<'_>]) {
    let Some(entries) = section.keys_mut() else { return };
    entries.sort_by_key(|(name, _)| keys.iter().position(|key| key.name == name));
    for (name, entry) in entries {
        let is_list = keys.iter().any(|key| key.name == name && key.field.shape == Shape::List);
        let items = entry.items();
        if is_list && (name != "vip" || items.len() != 1) {
            entry.value = Value::List(items);
        }
    }
}

/// Returns the comment above a key.
fn explain(key: &Key<'_>) -> String {
    let more = match key.name {
        "loadBalancers" => {
            format!(
                ". Their keys: {}",
                join_all(BalancerKeys::default().keys().iter().map(|key| key.name))
            )
        }
        _ if key.field.allowed.is_empty() => String::new(),
        _ => format!(". Allowed: {}", key.field.allowed),
    };
    format!("\n# {}\n", wrap_line(&format!("{}{more}", key.meaning), 116, 0).replace('\n', "\n# "))
}

/// Formats a key of the top level. Each node gets a line, and each key of a load balancer.
fn format_key(name: &str, entry: &Entry) -> String {
    let format_node = |node: &Entry| match node.text().map(NodeKeys::expand) {
        Some(Ok(keys)) => format!("\n- {}", format_value(&expanded(node, keys))),
        _ => format!("\n- {}", format_value(node)),
    };
    let format_balancer = |balancer: &Entry| match balancer.keys() {
        [] => format!("\n- {}", format_value(balancer)),
        keys => format!("\n- {}", keys.iter().map(format_pair).collect::<Vec<_>>().join("\n  ")),
    };
    let value: String = match name {
        _ if old::lists_nodes(name) => entry.items().iter().map(format_node).collect(),
        "loadBalancers" => entry.items().iter().map(format_balancer).collect(),
        _ => format!(" {}", format_value(entry)),
    };
    format!("{name}:{value}\n")
}

fn format_pair((name, entry): &(String, Entry)) -> String {
    format!("{}: {}", quote_yaml(name), format_value(entry))
}

/// Formats a value on one line.
fn format_value(entry: &Entry) -> String {
    match &entry.value {
        Value::Empty | Value::Refused => "null".to_owned(),
        Value::Text(text) => quote_yaml(text),
        Value::List(items) => format!("[{}]", join_all(items.iter().map(format_value))),
        Value::Map(keys) => format!("{{{}}}", join_all(keys.iter().map(format_pair))),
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
