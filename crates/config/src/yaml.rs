//! Parses YAML. No other file of this crate knows the library.

use crate::diagnostics::{ConfigProblem, Places, item_path, key_path};
use crate::schema::validators::{HAS_CURLY_QUOTES, is_in_curly_quotes};
use kube_vip_common::text::to_printable;
use serde_json::Value;
use serde_saphyr::path_map::{PathKey, PathMap};
use serde_saphyr::{Error, Location, NonFiniteFloatPolicy, TagPolicy, UserMessageFormatter};

/// Parses one document, and returns it with the line of each key.
///
/// All single values are strings, as they were written: `1.10` is a fine id, and `0755` a fine
/// argument. Each key has a parser of its own.
///
/// # Errors
/// The first syntax error, or the first value in curly quotes.
pub(crate) fn parse(text: &str) -> Result<(Value, Places), ConfigProblem> {
    let options = serde_saphyr::options! {
        // A few aliases can expand to as many values as these limits allow, and each needs memory.
        budget: serde_saphyr::budget! { max_depth: 8, max_events: 100_000 },
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        // A tag would be dropped, so `! test -e FILE` would mean its opposite.
        tag_policy: TagPolicy::Reject,
        with_snippet: false,
    };
    let (mut root, paths) =
        serde_saphyr::with_deserializer_from_str_with_options(text, options, |document| {
            document.deserialize_with_path_map()
        })
        .map_err(|error| explain(&error, text))?;

    let mut source = Source { text, paths, places: Places::default() };
    source.visit(&mut root, &PathKey::new(), "")?;
    Ok((root, source.places))
}

/// The text of a document, and where each value is in it.
struct Source<'a> {
    text: &'a str,
    paths: PathMap,
    places: Places,
}

impl Source<'_> {
    /// Records the lines of everything in `value`, and restores the spelling of numbers and booleans.
    /// `key` and `path` both name the value: for the YAML library, and for our messages.
    fn visit(&mut self, value: &mut Value, key: &PathKey, path: &str) -> Result<(), ConfigProblem> {
        let place = self.paths.locations_exact(key);
        if let Some(start) = self.paths.key_locations_exact(key).or(place) {
            self.places.set_line(path, start.reference_location.line());
        }
        let written = place.and_then(|place| self.text_at(place.defined_location));

        match value {
            Value::Object(keys) => {
                for (name, value) in keys {
                    self.visit(value, &key.clone().join_key(name), &key_path(path, name))?;
                }
            }
            Value::Array(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.visit(item, &key.clone().join_index(index), &item_path(path, index))?;
                }
            }
            Value::Number(_) | Value::Bool(_) => {
                *value = written.map_or_else(|| value.to_string(), str::to_owned).into();
            }
            Value::String(_) if written.is_some_and(is_in_curly_quotes) => {
                return Err(self.places.problem(path, HAS_CURLY_QUOTES));
            }
            Value::String(_) | Value::Null => {}
        }
        Ok(())
    }

    fn text_at(&self, location: Location) -> Option<&str> {
        let start = location.span().byte_offset()? as usize;
        let length = location.span().byte_len()? as usize;
        self.text.get(start..)?.get(..length)
    }
}

/// Rewrites an error of the YAML library for users.
fn explain(error: &Error, text: &str) -> ConfigProblem {
    let message = to_printable(&error.render_with_formatter(&UserMessageFormatter));
    let reason = message.split_once(" at line ").map_or(&*message, |(reason, _)| reason);
    let line = error.location().map(|location| location.line());
    let written = line.and_then(|line| text.lines().nth(line.saturating_sub(1) as usize));

    if matches!(error, Error::TagNotAllowed { .. }) {
        let text = "has a ! that YAML would drop as a tag. Remove it, or put the text in quotes. To negate a command, write [sh, -c, \"! test -e FILE\"]";
        return ConfigProblem::new(line, "", text);
    }

    let advice = match error {
        Error::DuplicateMappingKey { .. } => "Remove one of the two",
        Error::MultipleDocuments { .. } => "Remove the `---` line and everything after it",
        Error::Budget { .. } => "`kube-vip sample config` prints a configuration to edit",
        _ if written.is_some_and(has_unquoted_ipv6) => {
            "Put an IPv6 address with a port in quotes: \"[fd00::1]:80\""
        }
        _ => {
            "Check this line and its neighbours. Indent with spaces, and put one after each key's colon"
        }
    };

    ConfigProblem::new(line, "", format!("is not valid YAML: {reason}. {advice}"))
}

/// Returns true if the line has something like `[fd00::1]:80`, whose brackets are a list to YAML.
fn has_unquoted_ipv6(line: &str) -> bool {
    let mut outside_quotes = line.split(['"', '\'']).step_by(2);
    outside_quotes.any(|part| part.contains("]:"))
}
