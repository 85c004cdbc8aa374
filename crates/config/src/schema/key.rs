//! Describes a key of the configuration file.
//!
//! Each key has one row, a [`SchemaKey`]. From the rows come the parser, suggestions for misspelled
//! keys, command-line flags, `kube-vip sample config` and `docs/configuration.md`.

use super::section::read_items;
use crate::InvalidValue;
use crate::diagnostics::Diagnostics;
use kube_vip_common::text::printable_value;
use kube_vip_yaml::{YamlNode, YamlValue};

/// Returns an error if the value is invalid. The message continues a sentence that starts with the
/// value.
type TextCheck = fn(&str) -> Result<(), InvalidValue>;

/// Minimum and maximum. After a space: why no value beyond it makes sense.
pub(crate) type ValueBounds = [&'static str; 2];

/// All that is known about a key, independent of the type of its value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyInfo {
    /// The key as a line of the file: `key: default # description`. The default may be missing.
    definition: &'static str,
    /// The allowed values, separated by spaces. Empty if there is no fixed list.
    words: &'static str,
    pub(crate) bounds: Option<&'static ValueBounds>,
    /// An additional check of the value.
    pub(crate) check: Option<TextCheck>,
    /// Name of the key in 2020, in the file or in the environment.
    pub(crate) legacy_name: &'static str,
    /// Only needed for files from 2020; not in the sample or the documentation.
    pub(crate) is_legacy: bool,
}

/// A key of the section `T`, and the field that stores its value.
pub(crate) struct SchemaKey<T: 'static> {
    pub(crate) info: KeyInfo,
    pub(crate) field: fn(&mut T) -> &mut dyn ConfigValue,
}

pub(crate) const fn define_key<T>(
    field: fn(&mut T) -> &mut dyn ConfigValue,
    info: KeyInfo,
) -> SchemaKey<T> {
    SchemaKey { info, field }
}

/// Describes a key with a line of the file: `key: default # description`.
pub(crate) const fn key_info(definition: &'static str) -> KeyInfo {
    KeyInfo { definition, words: "", bounds: None, check: None, legacy_name: "", is_legacy: false }
}

impl KeyInfo {
    pub(crate) const fn one_of(self, words: &'static str) -> Self {
        Self { words, ..self }
    }

    pub(crate) const fn within(self, bounds: &'static ValueBounds) -> Self {
        Self { bounds: Some(bounds), ..self }
    }

    pub(crate) const fn checked_by(self, check: TextCheck) -> Self {
        Self { check: Some(check), ..self }
    }

    pub(crate) const fn legacy_name(self, old: &'static str) -> Self {
        Self { legacy_name: old, ..self }
    }

    pub(crate) const fn legacy(self) -> Self {
        Self { is_legacy: true, ..self }
    }

    fn split_definition(&self) -> (&'static str, &'static str, &'static str) {
        let (key, description) = self.definition.split_once(" # ").unwrap_or((self.definition, ""));
        let (name, default) = key.split_once(':').unwrap_or((key, ""));
        (name, default.trim_start(), description)
    }

    pub(crate) fn name(&self) -> &'static str {
        self.split_definition().0
    }

    /// The default, written like in the file; empty if there is none.
    pub(crate) fn default_value(&self) -> &'static str {
        self.split_definition().1
    }

    /// The meaning of the key, in one line.
    pub(crate) fn description(&self) -> &'static str {
        self.split_definition().2
    }

    /// The allowed values; none if there is no fixed list.
    pub(crate) fn choices(&self) -> impl Iterator<Item = &'static str> {
        self.words.split_whitespace()
    }

    /// Returns true if `name` is this key. Case doesn't matter: files from 2020 have `VIP` and
    /// `LocalPeer`. `vips` is the same as `vip`, because many people write that for a list.
    pub(crate) fn matches_name(&self, name: &str) -> bool {
        let name = if name.eq_ignore_ascii_case("vips") { "vip" } else { name };
        [self.name(), self.legacy_name]
            .iter()
            .any(|known| !name.is_empty() && known.eq_ignore_ascii_case(name))
    }
}

/// A field that can store a value from the file.
pub(crate) trait ConfigValue {
    /// Parses and stores one value, which has passed [`KeyInfo::check`].
    ///
    /// # Errors
    /// Why the value is invalid. The message continues a sentence that starts with the value.
    fn set_from_text(&mut self, _text: &str, _info: &KeyInfo) -> Result<(), InvalidValue> {
        Err("is a section with several keys".into())
    }

    /// Returns true if the value is a list, , each of whose items goes to [`Self::set_from_text`].
    fn is_list(&self) -> bool {
        false
    }

    /// Reads and stores the value at `node`. If it is invalid, adds the problem to `diagnostics`
    /// and returns false.
    fn read_node(
        &mut self,
        node: &YamlNode,
        context: &KeyContext<'_>,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        if self.is_list() {
            return read_items(node, context, diagnostics, &mut |node, context, diagnostics| {
                self.read_scalar(node, context, diagnostics)
            });
        }
        self.read_scalar(node, context, diagnostics)
    }

    /// Like [`Self::read_node`] for a single value, not a list or map.
    fn read_scalar(
        &mut self,
        node: &YamlNode,
        context: &KeyContext,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        let reason = match &node.value {
            YamlValue::Scalar(text) => {
                match context
                    .info
                    .check
                    .map_or(Ok(()), |check| check(text))
                    .and_then(|()| self.set_from_text(text, context.info))
                {
                    Ok(()) => return true,
                    Err(reason) => format!("{} {reason}", printable_value(text)),
                }
            }
            other => format!("is {}, but must be a single value", other.kind()),
        };
        diagnostics.add_problem_on_line(node.line, &*context.path, reason);
        false
    }
}

/// The key that is being read: its path from the top of the file, and its description.
pub(crate) struct KeyContext<'a> {
    pub(crate) path: String,
    pub(crate) info: &'a KeyInfo,
}

/// Keys and their values, as expanded from a shorthand.
pub(crate) type KeyValues = Vec<(&'static str, String)>;

/// A map in the file with a fixed set of keys.
pub(crate) trait ConfigSection: Clone + Default + 'static {
    const KEYS: &'static [SchemaKey<Self>];

    /// Parses a short form that may replace the map, and returns the keys that it stands for.
    ///
    /// # Errors
    /// Why it isn't a valid short form. The message continues a sentence that starts with `text`.
    fn parse_shorthand(text: &str) -> Result<KeyValues, InvalidValue>;

    /// Replaces keys that the section had in earlier versions by today's.
    fn translate_earlier_keys(_entries: &mut Vec<(YamlNode, YamlNode)>) {}
}
