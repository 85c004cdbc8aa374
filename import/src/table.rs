//! What becomes of each statement, as rows.

/// What becomes of a statement. The most serious comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    NotNeeded,
    /// A reader translates it. If it doesn't, the statement is reported.
    Translated,
    /// It works differently now.
    Changed,
    Impossible,
}

/// One kind of statement.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Names of the blocks that contain it, separated by spaces; empty for the top level, `*` for
    /// all blocks.
    pub section: &'static str,
    /// First word, or several: `option httpchk`. Statements with the same meaning are separated by
    /// `, `. A final `*` stands for any end of a word.
    pub statement: &'static str,
    /// Applies unless the reader decides otherwise.
    pub fate: Fate,
    /// What becomes of it, in one or two sentences. Empty if a reader translates it.
    pub text: &'static str,
}

pub const fn translated(section: &'static str, statement: &'static str) -> Row {
    Row { section, statement, fate: Fate::Translated, text: "" }
}

pub const fn changed(section: &'static str, statement: &'static str, text: &'static str) -> Row {
    Row { section, statement, fate: Fate::Changed, text }
}

pub const fn not_needed(section: &'static str, statement: &'static str, text: &'static str) -> Row {
    Row { section, statement, fate: Fate::NotNeeded, text }
}

pub const fn impossible(section: &'static str, statement: &'static str, text: &'static str) -> Row {
    Row { section, statement, fate: Fate::Impossible, text }
}

/// Returns the row for a statement: the one that names most of its words, and preferably its block.
pub fn find<'a>(rows: &'a [Row], section: &str, words: &[String]) -> Option<&'a Row> {
    let quality = |row: &Row| {
        let in_section = row.section.split(' ').any(|name| name == section);
        if !in_section && row.section != "*" {
            return None;
        }
        let lengths = row.statement.split(", ").filter_map(|pattern| match_words(pattern, words));
        Some((lengths.max()?, in_section))
    };
    rows.iter()
        .filter_map(|row| Some((quality(row)?, row)))
        .max_by_key(|(q, _)| *q)
        .map(|(_, row)| row)
}

/// Returns how much of the statement the pattern names, if it fits.
fn match_words(pattern: &str, words: &[String]) -> Option<usize> {
    let mut length = 0;
    for (n, part) in pattern.split(' ').enumerate() {
        let word = words.get(n)?;
        let fits = match part.strip_suffix('*') {
            Some(start) => word.starts_with(start),
            None => word == part,
        };
        length += if fits { part.len() } else { return None };
    }
    Some(length)
}
