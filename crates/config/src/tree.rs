//! The configuration as a tree in which every value knows where the user wrote it. So a message can
//! name that place even after the value was moved, or if it comes from a flag.

use crate::diagnostics::{Diagnostics, InvalidValue};
use kube_vip_common::text::printable_value;
use kube_vip_yaml::{YamlNode, YamlValue};
use std::fmt;

/// No valid key has a longer path. Without a limit, a hostile file could use a lot of memory.
const MAX_PATH_BYTES: usize = 100;

/// Where the user wrote a value. The default is the whole file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    /// `None` for flags and variables.
    pub(crate) line: Option<u32>,
    /// Like `loadBalancers[0].backends[1]`, or the name of a flag or variable.
    pub(crate) path: String,
}

impl Place {
    /// Returns the place of a key in this section.
    pub(crate) fn of_key(&self, name: &str) -> Self {
        let dot = if self.path.is_empty() { "" } else { "." };
        self.extended(&format!("{dot}{}", printable_value(name)))
    }

    fn extended(&self, end: &str) -> Self {
        let end = if self.path.len() < MAX_PATH_BYTES { end } else { "" };
        Self { line: self.line, path: format!("{}{end}", self.path) }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        self.line.map_or(Ok(()), |line| write!(f, " (line {line})"))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    pub(crate) place: Place,
    pub(crate) value: Value,
}

#[derive(Clone, Debug, Default)]
pub(crate) enum Value {
    #[default]
    Empty,
    /// It is invalid, and that was reported already.
    Refused,
    Text(String),
    List(Vec<Entry>),
    /// In the order of the file. Case doesn't matter in the names.
    Map(Vec<(String, Entry)>),
}

impl Entry {
    /// Converts parsed YAML. Its lines only count if it `is_file`.
    pub(crate) fn from_yaml(node: YamlNode, place: Place, is_file: bool) -> Self {
        let child = |node, line, place: Place| {
            Self::from_yaml(node, Place { line: is_file.then_some(line), ..place }, is_file)
        };
        let item = |(n, item): (usize, YamlNode)| {
            let line = item.line;
            child(item, line, place.extended(&format!("[{n}]")))
        };
        let key = |(key, value): (YamlNode, YamlNode)| {
            let name = match key.value {
                YamlValue::Scalar(name) => name,
                other => other.kind().to_owned(),
            };
            let entry = child(value, key.line, place.of_key(&name));
            (name, entry)
        };
        let value = match node.value {
            YamlValue::Null => Value::Empty,
            YamlValue::Scalar(text) => Value::Text(text),
            YamlValue::Seq(items) => Value::List(items.into_iter().enumerate().map(item).collect()),
            YamlValue::Map(keys) => Value::Map(keys.into_iter().map(key).collect()),
        };
        Self { place, value }
    }

    /// Returns another value for the same place.
    pub(crate) fn with(&self, value: Value) -> Self {
        Self { place: self.place.clone(), value }
    }

    pub(crate) fn with_text(&self, text: impl ToString) -> Self {
        self.with(Value::Text(text.to_string()))
    }

    pub(crate) fn text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    /// Returns the items of a list. A text is split at commas, and a map is the only item.
    pub(crate) fn items(&self) -> Vec<Self> {
        match &self.value {
            Value::Empty => Vec::new(),
            Value::Text(text) => text.split(',').map(|part| self.with_text(part.trim())).collect(),
            Value::List(items) => items.clone(),
            Value::Refused | Value::Map(_) => vec![self.clone()],
        }
    }

    /// Returns the items of a list, or else this entry.
    pub(crate) fn items_mut(&mut self) -> &mut [Self] {
        match self.value {
            Value::List(ref mut items) => items,
            _ => std::slice::from_mut(self),
        }
    }

    /// Returns the keys of a map; none if this is something else.
    pub(crate) fn keys(&self) -> &[(String, Self)] {
        if let Value::Map(keys) = &self.value { keys } else { &[] }
    }

    /// Like [`Self::keys`], but an empty entry becomes a map.
    pub(crate) fn keys_mut(&mut self) -> Option<&mut Vec<(String, Self)>> {
        if matches!(self.value, Value::Empty) {
            self.value = Value::Map(Vec::new());
        }
        if let Value::Map(keys) = &mut self.value { Some(keys) } else { None }
    }

    /// Returns the value of a key. A key without a value counts as missing.
    pub(crate) fn get(&self, name: &str) -> Option<&Self> {
        let found = self.keys().iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, entry)| entry).filter(|entry| !matches!(entry.value, Value::Empty))
    }

    /// Like [`Self::get`], but also finds a key without a value.
    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Self> {
        let Value::Map(keys) = &mut self.value else { return None };
        keys.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, entry)| entry)
    }

    /// Adds a key, or replaces its value.
    pub(crate) fn set(&mut self, name: &str, entry: Self) {
        if let Some(old) = self.get_mut(name) {
            *old = entry;
        } else if let Some(keys) = self.keys_mut() {
            keys.push((name.to_owned(), entry));
        }
    }

    /// Removes all keys with certain names, and returns their values.
    pub(crate) fn remove(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Vec<Self> {
        let Value::Map(keys) = &mut self.value else { return Vec::new() };
        keys.extract_if(.., |(key, _)| is_wanted(key)).map(|(_, entry)| entry).collect()
    }

    /// Like [`Self::get`], but removes the key. Reports if it is there twice.
    pub(crate) fn take(&mut self, name: &str, diagnostics: &mut Diagnostics) -> Option<Self> {
        let mut found = self.remove(&|key| key.eq_ignore_ascii_case(name)).into_iter();
        let first = found.next()?;
        for other in found {
            let text = format!("repeats {}. Remove one of the two", first.place);
            diagnostics.add_problem_at(&other.place, text);
        }
        (!matches!(first.value, Value::Empty)).then_some(first)
    }

    /// Parses a single value, and reports if it is invalid.
    pub(crate) fn parse<T>(
        &self,
        diagnostics: &mut Diagnostics,
        parse: impl FnOnce(&str) -> Result<T, InvalidValue>,
    ) -> Option<T> {
        match self.text().map(parse) {
            Some(Ok(value)) => return Some(value),
            Some(Err(reason)) => self.refuse(&reason.to_string(), diagnostics),
            None => self.refuse("must be a single value", diagnostics),
        }
        None
    }

    /// Reports that the value is invalid. `reason` continues a sentence that starts with it.
    pub(crate) fn refuse(&self, reason: &str, diagnostics: &mut Diagnostics) {
        let start = match &self.value {
            Value::Refused => return,
            Value::Text(text) => &printable_value(text),
            Value::Empty => "is empty, but",
            Value::List(_) => "is a list, but",
            Value::Map(_) => "is a map of keys, but",
        };
        diagnostics.add_problem_at(&self.place, format!("{start} {reason}"));
    }
}
