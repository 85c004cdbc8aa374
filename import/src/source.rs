//! Statements of a configuration file, and where they are.

use crate::outcome::Notes;
use crate::table::Fate;
use std::cell::{OnceCell, RefCell};
use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// No configuration is larger.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// A line of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub file: Rc<str>,
    /// Starts at 1.
    pub line: usize,
}

/// A file to convert.
#[derive(Clone, Debug)]
pub struct SourceFile {
    /// The name that the user gave, or that an include contains.
    pub name: Rc<str>,
    pub text: String,
}

impl SourceFile {
    /// Reads a file. Invalid UTF-8 is replaced.
    ///
    /// # Errors
    /// The file can't be read, or is too large for a configuration.
    pub fn read(name: &str) -> io::Result<Self> {
        let mut bytes = Vec::new();
        fs::File::open(name)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(io::Error::other("it is too large for a configuration"));
        }
        Ok(Self { name: name.into(), text: String::from_utf8_lossy(&bytes).into() })
    }
}

/// Reads the files that `file` includes. `pattern` can contain wildcards, and is relative to the folder
/// of `file`.
///
/// Returns an error for each file that can't be read, and an empty list if there is none.
pub fn find_included(file: &str, pattern: &str) -> Vec<Result<SourceFile, String>> {
    let folder = Path::new(file).parent().unwrap_or(Path::new(""));
    // `**` would search all folders below.
    let mut path = folder.join(pattern).to_string_lossy().into_owned();
    while path.contains("**") {
        path = path.replace("**", "*");
    }
    let found = glob::glob(&path).into_iter().flatten().flatten();
    found
        .filter(|path| path.is_file())
        .map(|path| {
            let name = path.display().to_string();
            SourceFile::read(&name).map_err(|e| format!("Can't read {name}: {e}."))
        })
        .collect()
}

/// Parses a duration of HAProxy or nginx, e.g. `1h30m`. A number without a unit has `usual_unit`.
pub fn parse_time(text: &str, usual_unit: &str) -> Option<Duration> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, rest) = text.split_at(end);
    let (unit, rest) = rest.split_at(rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len()));
    let micros: u64 = match if unit.is_empty() { usual_unit } else { unit.trim() } {
        "us" => 1,
        "ms" => 1_000,
        "s" => 1_000_000,
        "m" => 60_000_000,
        "h" => 3_600_000_000,
        "d" => 86_400_000_000,
        "w" => 604_800_000_000,
        _ => return None,
    };
    // The configuration has whole milliseconds.
    let time =
        Duration::from_millis(number.parse::<u64>().ok()?.saturating_mul(micros).div_ceil(1000));
    match rest.len() {
        0 => Some(time),
        1..64 => Some(time + parse_time(rest, usual_unit)?),
        _ => None,
    }
}

/// One statement, with the statements in its block.
///
/// A reader sets the [`Fate`] of each statement that it uses. [`crate::outcome::Summary`] reports
/// all others, so none can be forgotten.
#[derive(Debug)]
pub struct Statement {
    pub place: Place,
    /// Without quotes, escapes and comments.
    pub words: Vec<String>,
    /// One line, for messages. Passwords are left out.
    pub text: String,
    /// The statements between its braces, or the parameters of a line.
    pub block: Vec<Statement>,
    /// What each reader made of it, with a sentence for the user.
    outcomes: RefCell<Vec<(Fate, String)>>,
    notes: OnceCell<Notes>,
}

impl Statement {
    pub fn new(place: Place, words: Vec<String>, block: Vec<Statement>) -> Self {
        let text = words.join(" ");
        Self { place, words, text, block, outcomes: RefCell::default(), notes: OnceCell::new() }
    }

    /// Returns the first word.
    pub fn name(&self) -> &str {
        self.word(0)
    }

    /// Returns the word at `index`, or an empty text.
    pub fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the statements in the block that start with `name`, and marks them as translated.
    pub fn take_all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Statement> {
        self.block.iter().filter(move |inner| inner.name() == name).inspect(|inner| inner.done())
    }

    /// Returns the last statement in the block that starts with `name`, and marks all of them as
    /// translated.
    pub fn take(&self, name: &str) -> Option<&Statement> {
        self.take_all(name).last()
    }

    /// Parses the word after its name. Reports a value that can't be read.
    pub fn read_value<T>(&self, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let value = parse(self.word(1));
        if value.is_none() {
            self.impossible("This value can't be read. Write the right one.");
        }
        value
    }

    /// Parses the duration at its end; see [`parse_time`].
    pub fn read_time(&self, usual_unit: &str) -> Option<Duration> {
        self.read_value(|_| parse_time(self.words.last()?, usual_unit))
    }

    /// The statement is translated.
    pub fn done(&self) {
        self.add(Fate::Translated, String::new());
    }

    /// The statement is translated, but something is different now. `what` is a sentence.
    pub fn changed(&self, what: impl Into<String>) {
        self.add(Fate::Changed, what.into());
    }

    /// The statement isn't needed. `why` is a sentence.
    pub fn not_needed(&self, why: impl Into<String>) {
        self.add(Fate::NotNeeded, why.into());
    }

    /// The statement can't be translated. `why` is a sentence, and a second one with advice.
    pub fn impossible(&self, why: impl Into<String>) {
        self.add(Fate::Impossible, why.into());
    }

    fn add(&self, fate: Fate, text: String) {
        let (outcome, mut outcomes) = ((fate, text), self.outcomes.borrow_mut());
        if !outcomes.contains(&outcome) {
            outcomes.push(outcome);
        }
    }

    /// If several readers use the statement, the most serious fate counts.
    pub fn fate(&self) -> Option<Fate> {
        self.outcomes.borrow().iter().map(|(fate, _)| *fate).max()
    }

    /// Returns all outcomes. A statement is needed if one reader needs it.
    pub fn outcomes(&self) -> Vec<(Fate, String)> {
        let mut outcomes = self.outcomes.borrow().clone();
        outcomes.retain(|(fate, _)| *fate != Fate::NotNeeded || self.fate() == Some(*fate));
        outcomes
    }

    /// Comments about this statement and its block belong to this part of the output. Default: that
    /// of the statement around it, and finally the head of the file.
    pub fn write_notes_to(&self, notes: &Notes) {
        let _ = self.notes.set(notes.clone());
    }

    pub fn notes(&self) -> Option<&Notes> {
        self.notes.get()
    }
}
