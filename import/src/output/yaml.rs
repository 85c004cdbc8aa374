//! Writes the configuration as YAML.

use super::{Backend, Balancer, Check, Config, Follow, Hooks, Pace, UNKNOWN_ADDRESS, Vip};
use crate::outcome::Notes;
use std::net::IpAddr;
use std::time::Duration;

/// A value in YAML.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Text(String),
    List(Vec<Value>),
    Map(Map),
}

type Map = Vec<(&'static str, Value)>;

/// Converts what a key can have, to a value. Unset keys are `None`.
pub trait ToValue {
    fn value(&self) -> Option<Value>;
}

impl ToValue for String {
    fn value(&self) -> Option<Value> {
        (!self.is_empty()).then(|| Value::Text(self.clone()))
    }
}

impl ToValue for &str {
    fn value(&self) -> Option<Value> {
        (*self).to_owned().value()
    }
}

impl ToValue for bool {
    fn value(&self) -> Option<Value> {
        self.then(|| Value::Text("true".to_owned()))
    }
}

impl ToValue for u16 {
    fn value(&self) -> Option<Value> {
        Some(Value::Text(self.to_string()))
    }
}

impl ToValue for u64 {
    fn value(&self) -> Option<Value> {
        Some(Value::Text(self.to_string()))
    }
}

impl ToValue for Duration {
    fn value(&self) -> Option<Value> {
        Some(Value::Text(format_time(*self)))
    }
}

impl ToValue for Map {
    fn value(&self) -> Option<Value> {
        (!self.is_empty()).then(|| Value::Map(self.clone()))
    }
}

impl<T: ToValue> ToValue for Option<T> {
    fn value(&self) -> Option<Value> {
        self.as_ref().and_then(ToValue::value)
    }
}

impl ToValue for Vec<String> {
    fn value(&self) -> Option<Value> {
        let items = self.iter().map(|item| Value::Text(item.clone())).collect();
        (!self.is_empty()).then_some(Value::List(items))
    }
}

/// A list with one entry can be written without the list.
fn one_or_list(texts: &[String]) -> Option<Value> {
    if let [text] = texts { text.value() } else { texts.to_vec().value() }
}

/// Lists the keys that are set.
fn map(keys: &[(&'static str, &dyn ToValue)]) -> Map {
    keys.iter().filter_map(|(key, value)| Some((*key, value.value()?))).collect()
}

/// Formats a duration like the configuration: a whole number with a unit.
pub fn format_time(time: Duration) -> String {
    match time.as_millis() {
        ms if ms % 1000 != 0 => format!("{ms}ms"),
        ms if ms > 0 && ms % 86_400_000 == 0 => format!("{}d", ms / 86_400_000),
        ms if ms > 0 && ms % 3_600_000 == 0 => format!("{}h", ms / 3_600_000),
        ms if ms > 0 && ms % 60_000 == 0 => format!("{}m", ms / 60_000),
        ms => format!("{}s", ms / 1000),
    }
}

impl Pace {
    fn keys(&self) -> Map {
        map(&[
            ("interval", &self.interval),
            ("timeout", &self.timeout),
            ("rise", &self.rise),
            ("fall", &self.fall),
        ])
    }
}

impl ToValue for Follow {
    fn value(&self) -> Option<Value> {
        let mut keys = map(&[
            ("unit", &self.unit),
            ("tcp", &self.tcp),
            ("http", &self.http),
            ("dns", &self.dns),
            ("command", &self.command),
            ("user", &self.user),
        ]);
        keys.extend(self.pace.keys());
        keys.value()
    }
}

impl ToValue for Hooks {
    fn value(&self) -> Option<Value> {
        map(&[
            ("gaining", &self.gaining),
            ("gained", &self.gained),
            ("losing", &self.losing),
            ("lost", &self.lost),
            ("unable", &self.unable),
            ("user", &self.user),
            ("timeout", &self.timeout),
        ])
        .value()
    }
}

impl ToValue for Backend {
    fn value(&self) -> Option<Value> {
        let host =
            if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let address = self.port.map_or(host.clone(), |port| format!("{host}:{port}"));
        let keys = map(&[
            ("address", &address),
            ("weight", &self.weight),
            ("backup", &self.backup),
            ("maxConnections", &self.max_connections),
        ]);
        if keys.len() == 1 { address.value() } else { keys.value() }
    }
}

impl ToValue for Check {
    fn value(&self) -> Option<Value> {
        let text = |text: &str| Some(Value::Text(text.to_owned()));
        let (host, path) = (self.host.as_deref(), self.path.as_deref().unwrap_or("/"));
        let tcp = ("tcp", self.port.value().or(text("true")));
        let port = ("port", self.port.value());
        let url = host.map_or(path.to_owned(), |host| format!("http://{host}{path}"));
        let what = match self.kind {
            "tcp" => [tcp, ("send", self.send.value())],
            "tls" => [tcp, ("tls", text(host.unwrap_or("true")))],
            "http" => [("http", text(&url)), port],
            "dns" => [("dns", text(host.unwrap_or("localhost"))), port],
            _ => [("command", self.command.value()), port],
        };
        let mut keys: Map = what.into_iter().filter_map(|(k, value)| Some((k, value?))).collect();
        keys.extend(map(&[("status", &self.status)]));
        keys.extend(one_or_list(&self.text).map(|text| ("text", text)));
        keys.extend(map(&[("user", &self.user)]));
        keys.extend(self.pace.keys());
        let is_short = self.kind != "tls" && *self == Check { kind: self.kind, ..Check::default() };
        if is_short { self.kind.value() } else { keys.value() }
    }
}

/// Writes a value on one line, e.g. in a message.
pub fn format_value(value: &dyn ToValue) -> String {
    value.value().map_or(String::new(), |value| flow(&value))
}

/// Writes a value on one line.
fn flow(value: &Value) -> String {
    match value {
        Value::Text(text) => quote(text),
        Value::List(items) => {
            format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", "))
        }
        Value::Map(keys) => {
            let keys: Vec<_> = keys.iter().map(|(key, v)| format!("{key}: {}", flow(v))).collect();
            format!("{{{}}}", keys.join(", "))
        }
    }
}

/// Writes a text so that every reader of YAML gets the same one back.
fn quote(text: &str) -> String {
    let start = text.strip_prefix('-').unwrap_or(text);
    let is_plain = start.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._/-".contains(c))
        && !matches!(&*text.to_ascii_lowercase(), "null" | "yes" | "no" | "on" | "off" | "y" | "n");
    if is_plain {
        return text.to_owned();
    }
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted += "\\n",
            '\r' => quoted += "\\r",
            '\t' => quoted += "\\t",
            c if c.is_control() || !c.is_alphanumeric() && !c.is_ascii() => {
                quoted += &format!("\\U{:08X}", u32::from(c));
            }
            c => quoted.push(c),
        }
    }
    quoted + "\""
}

/// Collects the lines of the file.
#[derive(Default)]
struct Page(String);

impl Page {
    /// Adds comments. Long ones stay on one line, so that they can be searched for.
    fn comments(&mut self, indent: &str, notes: &Notes) {
        for note in notes.list() {
            self.line(indent, &format!("# {}", note.replace(char::is_control, " ")));
        }
    }

    fn line(&mut self, indent: &str, text: &str) {
        self.0 += &format!("{indent}{text}\n");
    }

    /// Adds an entry of a list, with each key on its own line. Lists of maps get a line for each.
    fn entry(&mut self, indent: &str, keys: &Map) {
        for (n, (key, value)) in keys.iter().enumerate() {
            let start = if n == 0 { "- " } else { "  " };
            match value {
                Value::List(items) if *key == "backends" => {
                    self.line(indent, &format!("{start}{key}:"));
                    items.iter().for_each(|item| self.line(indent, &format!("  - {}", flow(item))));
                }
                value => self.line(indent, &format!("{start}{key}: {}", flow(value))),
            }
        }
    }
}

impl Config {
    /// Writes the file. `sources` are the names of the converted files.
    pub fn to_yaml(&self, sources: &str) -> String {
        let mut page = Page::default();
        page.line("", &format!("# Made from {sources}. Use the same file on all machines."));
        page.line("", "# `kube-vip check -c FILE --here` shows what is missing.");
        page.comments("", &self.notes);
        self.write_nodes(&mut page);
        self.write_vips(&mut page);
        self.write_user(&mut page);
        self.write_balancers(&mut page);
        page.0
    }

    fn write_nodes(&self, page: &mut Page) {
        page.line("", "");
        page.comments("", &self.node_notes);
        // One node alone isn't a group, and the others can't be guessed.
        page.line("", if self.nodes.is_empty() { "#peers:" } else { "peers:" });
        for node in &self.nodes {
            let address = node.address.to_string();
            let keys =
                map(&[("id", &node.id), ("address", &address), ("interface", &node.interface)]);
            page.line("", &format!("- {}", flow(&Value::Map(keys))));
        }
        let known = self.nodes.len();
        match (known, self.own_address_unknown) {
            (0, _) => {
                page.line("", "# FILL IN the own address of each machine:");
                page.line("", "#- {id: node1, address: 192.168.0.1}");
                page.line("", "#- {id: node2, address: 192.168.0.2}");
            }
            (_, true) => {
                page.line("", "# FILL IN this machine's own address, which isn't in the converted file, with its last number in the name:");
                page.line("", "#- {id: node1, address: 192.168.0.1}");
            }
            (1, false) => {
                page.line("", "# FILL IN the own addresses of the other machines, each with its last number in the name:");
                page.line("", "#- {id: node2, address: 192.168.0.2}");
            }
            _ => {}
        }
        if known + usize::from(self.own_address_unknown) == 2 {
            page.line("", "# Their default router is the third vote. If they are routers themselves, name any other host: `router: ADDRESS`");
            if self.vips.iter().any(|vip| vip.unit.is_some()) {
                page.line("", "# FILL IN whether the router may vote although a `unit` then depends on answers that anybody can forge. Otherwise, the other machine never takes over by itself:");
                page.line("", "#router: true");
            }
        }
    }

    fn write_vips(&self, page: &mut Page) {
        page.line("", "");
        let Some(first) = self.vips.first() else {
            page.line("", "# FILL IN the shared address:");
            page.line("", "#vip: 192.168.0.100");
            return;
        };
        let id = |address: &IpAddr| {
            self.nodes.iter().find(|node| node.address == *address).and_then(|node| node.id.clone())
        };
        let settings = |vip: &Vip| {
            let prefer: Vec<_> = vip.prefer.iter().filter_map(id).collect();
            let keys: [(&'static str, Option<Value>); 6] = [
                ("interface", vip.interface.value()),
                ("prefer", one_or_list(&prefer)),
                ("follow", vip.follow.value()),
                ("hooks", vip.hooks.value()),
                ("unit", vip.unit.value()),
                ("redirect", vip.redirect.value()),
            ];
            keys
        };
        // What is the same for all addresses is written once, for the file.
        let usual: Vec<_> = settings(first)
            .into_iter()
            .filter(|key| self.vips.iter().all(|vip| settings(vip).contains(key)))
            .collect();
        let set = |keys: Vec<(&'static str, Option<Value>)>| -> Map {
            keys.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
        };
        if let [vip] = &self.vips[..] {
            page.comments("", &vip.notes);
            if vip.address == UNKNOWN_ADDRESS {
                page.line("", "# FILL IN the shared address:");
                page.line("", "#vip: 192.168.0.100");
            } else {
                page.line("", &format!("vip: {}", quote(&vip.written())));
            }
        } else {
            page.line("", "vip:");
            for vip in &self.vips {
                page.comments("", &vip.notes);
                let mut keys = map(&[("address", &vip.written()), ("group", &vip.group)]);
                keys.extend(set(settings(vip)
                    .into_iter()
                    .filter(|key| !usual.contains(key))
                    .collect()));
                if vip.address == UNKNOWN_ADDRESS {
                    page.line("", "# FILL IN the shared address:");
                    keys[0].1 = Value::Text("192.168.0.100".to_owned());
                    page.entry("#", &keys);
                } else {
                    page.entry("", &keys);
                }
            }
        }
        for (key, value) in set(usual) {
            page.line("", &format!("{key}: {}", flow(&value)));
        }
    }

    /// Programs can only have a user of their own if the daemon itself doesn't run as root.
    fn write_user(&self, page: &mut Page) {
        let has_user = |vip: &Vip| {
            vip.hooks.user.is_some()
                || vip.follow.as_ref().is_some_and(|follow| follow.user.is_some())
        };
        let checks = self.balancers.iter().filter_map(|balancer| balancer.check.as_ref());
        if self.vips.iter().any(has_user) || checks.into_iter().any(|check| check.user.is_some()) {
            page.line("", "");
            page.line("", "# FILL IN the lines of \"Programs as root\" (docs/operations.md) in the unit, because some programs have their own `user`, as before. If they need no privileges, remove `user` everywhere instead.");
            page.line("", "user: kube-vip");
        }
    }

    fn write_balancers(&self, page: &mut Page) {
        if self.balancers.is_empty() {
            return;
        }
        page.line("", "");
        let is_off = |balancer: &Balancer| balancer.disabled.is_some();
        page.line(
            "",
            if self.balancers.iter().all(is_off) { "#loadBalancers:" } else { "loadBalancers:" },
        );
        for balancer in &self.balancers {
            let mut keys = map(&[
                ("name", &balancer.name),
                ("type", &balancer.udp.then_some("udp")),
                ("port", &balancer.port),
                ("vip", &balancer.address.map(|address| address.to_string())),
                ("bindToVip", &balancer.only_vips),
                ("balance", &balancer.balance),
                ("healthCheck", &balancer.check),
                ("sendProxy", &balancer.send_proxy),
                ("connectTimeout", &balancer.connect_timeout),
                ("idleTimeout", &balancer.idle_timeout),
                ("closeWhenDown", &balancer.close_when_down),
            ]);
            let backends: Vec<_> = balancer.backends.iter().filter_map(ToValue::value).collect();
            keys.push(("backends", Value::List(backends)));
            page.comments("", &balancer.notes);
            page.entry(if is_off(balancer) { "#" } else { "" }, &keys);
        }
    }
}
