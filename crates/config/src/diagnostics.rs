//! Problems and warnings about a configuration, and where the user wrote each key.
//!
//! A key is named by its path, like `loadBalancers[0].backends[1]`. The whole file has the empty path.

use kube_vip_common::text::printable_value;
use std::collections::BTreeMap;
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

/// Returns the path of a key in the section at `section`.
pub(crate) fn key_path(section: &str, key: &str) -> String {
    let dot = if section.is_empty() { "" } else { "." };
    format!("{section}{dot}{}", printable_value(key))
}

/// Returns the path of an item in the list at `list`.
pub(crate) fn item_path(list: &str, index: usize) -> String {
    format!("{list}[{index}]")
}

/// Where the user wrote each key, so that messages can name it as it was written.
#[derive(Clone, Debug, Default)]
pub(crate) struct Places {
    lines: BTreeMap<String, u64>,
    /// The old and the new path of everything that was rewritten, in that order.
    moves: Vec<(String, String)>,
}

impl Places {
    pub(crate) fn set_line(&mut self, path: &str, line: u64) {
        self.lines.insert(path.to_owned(), line);
    }

    /// Records that the value at `to` came from the path, flag or variable `from`.
    pub(crate) fn record_move(&mut self, from: &str, to: &str) {
        self.moves.push((from.to_owned(), to.to_owned()));
    }

    /// Returns the line of a key, and its path as it was written. A missing key is on the line of
    /// its section. Flags and variables have no line.
    fn find(&self, path: &str) -> (Option<u64>, String) {
        // Undo the moves of the key and of its sections, the latest first.
        let mut path = path.to_owned();
        for (from, to) in self.moves.iter().rev() {
            if ancestors(&path).any(|ancestor| ancestor == to) {
                path.replace_range(..to.len(), from);
            }
        }

        let line = ancestors(&path).find_map(|ancestor| self.lines.get(ancestor));
        (line.copied(), path)
    }

    /// Names a key for a sentence: `nodes[1] (line 3)`.
    pub(crate) fn describe(&self, path: &str) -> String {
        match self.find(path) {
            (Some(line), path) => format!("{path} (line {line})"),
            (None, path) => path,
        }
    }

    /// Names an item of a list for a sentence, like [`Self::describe`].
    pub(crate) fn describe_item(&self, list: &str, index: usize) -> String {
        self.describe(&item_path(list, index))
    }

    /// Returns a problem of the key at `path`, with the line and the name that the user wrote.
    pub(crate) fn problem(&self, path: &str, text: impl Into<String>) -> ConfigProblem {
        let (line, key) = self.find(path);
        ConfigProblem::new(line, key, text)
    }
}

/// Returns the path itself, and those of the lists and sections that contain it.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| {
        let end_of_parent = path.rfind(['.', '['])?;
        Some(&path[..end_of_parent])
    })
}

/// A problem in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Starts at 1. `None` if the problem isn't on a certain line.
    pub line: Option<u64>,
    /// Empty for syntax errors.
    pub key: String,
    /// The value, what is wrong with it, and how to fix it.
    pub text: String,
    /// True if kube-vip lacks a privilege. The exit code is then 77 instead of 78.
    pub is_missing_privilege: bool,
}

impl ConfigProblem {
    pub(crate) fn new(line: Option<u64>, key: impl Into<String>, text: impl Into<String>) -> Self {
        Self { line, key: key.into(), text: text.into(), is_missing_privilege: false }
    }

    /// Formats the problem as `file:line: severity: key: text`.
    fn format_line(&self, file: &Path, severity: &str) -> String {
        let name = if file.as_os_str().is_empty() { Path::new("kube-vip") } else { file };
        let mut prefix = format!("{}:", name.display());
        if let Some(line) = self.line {
            prefix += &format!("{line}:");
        }
        for label in [severity, &self.key] {
            if !label.is_empty() {
                prefix += &format!(" {label}:");
            }
        }

        format!("{prefix} {}", self.text)
    }
}

/// All problems of a file. Displayed in the order of the file, one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", format_lines(problems, file, "").join("\n"))]
pub struct ConfigError {
    file: PathBuf,
    problems: Vec<ConfigProblem>,
}

impl ConfigError {
    pub(crate) fn new(file: &Path, problem: ConfigProblem) -> Self {
        Self { file: file.to_owned(), problems: vec![problem] }
    }

    /// Returns true if missing privileges are the only problems.
    pub fn lacks_only_privileges(&self) -> bool {
        self.problems.iter().all(|problem| problem.is_missing_privilege)
    }
}

/// A formatted warning: the configuration works, but probably not as intended.
pub type ConfigWarning = String;

/// Maximum number of problems, and of warnings. More wouldn't help anybody.
const MAX_PROBLEMS: usize = 100;

/// Collects problems, which prevent a start, and warnings, which don't.
#[derive(Debug, Default)]
pub struct Diagnostics {
    pub(crate) places: Places,
    /// What prevents a start, in the order in which it was found.
    pub problems: Vec<ConfigProblem>,
    /// What works, but probably not as the user intends.
    pub warnings: Vec<ConfigProblem>,
}

impl Diagnostics {
    pub(crate) fn new(places: Places) -> Self {
        Self { places, ..Self::default() }
    }

    /// Reports a problem of the key at `path`, unless there are too many problems already.
    pub fn add_problem(&mut self, path: &str, text: impl Into<String>) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(self.places.problem(path, text));
        }
    }

    /// Reports a problem that isn't about a key: kube-vip lacks a privilege.
    pub fn add_missing_privilege(&mut self, text: String) {
        let problem = ConfigProblem::new(None, "", text);
        self.problems.push(ConfigProblem { is_missing_privilege: true, ..problem });
    }

    /// Warns about the key at `path`, unless there are too many warnings already.
    pub fn add_warning(&mut self, path: &str, text: impl Into<String>) {
        if self.warnings.len() < MAX_PROBLEMS {
            self.warnings.push(self.places.problem(path, text));
        }
    }

    /// Formats the warnings.
    ///
    /// # Errors
    /// All problems.
    pub fn finish(self, file: &Path) -> Result<Vec<ConfigWarning>, ConfigError> {
        if !self.problems.is_empty() {
            return Err(ConfigError { file: file.to_owned(), problems: self.problems });
        }
        Ok(format_lines(&self.warnings, file, "warning"))
    }
}

/// Formats one line for each problem, in the order of the file. Those that have no line come last.
fn format_lines(problems: &[ConfigProblem], file: &Path, severity: &str) -> Vec<String> {
    let mut sorted: Vec<_> = problems.iter().collect();
    sorted.sort_by_key(|problem| problem.line.unwrap_or(u64::MAX));
    sorted.iter().map(|problem| problem.format_line(file, severity)).collect()
}
