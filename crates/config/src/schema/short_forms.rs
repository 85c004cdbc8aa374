//! Expands short forms, so that each key has one shape: a single entry becomes a list, and a word
//! like `dns` the section that it stands for.

use super::read::{Parser, parse_text};
use crate::InvalidValue;
use crate::diagnostics::{ConfigProblem, Diagnostics, item_path, key_path};
use serde_json::{Value, json};

/// Keys with a list. Its entries may also be separated by commas.
pub(crate) const LISTS: [&str; 12] = [
    "nodes",
    "remotePeers",
    "vip",
    "prefer",
    "redirect",
    "spread",
    "services",
    "loadBalancerClass",
    "leaseName",
    "servicesLeaseName",
    "loadBalancers",
    "backends",
];
/// Keys with a program and its arguments. These may also be separated by spaces.
const COMMANDS: [&str; 6] = ["command", "gaining", "gained", "losing", "lost", "unable"];
/// Some checks compare each entry of a list with all others.
const MAX_LIST_ITEMS: usize = 1000;

/// Expands everything in the section at `path`.
///
/// # Errors
/// It isn't a section, or it has an invalid short form.
pub(crate) fn expand(
    section: &mut Value,
    path: &str,
    diagnostics: &mut Diagnostics,
) -> Result<(), ConfigProblem> {
    let Some(keys) = section.as_object_mut() else {
        let text = "must be keys with values. `kube-vip sample config` prints an example";
        return Err(diagnostics.places.problem(path, text));
    };
    for (key, value) in keys.iter_mut().filter(|(_, value)| !value.is_null()) {
        let (key, path) = (key.as_str(), key_path(path, key));
        if LISTS.contains(&key) || COMMANDS.contains(&key) || key == "text" {
            expand_list(key, value, &path, diagnostics)?;
        }
        let long_form: Parser<Value> = match key {
            "nodes" | "localPeer" | "remotePeers" => |text| Ok(expand_node(text)),
            "vip" | "backends" => |text| Ok(json!({"address": text})),
            "healthCheck" => expand_check,
            "hooks" => |_| {
                Err("doesn't say when to run. Write e.g. {gained: /usr/local/bin/start-it}".into())
            },
            "loadBalancers" => |_| {
                Err("is not a load balancer. Write e.g. {listen: vip:80, backends: [web1]}".into())
            },
            _ => continue,
        };
        match value {
            Value::Array(items) if LISTS.contains(&key) => {
                for (n, item) in items.iter_mut().enumerate() {
                    expand_section(item, &item_path(&path, n), long_form, diagnostics)?;
                }
            }
            _ => expand_section(value, &path, long_form, diagnostics)?,
        }
    }
    Ok(())
}

fn expand_list(
    key: &str,
    value: &mut Value,
    path: &str,
    diagnostics: &mut Diagnostics,
) -> Result<(), ConfigProblem> {
    let is_list = value.is_array();
    let items: Vec<Value> = match value.take() {
        Value::Array(items) => items,
        Value::String(text) if LISTS.contains(&key) => {
            text.split(',').map(|item| item.trim().into()).collect()
        }
        Value::String(line) if COMMANDS.contains(&key) => {
            if let Some(sign) = line.chars().find(|c| "\"'`|&;<>$".contains(*c)) {
                let text = format!(
                    "no shell runs this command: it is split at spaces, and {sign} is passed on like a letter. Write a list, e.g. [logger, \"two words\"] or [sh, -c, \"a || b\"]"
                );
                diagnostics.add_warning(path, text);
            }
            line.split_whitespace().map(Value::from).collect()
        }
        item => vec![item],
    };
    if items.len() > MAX_LIST_ITEMS {
        let text = format!("has {} entries; the maximum is {MAX_LIST_ITEMS}", items.len());
        return Err(diagnostics.places.problem(path, text));
    }
    if !is_list && items.len() == 1 {
        diagnostics.places.record_move(path, &item_path(path, 0));
    }
    *value = items.into();
    Ok(())
}

fn expand_section(
    section: &mut Value,
    path: &str,
    long_form: Parser<Value>,
    diagnostics: &mut Diagnostics,
) -> Result<(), ConfigProblem> {
    let places = &mut diagnostics.places;
    if let Some(text) = section.as_str() {
        *section = parse_text(text, long_form).map_err(|text| places.problem(path, text))?;
        for key in section.as_object().into_iter().flat_map(|keys| keys.keys()) {
            places.record_move(path, &key_path(path, key));
        }
    }
    expand(section, path, diagnostics)
}

/// Expands `id`, `id:address` or `id:address:port`, with `:witness` at the end of a witness.
pub(crate) fn expand_node(text: &str) -> Value {
    let witness = text.strip_suffix(":witness");
    let text = witness.unwrap_or(text);
    let mut node = match text.split_once(':') {
        Some((id, address)) => json!({"id": id, "address": address}),
        None => json!({"id": text}),
    };
    if witness.is_some() {
        node["witness"] = "true".into();
    }
    node
}

/// What `kube-apiserver` asks for.
pub(crate) const API_SERVER_PATH: &str = "/readyz?verbose";

/// Expands `tcp`, `http`, `dns`, `kube-apiserver` or `kube-apiserver:PORT`.
fn expand_check(text: &str) -> Result<Value, InvalidValue> {
    let (name, port) = text.split_once(':').unwrap_or((text, "6443"));
    // It fails without etcd. Other errors than 5xx are fine: k3s refuses this request, and a busy server
    // answers 429. One that has ended refuses connections at once, and a busy one gets time.
    let url = format!("https://kubernetes:{port}{API_SERVER_PATH}");
    Ok(match text {
        "tcp" => json!({"tcp": "true"}),
        "http" => json!({"http": "/"}),
        "dns" => json!({"dns": "localhost"}),
        _ if name != "kube-apiserver" => {
            Err("doesn't say what to check. Write e.g. dns, {tcp: 443} or {http: /healthz}")?
        }
        _ if crate::HAS_KUBERNETES => {
            json!({"http": url, "status": "200-499", "interval": "1s", "timeout": "3s"})
        }
        _ => {
            json!({"tcp": port, "tls": "true", "interval": "1s", "timeout": "3s"})
        }
    })
}
