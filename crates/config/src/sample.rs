//! Renders `kube-vip sample config`: a configuration to edit, with an explanation of each key.
//!
//! Required keys come first. The others follow with their defaults, commented out.

use super::overrides::{OverridableKey, find_key, overridable_keys};
use super::schema::file::NodeKeys;
use super::schema::key::ConfigSection;
use super::types::KeyOverride;
use crate::InvalidValue;
use kube_vip_common::text::join_all;
use std::fmt::Write;

const SAMPLE_HEADER: &str = "\
# Configuration of kube-vip, the same on all nodes. After a change on one node, type `sudo kube-vip reload` there.
#   kube-vip check -c config.yaml --here    finds every problem, with its line
#   kube-vip start -c config.yaml           runs this node
# All nodes also need the same secret: create it with `kube-vip keygen /etc/kube-vip/secret`, then copy that file.
";
const EXAMPLE_PEERS: &str = "server1:192.168.0.1,server2:192.168.0.2,server3:192.168.0.3";
const EXAMPLE_BALANCER: &str = "
# Load balancers for TCP and UDP. This example listens on the shared address.
#loadBalancers:
#- port: 80
#  bindToVip: true
#  backends: [192.168.0.70:8080, 192.168.0.71:8080]
";
const OPTIONAL_KEYS_HEADER: &str = "
# All other keys, with their defaults.
";

/// Renders a configuration with the given values. Required keys without one get an example.
///
/// # Errors
/// One of the values isn't a node.
pub fn render_sample(overrides: &[KeyOverride]) -> Result<String, InvalidValue> {
    let keys: Vec<(OverridableKey, &KeyOverride)> =
        overrides.iter().filter_map(|item| Some((find_key(&item.source)?, item))).collect();
    let find_override = |name: &str, is_balancer_key: bool| {
        keys.iter()
            .rfind(|(key, _)| (key.info.name(), key.is_balancer_key) == (name, is_balancer_key))
            .map(|(_, item)| item)
    };
    let is_set = |name: &str| find_override(name, false).is_some_and(|item| item.value != "false");
    let example = |name: &str| match name {
        "peers" if !["localPeer", "remotePeers", "singleNode"].into_iter().any(is_set) => {
            Some(EXAMPLE_PEERS)
        }
        "vip" => Some("192.168.0.100"),
        _ => None,
    };
    let (mut text, mut balancer, mut optional_keys) =
        (SAMPLE_HEADER.to_owned(), String::new(), OPTIONAL_KEYS_HEADER.to_owned());
    for key in overridable_keys() {
        let name = key.info.name();
        let override_item = find_override(name, key.is_balancer_key);
        let source = override_item.map_or(name, |item| &item.source);
        match override_item
            .map(|item| item.value.as_str())
            .or_else(|| example(name).filter(|_| !key.is_balancer_key))
        {
            Some(value) if key.is_balancer_key => {
                let indent = if balancer.is_empty() { "\nloadBalancers:\n- " } else { "  " };
                let _ =
                    writeln!(balancer, "{indent}{name}: {}", format_value(name, value, source)?);
            }
            Some(value) => {
                write_comment(&mut text, key.info.description());
                let _ = writeln!(text, "{name}: {}", format_value(name, value, source)?);
            }
            None if key.is_balancer_key || key.info.is_legacy || name == "loadBalancers" => {}
            None => {
                write_comment(&mut optional_keys, key.info.description());
                let _ = writeln!(optional_keys, "#{name}: {}", key.info.default_value());
            }
        }
    }
    let balancer = if balancer.is_empty() { EXAMPLE_BALANCER } else { &balancer };
    let names = overridable_keys().filter(|key| key.is_balancer_key).map(|key| key.info.name());
    text += balancer;
    write_comment(&mut text, &format!("A load balancer can have these keys: {}", join_all(names)));
    text += &optional_keys;
    Ok(text.lines().map(|line| format!("{}\n", line.trim_end())).collect())
}

/// Writes a comment of several lines.
fn write_comment(text: &mut String, comment: &str) {
    let mut width = usize::MAX;
    for word in comment.split(' ') {
        if width.saturating_add(word.len()) > 118 {
            text.push_str("\n#");
            width = 1;
        }
        let _ = write!(text, " {word}");
        width += 1 + word.chars().count();
    }
    text.push('\n');
}

/// Formats a value for the file. Lists of nodes get one line per node. `source` names the value in
/// errors.
fn format_value(name: &str, value: &str, source: &str) -> Result<String, InvalidValue> {
    let parts = || value.split(',').map(str::trim).filter(|part| !part.is_empty());
    let format_node = |text: &str| {
        let keys = NodeKeys::parse_shorthand(text)
            .map_err(|reason| format!("{source} {text:?} {reason}"))?;
        let keys: Vec<String> =
            keys.iter().map(|(key, value)| format!("{key}: {}", quote_yaml(value))).collect();
        Ok::<_, String>(format!("{{{}}}", keys.join(", ")))
    };
    match name {
        "localPeer" => format_node(value).map_err(Into::into),
        "peers" | "remotePeers" => {
            parts().map(|part| Ok(format!("\n- {}", format_node(part)?))).collect()
        }
        _ if name == "redirect" || !matches!(name, "name" | "services") && value.contains(',') => {
            Ok(format!("[{}]", parts().map(quote_yaml).collect::<Vec<_>>().join(", ")))
        }
        _ => Ok(quote_yaml(value)),
    }
}

/// Formats `text` as a YAML scalar, with quotes if they might be necessary.
pub fn quote_yaml(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/');
    let (start, port) = text.rsplit_once(':').unwrap_or((text, "1"));
    let port = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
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
