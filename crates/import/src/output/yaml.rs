//! Writes the configuration as YAML.

use super::{Backend, Balancer, Check, Config, Hooks, Pace, Tracking, UNKNOWN_ADDRESS, Vip};
use kube_vip_config::BindAddress;
use kube_vip_config::values::{Listen, format_duration};
use std::net::IpAddr;
use std::time::Duration;

/// Longer maps get several lines.
const WIDTH: usize = 100;

/// A value in YAML.
#[derive(Clone, PartialEq)]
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

impl ToValue for Value {
    fn value(&self) -> Option<Value> {
        Some(self.clone())
    }
}

impl ToValue for &str {
    fn value(&self) -> Option<Value> {
        (!self.is_empty()).then(|| Value::Text((*self).to_owned()))
    }
}

impl ToValue for bool {
    fn value(&self) -> Option<Value> {
        self.then_some("true").value()
    }
}

macro_rules! written_as_displayed {
    ($($kind:ty),*) => {$(
        impl ToValue for $kind {
            fn value(&self) -> Option<Value> {
                self.to_string().as_str().value()
            }
        }
    )*};
}

written_as_displayed!(String, u16, u64, IpAddr);

impl ToValue for Duration {
    fn value(&self) -> Option<Value> {
        format_duration(*self).value()
    }
}

impl ToValue for Map {
    fn value(&self) -> Option<Value> {
        (!self.is_empty()).then(|| Value::Map(self.clone()))
    }
}

impl<T: ToValue> ToValue for Option<T> {
    fn value(&self) -> Option<Value> {
        self.as_ref()?.value()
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

impl Pace {
    pub fn keys(&self) -> Map {
        map(&[
            ("interval", &self.interval),
            ("timeout", &self.timeout),
            ("rise", &self.rise),
            ("fall", &self.fall),
        ])
    }
}

impl Check {
    /// Returns the keys that say what is asked.
    fn keys(&self) -> Map {
        let (host, path) = (self.host.as_deref(), self.path.as_deref().unwrap_or("/"));
        let tcp = self.port.map_or("true".to_owned(), |port| port.to_string());
        let url = host.map_or(path.to_owned(), |host| format!("http://{host}{path}"));
        let text = one_or_list(&self.text);
        match self.kind {
            "tcp" => map(&[("tcp", &tcp), ("send", &self.send), ("text", &text)]),
            "tls" => map(&[("tcp", &tcp), ("tls", &true)]),
            "http" => map(&[
                ("http", &url),
                ("port", &self.port),
                ("status", &self.status),
                ("text", &text),
            ]),
            "dns" => map(&[("dns", &host.or(Some("localhost"))), ("port", &self.port)]),
            "unit" => map(&[("unit", &host)]),
            _ => map(&[("command", &self.command), ("port", &self.port)]),
        }
    }

    /// Returns these keys for `healthCheck`, where each protocol has its usual port, and `port` would apply
    /// to all checks.
    fn follow_keys(&self) -> Map {
        let mut check = self.clone();
        check.port.take_if(|port| matches!((self.kind, *port), ("dns", 53) | ("http", 80)));
        if self.kind == "http" {
            let port = check.port.take().map_or(String::new(), |port| format!(":{port}"));
            check.host = Some(format!("{}{port}", self.host.as_deref().unwrap_or("localhost")));
        }
        check.keys()
    }

    /// Writes what the check asks in `healthCheck`, on one line.
    pub fn describe(&self) -> String {
        format_value(&self.follow_keys())
    }
}

impl ToValue for Tracking {
    fn value(&self) -> Option<Value> {
        let checks = self.checks.iter().flat_map(Check::follow_keys).collect();
        [checks, map(&[("user", &self.user)]), self.pace.keys()].concat().value()
    }
}

impl ToValue for Hooks {
    fn value(&self) -> Option<Value> {
        map(&[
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

impl Balancer {
    fn listen(&self) -> Listen {
        let on_any = if self.only_vips { BindAddress::Vips } else { BindAddress::All };
        Listen::new(self.address.map_or(on_any, BindAddress::Vip), self.port, self.udp)
    }
}

impl ToValue for Check {
    fn value(&self) -> Option<Value> {
        if *self == Check::new("tcp") {
            return self.kind.value();
        }
        [self.keys(), map(&[("user", &self.user)]), self.pace.keys()].concat().value()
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
    if regex!(r"^-?[[:alnum:]/][\w./-]*$").is_match(text)
        && !regex!("(?i)^(null|yes|no|on|off|y|n)$").is_match(text)
    {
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

/// The new file.
#[derive(Default)]
pub struct Page {
    pub text: String,
    /// What its comments ask the user to fill in.
    pub to_fill_in: Vec<String>,
}

impl Page {
    fn line(&mut self, text: &str) {
        self.text += &format!("{text}\n");
    }

    /// Adds a comment, on as many lines of up to 100 characters as it needs.
    fn comment(&mut self, text: &str) {
        for line in regex!(r"\S.{0,96}( |$)|\S+").find_iter(&text.replace(char::is_control, " ")) {
            self.line(&format!("# {}", line.as_str().trim_end()));
        }
    }

    fn fill_in(&mut self, what: &str) {
        self.comment(&format!("FILL IN {what}"));
        self.to_fill_in.push(what.trim_end_matches(':').to_owned());
    }

    /// Adds each key on its own line. `start` is what comes before the first one, e.g. `- `.
    fn keys(&mut self, start: &str, keys: &Map) {
        let indent = start.replace('-', " ");
        for (n, (key, value)) in keys.iter().enumerate() {
            let head = format!("{}{key}:", if n == 0 { start } else { &indent });
            let line = format!("{head} {}", flow(value));
            match value {
                Value::List(items) if *key == "backends" => {
                    self.line(&head);
                    items.iter().for_each(|item| self.line(&format!("{indent}- {}", flow(item))));
                }
                Value::Map(inner) if line.len() > WIDTH => {
                    self.line(&head);
                    self.keys(&format!("{indent}  "), inner);
                }
                _ => self.line(&line),
            }
        }
    }
}

impl Config {
    /// Writes the file.
    pub fn to_yaml(&self) -> Page {
        let mut page = Page::default();
        page.line(
            "# Made by `kube-vip import`. Copy it to /etc/kube-vip/config.yaml on each machine.",
        );
        self.write_nodes(&mut page);
        self.write_vips(&mut page);
        page.keys("", &map(&[("user", &self.needs_root().then_some("kube-vip"))]));
        self.write_balancers(&mut page);
        page
    }

    fn write_nodes(&self, page: &mut Page) {
        // One node alone isn't a group, and the others can't be guessed.
        page.line(if self.nodes.is_empty() { "\n#nodes:" } else { "\nnodes:" });
        for node in &self.nodes {
            let keys = map(&[
                ("id", &node.id),
                ("address", &node.address),
                ("interface", &node.interface),
            ]);
            page.line(&format!("- {}", format_value(&keys)));
        }
        let known = self.nodes.len();
        let (what, examples) = match known {
            0 => ("the node address of each machine:", 1..3),
            _ if self.node_address_unknown => {
                ("this machine's address, with its last number in the name:", 1..2)
            }
            _ => (
                "the node addresses of the other machines, with the last number in the name:",
                2..3,
            ),
        };
        if known < 2 || self.node_address_unknown {
            page.fill_in(what);
            examples
                .for_each(|n| page.line(&format!("#- {{id: node{n}, address: 192.168.0.{n}}}")));
        }
        if known + usize::from(self.node_address_unknown) != 2 {
            return;
        }
        page.comment("Their default router is the tiebreaker. If they are the routers, name any host: `tiebreaker: ADDRESS`");
        page.comment("Without such a host, as with two rented servers, there is no failover. Add a witness then.");
    }

    fn write_vips(&self, page: &mut Page) {
        let id =
            |address: &IpAddr| self.nodes.iter().find(|node| node.address == *address)?.id.clone();
        let settings = |vip: &Vip| {
            let prefer: Vec<_> = vip.prefer.iter().filter_map(id).collect();
            map(&[
                ("interface", &vip.interface),
                ("prefer", &one_or_list(&prefer)),
                ("healthCheck", &vip.health_check),
                ("hooks", &vip.hooks),
                ("redirect", &vip.redirect),
            ])
        };
        // What is the same for all addresses is written once, for the file.
        let mut usual = self.vips.first().map_or(Vec::new(), settings);
        usual.retain(|key| self.vips.iter().all(|vip| settings(vip).contains(key)));
        page.line(if self.vips.len() > 1 { "\nvip:" } else { "" });
        for vip in &self.vips {
            let (mut start, mut address) = ("", vip.address.to_string());
            address.extend(vip.prefix_len.map(|len| format!("/{len}")));
            if vip.address == UNKNOWN_ADDRESS {
                page.fill_in("the VIP:");
                (start, address) = ("#", "192.168.0.100".to_owned());
            }
            if self.vips.len() < 2 {
                page.keys(start, &map(&[("vip", &address)]));
                continue;
            }
            // An address alone is no group.
            let has_group = self.vips.iter().filter(|other| other.group == vip.group).count() > 1;
            let mut keys =
                map(&[("address", &address), ("group", &has_group.then_some(&*vip.group))]);
            keys.extend(settings(vip).into_iter().filter(|key| !usual.contains(key)));
            page.keys(&format!("{start}- "), &keys);
        }
        page.keys("", &usual);
    }

    fn write_balancers(&self, page: &mut Page) {
        if self.balancers.is_empty() {
            return;
        }
        let is_used = self.balancers.iter().any(Balancer::is_enabled);
        page.line(if is_used { "\nloadBalancers:" } else { "\n#loadBalancers:" });
        for balancer in &self.balancers {
            let backends = balancer.backends.iter().filter_map(ToValue::value).collect();
            let keys = map(&[
                ("name", &balancer.name),
                ("listen", &balancer.listen().to_string()),
                ("balance", &balancer.balance),
                ("healthCheck", &balancer.check),
                ("sendProxy", &balancer.send_proxy),
                ("connectTimeout", &balancer.connect_timeout),
                ("idleTimeout", &balancer.idle_timeout),
                ("closeWhenDown", &balancer.close_when_down),
                ("backends", &Value::List(backends)),
            ]);
            balancer.explain_disabled().inspect(|why| page.comment(why));
            page.keys(if balancer.is_enabled() { "- " } else { "#- " }, &keys);
        }
    }
}
