//! Problems and warnings about a configuration, and the location of each section.

use crate::tree::Place;
use kube_vip_yaml::YamlError;
use std::fmt;
use std::path::{Path, PathBuf};

/// Why a value from the file or from a flag is invalid, and how to fix it. It is only shown to people.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(String);

impl From<String> for InvalidValue {
    fn from(reason: String) -> Self {
        Self(reason)
    }
}

impl From<&str> for InvalidValue {
    fn from(reason: &str) -> Self {
        Self(reason.to_owned())
    }
}

impl From<InvalidValue> for String {
    fn from(error: InvalidValue) -> Self {
        error.0
    }
}

/// Maximum number of problems to print. A file with more is probably not a configuration.
const MAX_PRINTED_PROBLEMS: usize = 100;

/// A problem in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Line in the file, starting at 1. `None` if the problem isn't on a certain line.
    pub line: Option<u32>,
    /// Column, starting at 1. Only set for syntax errors.
    pub column: Option<u32>,
    /// Path of the key, e.g. `loadBalancers[0].backends[1]`. Empty for syntax errors.
    pub key: String,
    /// The value, what is wrong with it, and how to fix it.
    pub text: String,
    /// True if kube-vip lacks a privilege. The exit code is then 77 instead of 78.
    pub is_missing_privilege: bool,
}

impl From<YamlError> for ConfigProblem {
    fn from(error: YamlError) -> Self {
        Self::syntax(error.line, error.column, error.reason)
    }
}

impl ConfigProblem {
    /// Creates a problem with a key.
    pub(crate) fn new(line: Option<u32>, key: impl Into<String>, text: impl Into<String>) -> Self {
        Self { line, column: None, key: key.into(), text: text.into(), is_missing_privilege: false }
    }

    pub(crate) fn at(place: &Place, text: impl Into<String>) -> Self {
        Self::new(place.line, &*place.path, text)
    }

    /// Creates a syntax error. 0 means that the line or column isn't known.
    pub(crate) fn syntax(line: u32, column: u32, text: impl Into<String>) -> Self {
        let known = |n: u32| (n > 0).then_some(n);
        Self { column: known(column), ..Self::new(known(line), "", text) }
    }

    /// Formats the problem as `file:line:column: severity: key: text`.
    fn format_line(&self, file: &Path, severity: &str) -> String {
        let name = if file.as_os_str().is_empty() { Path::new("kube-vip") } else { file };
        let position =
            [self.line, self.column].into_iter().flatten().map(|number| format!("{number}:"));
        let labels = [severity, &self.key]
            .into_iter()
            .filter(|label| !label.is_empty())
            .map(|label| format!(" {label}:"));
        format!("{}:{} {}", name.display(), position.chain(labels).collect::<String>(), self.text)
    }
}

/// All problems of a file. Displayed in the order of the file, one per line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    file: PathBuf,
    problems: Vec<ConfigProblem>,
}

/// Sorts by line, with those that have no line at the end.
fn sort_by_place(problems: &mut [ConfigProblem]) {
    problems.sort_by_key(|p| (p.line.unwrap_or(u32::MAX), p.column));
}

impl ConfigError {
    /// There must be at least one problem.
    pub(crate) fn new(file: &Path, mut problems: Vec<ConfigProblem>) -> Self {
        sort_by_place(&mut problems);
        Self { file: file.to_owned(), problems }
    }

    /// Returns true if missing privileges are the only problems.
    pub fn lacks_only_privileges(&self) -> bool {
        self.problems.iter().all(|p| p.is_missing_privilege)
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = self
            .problems
            .iter()
            .take(MAX_PRINTED_PROBLEMS)
            .map(|problem| problem.format_line(&self.file, ""))
            .collect();
        f.write_str(&lines.join("\n"))?;
        match self.problems.len().saturating_sub(MAX_PRINTED_PROBLEMS) {
            0 => Ok(()),
            count => write!(f, "\n{}: … and at least {count} more problems", self.file.display()),
        }
    }
}

/// A formatted warning: the configuration works, but probably not as intended.
pub type ConfigWarning = String;

/// Maximum number of problems to collect. A file with more is probably not a configuration.
const MAX_CONFIG_PROBLEMS: usize = 1000;

/// Where a section is in the file, and which keys it has.
#[derive(Clone, Debug, Default)]
pub(crate) struct SectionLocation {
    pub(crate) place: Place,
    /// The keys in the file: name, place, and true if the value is valid. Invalid values were
    /// already reported, so nothing else reports these keys as missing.
    pub(crate) keys: Vec<(&'static str, Place, bool)>,
}

impl SectionLocation {
    /// Returns where a key is. A missing one is on the section's line.
    pub(crate) fn place_of(&self, name: &str) -> Place {
        let found = self.keys.iter().find(|(key, ..)| *key == name);
        found.map_or_else(|| self.place.of_key(name), |(_, place, _)| place.clone())
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.keys.iter().any(|(key, ..)| *key == name)
    }

    pub(crate) fn has_valid(&self, name: &str) -> bool {
        self.keys.iter().any(|(key, _, is_valid)| *key == name && *is_valid)
    }
}

/// Collects problems, which prevent a start, and warnings, which don't.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics {
    pub(crate) problems: Vec<ConfigProblem>,
    pub(crate) warnings: Vec<ConfigProblem>,
    /// How to write something that has an old spelling.
    pub(crate) hints: Vec<ConfigProblem>,
}

impl Diagnostics {
    /// Returns true if there are so many problems that more wouldn't help anybody.
    pub(crate) fn is_full(&self) -> bool {
        self.problems.len() >= MAX_CONFIG_PROBLEMS
    }

    pub(crate) fn add_problem_at(&mut self, place: &Place, text: impl Into<String>) {
        let problem = ConfigProblem::at(place, text);
        if !self.is_full() && self.problems.last() != Some(&problem) {
            self.problems.push(problem);
        }
    }

    pub(crate) fn add_problem(
        &mut self,
        location: &SectionLocation,
        key: &str,
        text: impl Into<String>,
    ) {
        self.add_problem_at(&location.place_of(key), text);
    }

    /// Adds a problem that is caused by a missing privilege.
    pub(crate) fn add_missing_privilege(&mut self, text: String) {
        self.problems.push(ConfigProblem {
            is_missing_privilege: true,
            ..ConfigProblem::new(None, "", text)
        });
    }

    pub(crate) fn add_warning_at(&mut self, place: &Place, text: impl Into<String>) {
        if self.warnings.len() < MAX_CONFIG_PROBLEMS {
            self.warnings.push(ConfigProblem::at(place, text));
        }
    }

    pub(crate) fn add_warning(
        &mut self,
        location: &SectionLocation,
        key: &str,
        text: impl Into<String>,
    ) {
        self.add_warning_at(&location.place_of(key), text);
    }

    /// Adds a hint, unless the same one was given for another place.
    pub(crate) fn add_hint(&mut self, place: &Place, text: &str) {
        if self.hints.len() < MAX_PRINTED_PROBLEMS && self.hints.iter().all(|it| it.text != text) {
            self.hints.push(ConfigProblem::at(place, text));
        }
    }

    /// Adds a problem if a key is missing. `advice` says what to write.
    pub(crate) fn require_key(&mut self, location: &SectionLocation, key: &str, advice: &str) {
        if !location.has(key) {
            self.add_problem(location, key, format!("missing; {advice}"));
        }
    }

    /// Like [`Self::require_key`] for a list, which also counts as missing if it is empty.
    pub(crate) fn require_items<T>(
        &mut self,
        items: &[T],
        location: &SectionLocation,
        key: &str,
        advice: &str,
    ) {
        self.require_key(location, key, advice);
        if items.is_empty() && location.has_valid(key) {
            self.add_problem(location, key, format!("is empty; {advice}"));
        }
    }

    /// Formats the warnings.
    ///
    /// # Errors
    /// All problems.
    pub(crate) fn finish(self, file: &Path) -> Result<Vec<ConfigWarning>, ConfigError> {
        match self.problems.is_empty() {
            true => Ok(format_lines(self.warnings, file, "warning")),
            false => Err(ConfigError::new(file, self.problems)),
        }
    }
}

/// Formats one line for each, in the order of the file.
pub(crate) fn format_lines(
    mut all: Vec<ConfigProblem>,
    file: &Path,
    severity: &str,
) -> Vec<String> {
    sort_by_place(&mut all);
    all.iter().map(|problem| problem.format_line(file, severity)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorted_by_line_with_the_whole_file_last() {
        let list = vec![
            ConfigProblem::new(None, "vip", "missing"),
            ConfigProblem::new(Some(3), "a", "x"),
            ConfigProblem::syntax(2, 5, "y"),
        ];
        assert_eq!(
            ConfigError::new(Path::new("f"), list).to_string(),
            "f:2:5: y\nf:3: a: x\nf: vip: missing"
        );
    }
}
