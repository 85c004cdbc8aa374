//! Values from command-line flags and environment variables.
//!
//! Each one sets a key of the file or of its first load balancer. Flags take precedence over
//! variables, and both over the file.

use crate::diagnostics::Diagnostics;
use crate::old;
use crate::schema::balancer::BalancerKeys;
use crate::schema::file::FileKeys;
use crate::schema::key::{Key, Shape};
use crate::schema::section::Keys;
use crate::tree::{Entry, Place, Value};
use crate::types::KeyOverride;

/// A key that has a flag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    pub(crate) key: &'static str,
    /// True if the flag sets a key of the first load balancer.
    pub(crate) is_for_balancer: bool,
    pub(crate) is_switch: bool,
}

impl Flag {
    /// Returns the flags of all keys, in the order of the file.
    fn all() -> Vec<Self> {
        let flags = |keys: Vec<Key<'_>>, is_for_balancer| -> Vec<Self> {
            let flag = |key: &Key<'_>| Self {
                key: key.name,
                is_for_balancer,
                is_switch: key.field.shape == Shape::Switch,
            };
            keys.iter().map(flag).collect()
        };
        [flags(FileKeys::default().keys(), false), flags(BalancerKeys::default().keys(), true)]
            .concat()
    }

    /// Finds the flag, or the one that an environment variable stands for. Case and dashes don't
    /// matter.
    fn find(source: &str) -> Option<Self> {
        let name = source.replace('-', "");
        let all: Vec<Self> = Self::all().into_iter().chain(old::flags::all()).collect();
        let find = |name: &str| all.iter().find(|flag| flag.name().eq_ignore_ascii_case(name));
        find(&name).or_else(|| find(&old::flags::of_variable(&name)?)).copied()
    }

    /// Returns the name without dashes: `vip`, `lbListen`.
    fn name(&self) -> String {
        match self.is_for_balancer {
            true => format!("lb{}{}", self.key[..1].to_uppercase(), &self.key[1..]),
            false => self.key.to_owned(),
        }
    }

    /// Sets the key, and returns the value that it replaces. Changes nothing if the file isn't a
    /// map of keys; that is reported later.
    fn set(&self, root: &mut Entry, value: Entry) -> Option<Entry> {
        let section = if self.is_for_balancer { first_balancer(root)? } else { root };
        let replaced = section.remove(&|name| old::is_replaced_by(name, self.key));
        section.set(self.key, value);
        replaced.into_iter().next()
    }
}

/// Returns the first load balancer. Adds it if there is none.
fn first_balancer(root: &mut Entry) -> Option<&mut Entry> {
    const KEY: &str = "loadBalancers";
    if root.get(KEY).is_none_or(|list| list.items().is_empty()) {
        let first = Entry { place: root.place.of_key("loadBalancers[0]"), value: Value::Empty };
        root.set(KEY, first);
    }
    root.get_mut(KEY)?.items_mut().first_mut()
}

impl KeyOverride {
    /// Returns true if this sets the same key as the flag `--name`, or a part of it.
    pub fn sets(&self, name: &str) -> bool {
        let current = |flag| Flag { key: old::flags::current_key(&flag), ..flag };
        Flag::find(&self.source).is_some_and(|flag| current(flag).name() == name)
    }

    /// A value in braces or brackets is YAML. Everything else is a text, so it needs no quotes.
    fn to_entry(&self) -> Entry {
        let place = Place { line: None, path: self.source.clone() };
        let is_yaml = self.value.starts_with(['{', '[']) && self.value.ends_with(['}', ']']);
        match is_yaml.then(|| kube_vip_yaml::parse(&self.value)) {
            Some(Ok(node)) => Entry::from_yaml(node, place, false),
            _ => Entry { place, value: Value::Text(self.value.clone()) },
        }
    }
}

/// Returns the flags of all keys, without dashes.
pub fn key_flags() -> impl Iterator<Item = String> {
    Flag::all().into_iter().map(|flag| flag.name())
}

/// Finds the flag that is meant by `name`, without dashes. The second value is true if the flag
/// needs no value.
///
/// The returned name is empty for a switch that no longer has an effect.
pub fn find_flag(name: &str) -> Option<(String, bool)> {
    if old::flags::is_ignored(name) {
        return Some((String::new(), true));
    }
    Flag::find(name).map(|flag| (flag.name(), flag.is_switch))
}

/// Sets all overridden keys. Warns about each environment variable that contradicts the file:
/// variables are easily forgotten.
pub(crate) fn apply(root: &mut Entry, overrides: &[KeyOverride], diagnostics: &mut Diagnostics) {
    for item in overrides {
        let entry = item.to_entry();
        let replaced = Flag::find(&item.source).and_then(|flag| flag.set(root, entry.clone()));
        if let Some(Entry { value: Value::Text(old), place: Place { line: Some(line), .. } }) =
            replaced
            && !item.source.starts_with('-')
            && old != item.value
        {
            let text = format!(
                "this environment variable is set to {}, and overrides {old} on line {line} of the file",
                item.value
            );
            diagnostics.add_warning_at(&entry.place, text);
        }
    }
}
