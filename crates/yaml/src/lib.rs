//! Parses YAML into a tree in which every key and value has its line number.
//!
//! serde's derive stops at the first error. With the tree, all problems can be reported together.
//! It is built from the events of a parser.

use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, ScanError};

/// Why a text isn't valid YAML, or which part of YAML isn't supported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlError {
    /// Starts at 1. 0 if it isn't known, as is the column.
    pub line: u32,
    pub column: u32,
    pub reason: String,
}

/// Maximum nesting of maps and lists. The configuration needs 5 levels.
const MAX_DEPTH: usize = 16;

const SECOND_DOCUMENT: &str = "a second YAML document starts here, but the file must contain only one. Remove the `---` line and everything after it";
const ALIAS_UNSUPPORTED: &str =
    "`*` starts a YAML alias, which isn't supported. Write the value itself, or put it in quotes";

/// A value and its line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlNode {
    pub value: YamlValue,
    /// Line number, starting at 1.
    pub line: u32,
}

/// A YAML value.
///
/// Scalars keep their text as written, so that the id `1.10` doesn't become a number, and `010` can
/// be reported as ambiguous. Tags are ignored, except that a value with a tag is never null.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum YamlValue {
    Null,
    Scalar(String),
    Seq(Vec<YamlNode>),
    /// The entries of a map in the order of the file, including duplicate keys.
    Map(Vec<(YamlNode, YamlNode)>),
}

impl YamlValue {
    /// Returns the name of the type, for messages.
    pub fn kind(&self) -> &'static str {
        match self {
            YamlValue::Null => "empty",
            YamlValue::Scalar(_) => "a single value",
            YamlValue::Seq(_) => "a list",
            YamlValue::Map(_) => "a map of keys",
        }
    }
}

/// Parses one YAML document.
///
/// # Errors
/// The first syntax error, with its line and column.
pub fn parse(text: &str) -> Result<YamlNode, YamlError> {
    let mut root = None;
    // The lists and maps that haven't ended yet: their line, and their items, or keys and values in turn.
    let mut open: Vec<(u32, Vec<YamlNode>)> = Vec::new();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|e| syntax_problem(text, &e))?;
        let (marker, line) = (span.start, marker_line(span.start));
        let node = match event {
            Event::Scalar { .. } | Event::SequenceStart { .. } | Event::MappingStart { .. }
                if root.is_some() =>
            {
                return Err(problem_at(marker, SECOND_DOCUMENT));
            }
            Event::Scalar { value: text, style, tag, .. } => {
                let is_plain = matches!(style, ScalarStyle::Plain { .. });
                let is_null = is_plain
                    && tag.is_none()
                    && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                let value =
                    if is_null { YamlValue::Null } else { YamlValue::Scalar(text.to_string()) };
                YamlNode { value, line }
            }
            Event::SequenceStart { .. } | Event::MappingStart { .. } => {
                if open.len() == MAX_DEPTH {
                    return Err(nesting_problem(marker));
                }
                open.push((line, Vec::new()));
                continue;
            }
            Event::SequenceEnd { .. } => {
                let (line, items) = open.pop().unwrap_or_default();
                YamlNode { value: YamlValue::Seq(items), line }
            }
            Event::MappingEnd { .. } => {
                let (line, items) = open.pop().unwrap_or_default();
                let mut items = items.into_iter();
                let entries = std::iter::from_fn(|| items.next().zip(items.next()));
                YamlNode { value: YamlValue::Map(entries.collect()), line }
            }
            Event::Alias { .. } => return Err(problem_at(marker, ALIAS_UNSUPPORTED)),
            _ => continue,
        };
        match open.last_mut() {
            Some((_, items)) => items.push(node),
            None => root = Some(node),
        }
    }
    Ok(root.unwrap_or(YamlNode { value: YamlValue::Null, line: 1 }))
}

fn marker_line(marker: Marker) -> u32 {
    u32::try_from(marker.line()).unwrap_or(u32::MAX)
}

fn problem_at(marker: Marker, reason: impl Into<String>) -> YamlError {
    YamlError {
        line: marker_line(marker),
        column: u32::try_from(marker.col()).map_or(u32::MAX, |col| col.saturating_add(1)),
        reason: reason.into(),
    }
}

fn nesting_problem(marker: Marker) -> YamlError {
    problem_at(
        marker,
        format!(
            "is nested deeper than {MAX_DEPTH} levels, which no configuration needs. `kube-vip sample config` prints one to edit"
        ),
    )
}

fn syntax_problem(text: &str, error: &ScanError) -> YamlError {
    let marker = *error.marker();
    match error.kind() {
        ErrorKind::RecursionLimitExceeded => return nesting_problem(marker),
        ErrorKind::UnknownAnchor => return problem_at(marker, ALIAS_UNSUPPORTED),
        _ => {}
    }
    let reason: String =
        error.info().chars().map(|c| if c.is_control() { '\u{FFFD}' } else { c }).collect();
    let line = text.lines().nth(marker.line().saturating_sub(1)).unwrap_or("");
    let indentation = &line[..line.len() - line.trim_start().len()];
    let hint = if indentation.contains('\t') {
        "Use spaces for indentation instead of tabs"
    } else {
        "Check this line and the one before it, also the spaces at the start and after each colon"
    };
    problem_at(marker, format!("is not valid YAML: {reason}. {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is(text: &str) -> YamlValue {
        YamlValue::Scalar(text.to_owned())
    }

    #[test]
    fn scalars_keep_their_text_and_line() {
        let tree =
            parse("a: 1.10\nb: 010\nc: \"q\"\nd: yes\ne:\nf: !!int \"3\"\ng: 1e999\nh: .nan\n")
                .expect("valid YAML");
        let YamlValue::Map(entries) = tree.value else { panic!("a map") };
        let values: Vec<_> = entries.iter().map(|(_, v)| (v.value.clone(), v.line)).collect();
        let wanted = ["1.10", "010", "q", "yes", "", "3", "1e999", ".nan"];
        for (n, text) in wanted.iter().enumerate() {
            let want = if text.is_empty() { YamlValue::Null } else { is(text) };
            assert_eq!(values[n].0, want);
            assert!(text.is_empty() || values[n].1 == n as u32 + 1);
        }
    }

    #[test]
    fn aliases_and_depth_end_in_an_error() {
        for text in ["a: *b\n", "a: &a [1, *a]\n", "a: &a 1\nb: *a\n"] {
            let problem = parse(text).expect_err(text);
            assert!(problem.reason.contains("alias") && problem.line > 0, "{problem:?}");
        }
        assert!(parse(&"[".repeat(100_000)).is_err());
        assert!(parse(&format!("{}1{}", "[".repeat(40), "]".repeat(40))).is_err());
        assert!(parse(&"- ".repeat(5_000)).is_err());
    }
}
