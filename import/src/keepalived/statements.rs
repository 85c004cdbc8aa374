//! Makes a tree of statements from lines: blocks, and words with quotes.

use super::lines::Line;
use crate::source::{Place, Statement};

/// keepalived itself needs five levels.
const MAX_DEPTH: usize = 16;

/// A statement whose block isn't closed yet.
struct OpenBlock {
    place: Place,
    text: String,
    inner: Vec<Statement>,
}

/// Parses all lines. Brackets that don't fit are reported as statements that can't be used.
pub fn parse(lines: Vec<Line>) -> Vec<Statement> {
    let mut top = Vec::new();
    let mut heads: Vec<OpenBlock> = Vec::new();
    let mut too_deep = 0;
    for line in lines {
        if let Some(problem) = line.problem {
            let statement = make(line.place, &line.text, Vec::new());
            statement.impossible(problem);
            add(&mut heads, &mut top, statement);
            continue;
        }
        for part in split_at_braces(&line.text) {
            match part {
                "{" if heads.len() == MAX_DEPTH => too_deep += 1,
                "{" => {
                    // The brace can be on the line after its statement.
                    let list = heads.last_mut().map_or(&mut top, |head| &mut head.inner);
                    let last = list.pop_if(|last| last.block.is_empty() && last.fate().is_none());
                    let (place, text) = last.map_or((line.place.clone(), String::new()), |last| {
                        (last.place, last.text)
                    });
                    heads.push(OpenBlock { place, text, inner: Vec::new() });
                }
                "}" if too_deep > 0 => too_deep -= 1,
                "}" => {
                    match heads.pop() {
                        Some(head) => {
                            let statement = make(head.place, &head.text, head.inner);
                            add(&mut heads, &mut top, statement);
                        }
                        None => {
                            let statement = make(line.place.clone(), "}", Vec::new());
                            statement.impossible("It closes a block that isn't open. Check what belongs to which block.");
                            add(&mut heads, &mut top, statement);
                        }
                    }
                }
                text => add(&mut heads, &mut top, make(line.place.clone(), text, Vec::new())),
            }
        }
    }
    while let Some(head) = heads.pop() {
        let note = make(head.place.clone(), &head.text, Vec::new());
        note.impossible("Its block isn't closed: a } is missing. Check what belongs to it.");
        let statement = make(head.place, &head.text, head.inner);
        add(&mut heads, &mut top, statement);
        add(&mut heads, &mut top, note);
    }
    top
}

/// Adds a statement to the innermost open block.
fn add(heads: &mut [OpenBlock], top: &mut Vec<Statement>, statement: Statement) {
    heads.last_mut().map_or(top, |head| &mut head.inner).push(statement);
}

fn make(place: Place, text: &str, block: Vec<Statement>) -> Statement {
    let words = split_words(text, Quotes::Removed);
    let is_secret =
        matches!(words.first().map(String::as_str), Some("auth_pass" | "key" | "password"));
    let mut statement = Statement::new(place, words, block);
    text.clone_into(&mut statement.text);
    if is_secret {
        statement.text = format!("{} …", statement.name());
    }
    statement
}

/// Splits a line at braces that aren't in double quotes.
fn split_at_braces(line: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let (mut start, mut is_quoted, mut is_variable) = (0, false, false);
    for (at, c) in line.char_indices() {
        match c {
            '"' => is_quoted = !is_quoted,
            // The end of `${NAME}`, a variable without a value.
            '}' if is_variable => is_variable = false,
            '{' if line[..at].ends_with('$') && line[at..].contains('}') => is_variable = true,
            '{' | '}' if !is_quoted => {
                parts.extend([&line[start..at], &line[at..=at]]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&line[start..]);
    parts.into_iter().map(str::trim).filter(|part| !part.is_empty()).collect()
}

/// What becomes of quotes and backslashes in words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quotes {
    /// Quotes are removed. Backslashes stay, for the next pass.
    Removed,
    /// Backslashes are replaced, too.
    Unescaped,
}

/// Splits a text into words, like a shell. keepalived reads the line of a program twice: first it finds
/// the program, then the arguments in it.
pub fn split_words(text: &str, quotes: Quotes) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut open_quote = None;
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if chars.peek().is_some() => {
                let word = word.get_or_insert_default();
                if quotes == Quotes::Removed {
                    word.push(c);
                    word.extend(chars.next());
                } else {
                    word.push(unescape(&mut chars));
                }
            }
            '"' | '\'' if open_quote == Some(c) => open_quote = None,
            '"' | '\'' if open_quote.is_none() => {
                open_quote = Some(c);
                word.get_or_insert_default();
            }
            c if c.is_whitespace() && open_quote.is_none() => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

/// Reads what follows a backslash: `n`, `x41`, `101` …
fn unescape(chars: &mut std::iter::Peekable<std::str::Chars<'_>>) -> char {
    let c = chars.next().unwrap_or('\\');
    let mut digits = |radix: u32, most: usize, mut value: u32| {
        for _ in 0..most {
            let Some(digit) = chars.peek().and_then(|c| c.to_digit(radix)) else { break };
            value = value * radix + digit;
            chars.next();
        }
        char::from(u8::try_from(value & 0xff).unwrap_or_default())
    };
    match c {
        'a' => '\u{7}',
        'b' => '\u{8}',
        'E' => '\u{1b}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\u{b}',
        'x' => digits(16, 2, 0),
        c if c.is_digit(8) => digits(8, 2, c.to_digit(8).unwrap_or_default()),
        c => c,
    }
}
