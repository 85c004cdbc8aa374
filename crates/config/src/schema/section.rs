//! Reads maps of keys, and lists of such maps. Adds each problem to [`Diagnostics`] and continues.

use super::key::{ConfigSection, ConfigValue, KeyContext, KeyInfo, KeyValues, SchemaKey, key_info};
use crate::InvalidValue;
use crate::diagnostics::{Diagnostics, SectionLocation};
use kube_vip_common::text::{find_nearest, join_all, printable_value};
use kube_vip_yaml::{YamlNode, YamlValue};
use std::ops::{Deref, DerefMut};

/// Maximum length of a list. Some checks compare each entry with all others.
const MAX_LIST_ITEMS: usize = 1000;
/// Keys of the Go program that this one doesn't need. A file with them still works.
pub(crate) const IGNORED_KEYS: [&str; 16] = [
    "gratuitousARP",
    "startAsLeader",
    "enableLeaderElection",
    "enableLoadBalancer",
    "enablePacket",
    "packetAPIKey",
    "packetProject",
    "enableBGP",
    "bgpConfig",
    "bgpPeerConfig",
    "vipCIDR",
    "leaseDuration",
    "renewDeadline",
    "retryPeriod",
    "parsedURL",
    "omitempty",
];

/// Keys that people expect from similar programs, and what to use instead.
const KEY_ADVICE: [(&str, &str); 4] = [
    ("preempt", PREFER_ADVICE),
    ("preemptDelay", PREFER_ADVICE),
    ("priority", PREFER_ADVICE),
    (
        "witness",
        "it is a key of a node. Write e.g. `{id: nas, address: 192.168.0.3, witness: true}` under `peers`",
    ),
];
const PREFER_ADVICE: &str =
    "use `prefer: [pi1, pi2]` at the top level of the file, with the best node first";

/// A section of the file and its location.
#[derive(Clone, Debug)]
pub(crate) struct ConfigEntry<T> {
    value: T,
    pub(crate) location: SectionLocation,
}

impl<T> ConfigEntry<T> {
    /// Wraps a section that isn't from a file.
    pub(crate) fn without_location(value: T) -> Self {
        Self { value, location: SectionLocation::default() }
    }
}

impl<T: ConfigSection> ConfigEntry<T> {
    /// Reads a section that isn't the value of a key. Returns false if it is no map or short form.
    pub(crate) fn read_root(&mut self, node: &YamlNode, diagnostics: &mut Diagnostics) -> bool {
        self.read_node(node, &KeyContext { path: String::new(), info: &key_info("") }, diagnostics)
    }
}

impl<T> Deref for ConfigEntry<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for ConfigEntry<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: ConfigSection> Default for ConfigEntry<T> {
    fn default() -> Self {
        let mut value = T::default();
        for SchemaKey { info, field } in
            T::KEYS.iter().filter(|key| !key.info.default_value().is_empty())
        {
            let node =
                YamlNode { value: YamlValue::Scalar(info.default_value().to_owned()), line: 0 };
            field(&mut value).read_node(
                &node,
                &KeyContext { path: String::new(), info },
                &mut Diagnostics::default(),
            );
        }
        Self::without_location(value)
    }
}

impl<T: ConfigSection> ConfigValue for ConfigEntry<T> {
    fn read_node(
        &mut self,
        node: &YamlNode,
        context: &KeyContext<'_>,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        let keys: Vec<&KeyInfo> = T::KEYS.iter().map(|key| &key.info).collect();
        let Some((mut entries, is_shorthand)) =
            expand_shorthand(node, T::parse_shorthand, context, &keys, diagnostics)
        else {
            return false;
        };
        T::translate_earlier_keys(&mut entries);
        let line = if context.path.is_empty() { 0 } else { node.line }; // 0 means the whole file
        self.location =
            SectionLocation { path: context.path.clone(), line, is_shorthand, keys: Vec::new() };
        for (n, node) in find_known_keys(&entries, &mut self.location, &keys, diagnostics) {
            let SchemaKey { info, field } = &T::KEYS[n];
            let key_context = KeyContext { path: self.location.key_path(info.name()), info };
            let is_valid = field(&mut self.value).read_node(node, &key_context, diagnostics);
            self.location.keys.push((info.name(), node.line, is_valid));
        }
        true
    }
}

/// Returns the entries of the map, or those that a short form stands for. The second value is true
/// for a short form.
fn expand_shorthand(
    node: &YamlNode,
    parse_shorthand: fn(&str) -> Result<KeyValues, InvalidValue>,
    context: &KeyContext<'_>,
    keys: &KeyInfos,
    diagnostics: &mut Diagnostics,
) -> Option<(Vec<(YamlNode, YamlNode)>, bool)> {
    let reason = match &node.value {
        YamlValue::Map(entries) => return Some((entries.clone(), false)),
        YamlValue::Scalar(text) => match parse_shorthand(text) {
            Ok(keys) => return Some((scalar_entries(keys, node.line), true)),
            Err(reason) => format!("{} {reason}", printable_value(text)),
        },
        other => {
            let names = join_all(keys.iter().map(|info| info.name()));
            format!("is {}, but must have these keys: {names}", other.kind())
        }
    };
    diagnostics.add_problem_on_line(node.line, &*context.path, reason);
    None
}

pub(super) fn scalar_entries(keys: KeyValues, line: u32) -> Vec<(YamlNode, YamlNode)> {
    let node = |text: String| YamlNode { value: YamlValue::Scalar(text), line };
    keys.into_iter().map(|(key, text)| (node(key.to_owned()), node(text))).collect()
}

/// Returns the position of each key in `keys`, and its value. Leaves out keys without a value, as
/// in 2020.
fn find_known_keys<'a>(
    entries: &'a YamlEntries,
    location: &mut SectionLocation,
    keys: &KeyInfos,
    diagnostics: &mut Diagnostics,
) -> Vec<(usize, &'a YamlNode)> {
    let mut known: Vec<(usize, &YamlNode)> = Vec::new();
    let mut lines = vec![0; keys.len()];
    for (key, value) in entries {
        let Some((n, name)) = find_key(key, value, location, keys, diagnostics) else { continue };
        if lines[n] > 0 {
            diagnostics.add_problem_on_line(
                key.line,
                location.key_path(name),
                format!("is already on line {}. Remove one of the two", lines[n]),
            );
            continue;
        }
        lines[n] = key.line;
        known.extend((value.value != YamlValue::Null).then_some((n, value)));
    }
    known
}

type KeyInfos = [&'static KeyInfo];
type YamlEntries = [(YamlNode, YamlNode)];

/// Returns the position of `key` in `keys`. If there is none, adds a problem or a warning.
fn find_key<'a>(
    key: &'a YamlNode,
    value: &YamlNode,
    location: &mut SectionLocation,
    keys: &KeyInfos,
    diagnostics: &mut Diagnostics,
) -> Option<(usize, &'a str)> {
    let names = || join_all(keys.iter().map(|info| info.name()));
    let YamlValue::Scalar(name) = &key.value else {
        diagnostics.add_problem_on_line(
            key.line,
            &*location.path,
            format!("a key here is {}, but must be one of {}", key.value.kind(), names()),
        );
        return None;
    };
    if let Some(n) = keys.iter().position(|info| info.matches_name(name)) {
        return Some((n, name));
    }
    if IGNORED_KEYS.iter().any(|old| old.eq_ignore_ascii_case(name)) {
        diagnostics
            .ignored_keys
            .extend((value.value != YamlValue::Null).then(|| (key.line, name.clone())));
        return None;
    }
    if let Some((_, advice)) = KEY_ADVICE.iter().find(|(other, _)| other.eq_ignore_ascii_case(name))
    {
        diagnostics.add_problem_on_line(
            key.line,
            location.key_path(name),
            format!("unknown key; {advice}"),
        );
        return None;
    }
    let nearest = if diagnostics.is_full() {
        None
    } else {
        find_nearest(name, keys.iter().map(|info| info.name()))
    };
    let advice = match nearest {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("the keys here are {}", names()),
    };
    diagnostics.add_problem_on_line(
        key.line,
        location.key_path(&printable_value(name)),
        format!("unknown key; {advice}"),
    );
    location.keys.extend(nearest.map(|nearest| (nearest, key.line, false)));
    None
}

/// A list of sections. Also accepts a single section, or short forms separated by commas.
impl<T: ConfigSection> ConfigValue for Vec<ConfigEntry<T>> {
    fn read_node(
        &mut self,
        node: &YamlNode,
        context: &KeyContext<'_>,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        read_items(node, context, diagnostics, &mut |node, context, diagnostics| {
            let mut entry = ConfigEntry::<T>::default();
            let is_valid = entry.read_node(node, context, diagnostics);
            self.extend(is_valid.then_some(entry));
            is_valid
        })
    }
}

/// Reads each item of a list. Returns true if at least one is valid, or if the list is empty.
pub(crate) fn read_items(
    node: &YamlNode,
    context: &KeyContext<'_>,
    diagnostics: &mut Diagnostics,
    read: &mut dyn FnMut(&YamlNode, &KeyContext<'_>, &mut Diagnostics) -> bool,
) -> bool {
    let parts: Vec<YamlNode>;
    let (list, is_single) = match &node.value {
        YamlValue::Seq(list) => (list, false),
        YamlValue::Scalar(text) => {
            let part = |text: &str| YamlNode {
                value: YamlValue::Scalar(text.trim().to_owned()),
                line: node.line,
            };
            parts = text.split(',').map(part).collect();
            (&parts, true)
        }
        other => {
            diagnostics.add_problem_on_line(
                node.line,
                &*context.path,
                format!("is {}, but must be a list. Start each entry with `- `", other.kind()),
            );
            return false;
        }
    };
    if list.len() > MAX_LIST_ITEMS {
        diagnostics.add_problem_on_line(
            node.line,
            &*context.path,
            format!("has {} entries; the maximum is {MAX_LIST_ITEMS}", list.len()),
        );
        return false;
    }
    let mut any_valid = list.is_empty();
    for (n, item) in list.iter().enumerate() {
        let path = if is_single { context.path.clone() } else { format!("{}[{n}]", context.path) };
        any_valid |= read(item, &KeyContext { path, info: context.info }, diagnostics);
    }
    any_valid
}
