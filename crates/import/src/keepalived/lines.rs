//! The lines of keepalived.conf after includes, variables, conditions and lists are applied.
//!
//! The rules are those of keepalived's own parser (lib/parser.c and keepalived.conf(5)).

use super::statements::{make, refuse};
use crate::source::{Place, SourceFile, Statement, find_groups, find_included};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// How much text lists and variables may produce. keepalived.conf itself is rarely larger than 50 KB.
const MAX_TEXT: usize = 4 << 20;
const MAX_LINE: usize = 16 << 10;
/// Bytes that replacing a variable counts as.
const REPLACEMENT_COST: usize = 256;

/// `@name rest` for one machine, `@^name rest` for all others.
const CONDITION: &str = r"^@(\^?)([^ \t]*)\s*(.*)";
/// `$NAME=value`.
const DEFINITION: &str = r"^\$([[:alpha:]_]\w*)=\s*(.*)";
const INCLUDE: &str = r"^include[rmwba]?[ \t]\s*(\S.*)";

/// Applies everything that produces or removes lines.
#[derive(Default)]
pub struct LineReader<'a> {
    /// The name of the machine for which `@name` lines count.
    host: Option<&'a str>,
    /// Each is still one statement, whatever braces it has.
    pub lines: Vec<Statement>,
    /// All names in conditions.
    pub hosts: BTreeSet<String>,
    /// All files that were included.
    pub included: BTreeSet<PathBuf>,
    variables: BTreeMap<String, String>,
    /// A variable whose value continues on the next line.
    open_variable: Option<(String, String)>,
    open_files: Vec<PathBuf>,
    text_left: usize,
}

impl<'a> LineReader<'a> {
    /// Reads a file as the machine with the name `host` would.
    pub fn read(file: &SourceFile, host: Option<&'a str>) -> Self {
        let mut reader = Self { host, text_left: MAX_TEXT, ..Self::default() };
        reader.read_file(file);
        reader
    }

    fn read_file(&mut self, file: &SourceFile) {
        self.open_files.push(real_path(&file.name));
        for (n, line) in file.text.lines().enumerate() {
            let place = Place { file: file.name.clone(), line: n + 1 };
            let line = remove_comment(line.trim_start_matches('\u{feff}'));
            if line.is_empty() {
                self.variables.extend(self.open_variable.take());
            } else {
                self.read_line(&place, line);
            }
        }
        self.open_files.pop();
    }

    /// Applies variables and lists to a line until nothing is left to replace.
    fn read_line(&mut self, place: &Place, line: String) {
        // The last one is next.
        let mut waiting = vec![line];
        while let Some(mut line) = waiting.pop() {
            let Some(left) = self.text_left.checked_sub(line.len() + 1) else {
                if self.text_left > 0 {
                    self.text_left = 0;
                    let why = "Its lists and variables make the file too long. Everything after it is missing.";
                    self.lines.push(refuse(place, &line, why));
                }
                return;
            };
            self.text_left = left;
            if let Some((name, value)) = self.open_variable.take() {
                self.continue_variable(name, value, &line);
            } else if let Some([not, host, rest]) = find_groups(regex!(CONDITION), &line) {
                self.hosts.insert(host.to_owned());
                if (self.host == Some(host)) == not.is_empty() && !rest.is_empty() {
                    waiting.push(rest.to_owned());
                }
            } else if let Some([name, value]) = find_groups(regex!(DEFINITION), &line) {
                self.continue_variable(name.to_owned(), String::new(), value);
            } else if line.starts_with('~') {
                // Each line costs something, so that a long list of long lines can't fill the memory.
                let fits =
                    |lines: &Vec<_>| lines.iter().map(String::len).sum::<usize>() <= self.text_left;
                let why = "The list is too long, or can't be read. Write out what it stands for.";
                match expand_list(&line).filter(fits) {
                    Some(lines) => waiting.extend(lines.into_iter().rev()),
                    None => self.lines.push(refuse(place, &line, why)),
                }
            } else if let Some(rest) = self.replace_variables(&mut line) {
                // A variable can contain itself.
                self.text_left = self.text_left.saturating_sub(REPLACEMENT_COST);
                waiting.extend(rest.into_iter().rev());
                waiting.push(line);
            } else if let Some([pattern]) = find_groups(regex!(INCLUDE), &line) {
                self.include(place, &line, pattern);
            } else {
                self.lines.push(make(place, &line));
            }
        }
    }

    /// Adds a line to the value of a variable, and stores it after its last line.
    fn continue_variable(&mut self, name: String, mut value: String, line: &str) {
        let part = line.strip_suffix('\\').map(str::trim_end);
        if !value.is_empty() {
            value.push('\n');
        }
        value += part.unwrap_or(line);
        if part.is_some() {
            self.open_variable = Some((name, value));
        } else {
            self.variables.insert(name, value);
        }
    }

    /// Replaces the first variable in a line. If its value has several lines, returns the others.
    fn replace_variables(&mut self, line: &mut String) -> Option<Vec<String>> {
        // `${name}`, or `$name` before a separator.
        let variable = regex!(r"^\$(?:\{([^}]*)\}|(\w*)(?:$|[ \t,)]))");
        let (range, value) = line.match_indices('$').find_map(|(at, _)| {
            let [name] = find_groups(variable, &line[at..])?;
            let signs = if line[at..].starts_with("${") { "${}" } else { "$" };
            Some((at..at + signs.len() + name.len(), self.find_variable(name)?))
        })?;
        let mut lines = value.split('\n');
        let first = lines.next().filter(|first| line.len() + first.len() <= MAX_LINE)?;
        line.replace_range(range, first);
        Some(lines.map(str::to_owned).collect())
    }

    fn find_variable(&self, name: &str) -> Option<String> {
        if let Some(value) = self.variables.get(name) {
            return Some(value.clone());
        }
        match name.split([' ', '\t']).next()? {
            "_PWD" => Some(self.open_files.last()?.parent()?.display().to_string()),
            "_INSTANCE" => self.host.map(str::to_owned),
            "_HASH" => Some("#".to_owned()),
            "_BANG" => Some("!".to_owned()),
            _ => None,
        }
    }

    fn include(&mut self, place: &Place, line: &str, pattern: &str) {
        let pattern = pattern.trim_matches(['"', '\'']);
        let files = find_included(&place.file, pattern);
        if files.is_empty() {
            return self.lines.push(refuse(place, line, "No such file is here, so its content is missing. Run this on the machine that has it, or name that file, too."));
        }
        for file in files {
            match file {
                Ok(file) if self.open_files.contains(&real_path(&file.name)) => {
                    self.lines.push(refuse(place, line, "The file includes itself."));
                }
                Ok(file) => {
                    self.included.insert(real_path(&file.name));
                    self.read_file(&file);
                }
                Err(problem) => self.lines.push(refuse(place, line, &problem)),
            }
        }
    }
}

/// Returns the path of a file without links, to recognize it under another name.
pub fn real_path(name: &str) -> PathBuf {
    Path::new(name).canonicalize().unwrap_or_else(|_| name.into())
}

/// Removes a comment and the space around the line. Comments start with `#` or `!` outside of double
/// quotes, unless a backslash is before them.
fn remove_comment(line: &str) -> String {
    let quoted_escaped_or_comment = regex!(r#"("(?:\\.|[^"])*"?)|\\([#!])|(\\.)|[#!].*"#);
    quoted_escaped_or_comment.replace_all(line.trim(), "$1$2$3").trim_end().to_owned()
}

/// Expands `~SEQ(name, first, step, last) rest` and `~LST(name, value, value) rest`: definitions of the
/// variable, each followed by the rest of the line.
fn expand_list(text: &str) -> Option<Vec<String>> {
    let [kind, list, rest] =
        find_groups(regex!(r"^~\s*(SEQ[^(]*?|LST)\s*\(([^)]*)\)\s*(.*?)\s*$"), text)?;
    let mut lines = Vec::new();
    if let Some(format) = kind.strip_prefix("SEQ") {
        let (name, numbers) = list.split_once(',')?;
        let numbers: Vec<i64> = numbers.split(',').map(parse_number).collect::<Option<_>>()?;
        let (first, step, last) = match numbers[..] {
            [last] => (last.signum(), last.signum(), last),
            [first, last] => (first, if last < first { -1 } else { 1 }, last),
            [first, step, last] => (first, step, last),
            _ => return None,
        };
        let count = (last - first).checked_div(step).filter(|count| (0..10_000).contains(count))?;
        for value in (0..=count).map(|n| first + n * step) {
            let value = if format == "x" { format!("{value:x}") } else { value.to_string() };
            lines.extend([format!("${}={value}", name.trim()), rest.to_owned()]);
        }
    } else {
        // `{A, B}, {1, 2}, {3, 4}` sets several variables at once.
        let groups: Vec<_> = match list.trim().strip_prefix('{') {
            Some(groups) => groups.split('{').filter_map(|group| group.split('}').next()).collect(),
            None => list.split(',').collect(),
        };
        let (names, values) = groups.split_first()?;
        for values in values {
            let pairs = names.split(',').zip(values.split(','));
            lines.extend(pairs.map(|(name, value)| format!("${}={}", name.trim(), value.trim())));
            lines.push(rest.to_owned());
        }
    }
    Some(lines)
}

fn parse_number(text: &str) -> Option<i64> {
    let text = text.trim();
    let number =
        text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| i64::from_str_radix(hex, 16));
    number.ok().filter(|number| number.unsigned_abs() < 1 << 40)
}
