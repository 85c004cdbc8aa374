//! Reads maps of keys. Adds each problem to [`Diagnostics`] and continues.

use super::key::Key;
use crate::diagnostics::{Diagnostics, InvalidValue, SectionLocation};
use crate::tree::{Entry, Value};
use kube_vip_common::text::{find_nearest, join_all};
use std::ops::{Deref, DerefMut};

/// Keys that people write in the wrong place, or expect from similar programs.
const KEY_ADVICE: [(&str, &str); 5] = [
    ("preempt", PREFER_ADVICE),
    ("preemptDelay", PREFER_ADVICE),
    ("priority", PREFER_ADVICE),
    (
        "witness",
        "it is a key of a node. Write e.g. `{id: nas, address: 192.168.0.3, witness: true}` under `nodes`",
    ),
    (
        "group",
        "it is a key of an address. Write e.g. `{address: 192.168.0.100, group: router}` under `vip`",
    ),
];
const PREFER_ADVICE: &str =
    "use `prefer: [pi1, pi2]` at the top level of the file, with the best node first";

/// The keys that a short form stands for, with their values.
pub(crate) type KeyValues = Vec<(&'static str, String)>;

/// A map in the file with a fixed set of keys.
pub(crate) trait Keys: Default {
    fn keys(&mut self) -> Vec<Key<'_>>;

    /// Parses a short form that may replace the map.
    ///
    /// # Errors
    /// The message continues a sentence that starts with `text`.
    fn expand(text: &str) -> Result<KeyValues, InvalidValue>;
}

/// The values of a map, and where they are.
#[derive(Clone, Debug, Default)]
pub(crate) struct Section<T> {
    values: T,
    pub(crate) location: SectionLocation,
}

impl<T: Keys> Section<T> {
    /// Returns `None` if the entry is neither a map nor a short form.
    pub(crate) fn read(entry: &Entry, diagnostics: &mut Diagnostics) -> Option<Self> {
        let mut values = T::default();
        let location = read_keys(entry, values.keys(), T::expand, diagnostics)?;
        Some(Self { values, location })
    }
}

impl<T> Deref for Section<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.values
    }
}

impl<T> DerefMut for Section<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.values
    }
}

/// Returns the map that a short form stands for.
pub(crate) fn expanded(short_form: &Entry, keys: KeyValues) -> Entry {
    let entry = |(name, text): (&str, String)| (name.to_owned(), short_form.with_text(text));
    short_form.with(Value::Map(keys.into_iter().map(entry).collect()))
}

fn read_keys(
    entry: &Entry,
    keys: Vec<Key<'_>>,
    expand: fn(&str) -> Result<KeyValues, InvalidValue>,
    diagnostics: &mut Diagnostics,
) -> Option<SectionLocation> {
    let names: Vec<&'static str> = keys.iter().map(|key| key.name).collect();
    let mut unread = match entry.value {
        Value::Map(_) => entry.clone(),
        Value::Text(_) => expanded(entry, entry.parse(diagnostics, expand)?),
        _ => {
            entry.refuse(&format!("must have these keys: {}", join_all(&names)), diagnostics);
            return None;
        }
    };
    let mut location = SectionLocation { place: entry.place.clone(), keys: Vec::new() };
    for mut key in keys {
        if let Some(value) = unread.take(key.name, diagnostics) {
            let is_valid = (key.field.read)(&value, diagnostics);
            location.keys.push((key.name, value.place, is_valid));
        }
    }
    for (name, value) in unread.keys() {
        if diagnostics.is_full() {
            break;
        }
        let known = KEY_ADVICE.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        let advice = match (known, find_nearest(name, names.iter().copied())) {
            (Some((_, advice)), _) => (*advice).to_owned(),
            _ if name.split_once(':').is_some_and(|(key, _)| names.contains(&key)) => {
                "put a space after the colon".to_owned()
            }
            (None, Some(nearest)) => {
                location.keys.push((nearest, value.place.clone(), false));
                format!("did you mean `{nearest}`?")
            }
            (None, None) => format!("the keys here are {}", join_all(&names)),
        };
        diagnostics.add_problem_at(&value.place, format!("unknown key; {advice}"));
    }
    Some(location)
}
