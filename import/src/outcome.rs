//! What became of each statement: no statement is lost in silence.
//!
//! The screen lists everything that is missing, different or not needed. The new file only has
//! comments about what is missing, and about values that need an explanation.

use crate::source::{Place, Statement};
use crate::table::{self, Fate, Row};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Comments for one part of the output. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct Notes(Rc<RefCell<Vec<Note>>>);

#[derive(Debug)]
struct Note {
    text: String,
    /// The statements that it is about, if any.
    statements: Vec<String>,
}

impl Notes {
    pub fn add(&self, text: impl Into<String>) {
        self.add_about(None, text.into());
    }

    pub fn extend(&self, texts: impl IntoIterator<Item = String>) {
        texts.into_iter().for_each(|text| self.add(text));
    }

    /// Statements with the same text share a comment.
    fn add_about(&self, statement: Option<String>, text: String) {
        let mut notes = self.0.borrow_mut();
        match notes.iter_mut().find(|note| note.text == text) {
            Some(note) => note.statements.extend(statement),
            None => notes.push(Note { text, statements: statement.into_iter().collect() }),
        }
    }

    pub fn list(&self) -> Vec<String> {
        let format = |Note { text, statements }: &Note| match &statements[..] {
            [] => text.clone(),
            [only] => format!("{only}: {text}"),
            [first, others @ ..] => format!("{first} (and {} more): {text}", others.len()),
        };
        self.0.borrow().iter().map(format).collect()
    }
}

impl PartialEq for Notes {
    /// Comments don't make two settings different.
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// What the user has to know: a line for each different text, with all its places.
#[derive(Debug, Default)]
pub struct Summary {
    pub to_fill_in: Vec<String>,
    /// Comments about the output, which have no place in the old files.
    pub corrections: Vec<String>,
    entries: Vec<SummaryEntry>,
    /// Positions in `entries` by their text.
    positions: BTreeMap<String, usize>,
}

#[derive(Debug)]
struct SummaryEntry {
    fate: Fate,
    /// The statement, and what became of it.
    text: String,
    places: Vec<Place>,
}

/// Returns what the table says about a statement that no reader has used.
fn usual_outcome(rows: &[Row], section: &str, statement: &Statement) -> (Fate, String) {
    let (fate, text) = match table::find(rows, section, &statement.words) {
        Some(Row { fate: Fate::Translated, .. }) => {
            (Fate::Impossible, "It has no effect here: nothing uses it.")
        }
        Some(row) => (row.fate, row.text),
        None => {
            (Fate::Impossible, "It is unknown here, and was left out. Check by hand what it did.")
        }
    };
    (fate, text.to_owned())
}

impl Summary {
    /// Adds the outcomes of the statements in a section (empty for the top level), and comments to
    /// their part of the output.
    pub fn collect(&mut self, block: &[Statement], section: &str, rows: &[Row], notes: &Notes) {
        for statement in block {
            let notes = statement.notes().unwrap_or(notes);
            let mut outcomes = statement.outcomes();
            if outcomes.is_empty() {
                outcomes.push(usual_outcome(rows, section, statement));
            }
            for (fate, text) in outcomes.into_iter().filter(|(fate, _)| *fate != Fate::Translated) {
                self.add(statement, fate, text, notes);
            }
            // The outcome of other blocks includes everything in them.
            if matches!(statement.fate(), Some(Fate::Translated | Fate::Changed)) {
                // Parameters of a line belong to the section of that line.
                let name = statement.name();
                let is_section = rows.iter().any(|row| row.section.split(' ').any(|s| s == name));
                let inner = if is_section { name } else { section };
                self.collect(&statement.block, inner, rows, notes);
            }
        }
    }

    fn add(&mut self, statement: &Statement, fate: Fate, what: String, notes: &Notes) {
        let text = format!("{}: {what}", statement.text);
        let place = &statement.place;
        let position = *self.positions.entry(text.clone()).or_insert(self.entries.len());
        if position == self.entries.len() {
            self.entries.push(SummaryEntry { fate, text, places: Vec::new() });
        }
        let places = &mut self.entries[position].places;
        // The files of other machines have the same lines.
        if places.iter().any(|other| other.file != place.file || other == place) {
            return;
        }
        places.push(place.clone());
        if fate == Fate::Impossible {
            notes.add_about(Some(statement.text.clone()), what);
        }
    }

    /// Writes the summary: the most important part first.
    pub fn to_text(&self) -> String {
        let format = |entry: &SummaryEntry| {
            let lines: Vec<_> = entry.places.iter().map(|place| place.line.to_string()).collect();
            format!("{}:{}: {}", entry.places[0].file, lines.join(","), entry.text)
        };
        let lines = |fate| -> Vec<_> {
            self.entries.iter().filter(|entry| entry.fate == fate).map(format).collect()
        };
        let parts = [
            ("Fill in, before you use the file:", self.to_fill_in.clone()),
            ("Not possible, or unknown:", lines(Fate::Impossible)),
            ("Different now:", [lines(Fate::Changed), self.corrections.clone()].concat()),
            ("Not needed any more:", lines(Fate::NotNeeded)),
        ];
        let parts = parts.iter().filter(|(_, lines)| !lines.is_empty());
        parts.map(|(title, lines)| format!("{title}\n  {}\n", lines.join("\n  "))).collect()
    }
}
