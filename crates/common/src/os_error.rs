//! An error of the operating system that says what was tried.

use std::io;
use std::path::Path;

/// A failed system call, for example `can't write /etc/x: Permission denied (os error 13)`.
#[derive(Debug, thiserror::Error)]
#[error("can't {action}: {cause}")]
pub struct OsError {
    /// What was tried, and on which object.
    pub action: String,
    /// What the operating system has answered.
    pub cause: io::Error,
}

impl OsError {
    /// Creates an error. `action` continues the words "can't".
    pub fn new(action: impl Into<String>, cause: impl Into<io::Error>) -> Self {
        Self { action: action.into(), cause: cause.into() }
    }

    /// Creates an error that reads "can't `verb` `path`".
    pub fn for_file(verb: &str, path: &Path, cause: io::Error) -> Self {
        Self::new(format!("{verb} {}", path.display()), cause)
    }
}
