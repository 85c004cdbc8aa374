//! Splits a command that is written as one text, and refuses one that only a shell would understand.

use super::validators::CURLY_QUOTES;
use crate::diagnostics::Diagnostics;
use crate::quote_yaml;

const QUOTES: [char; 2] = ['"', '\''];
const SHELLS: [&str; 4] = ["sh", "ash", "bash", "dash"];

/// Returns the program and its arguments. Reports it if `text` expects a shell.
pub(super) fn split(text: &str, path: &str, diagnostics: &mut Diagnostics) -> Vec<String> {
    // A backslash continues a line.
    let text = text.replace("\\\n", "");
    let text = text.trim();

    if let Some(problem) = explain_need_for_shell(text) {
        diagnostics.add_problem(path, problem);
    } else if let Some(sign) = text.chars().find(is_sign_for_shell) {
        let warning = format!(
            "no shell runs this command: it is split at spaces, and {sign} is passed on like a letter. Write a list, e.g. [logger, \"two words\"] or [sh, -c, \"a || b\"]"
        );
        diagnostics.add_warning(path, warning);
    }

    // With `>`, YAML has joined the lines already, and left their backslashes.
    text.split_whitespace().filter(|word| *word != "\\").map(str::to_owned).collect()
}

fn is_sign_for_shell(sign: &char) -> bool {
    "\"'`|&;<>$".contains(*sign) || CURLY_QUOTES.contains(sign)
}

/// Says why the command can't do what it seems to, and how to write it.
fn explain_need_for_shell(text: &str) -> Option<String> {
    let (why, flags) = if has_second_command(text) {
        // With -e, each line must succeed.
        ("its further lines would be arguments of the first program".to_owned(), "-ec")
    } else if let Some(operator) = find_operator(text) {
        (format!("{operator} would be an argument of the first program"), "-c")
    } else if has_torn_script(text) {
        ("the text in quotes would be split at its spaces".to_owned(), "-c")
    } else {
        return None;
    };

    let script = quote_yaml(text);
    Some(format!(
        "no shell runs this command, so {why}. If that is meant, list its words: [program, \"a word\"]. Otherwise write: [sh, {flags}, {script}]"
    ))
}

/// Returns true if a line doesn't just continue the one before it, as an indented one or an option does.
fn has_second_command(text: &str) -> bool {
    let mut further_lines = text.lines().skip(1).filter(|line| !line.trim().is_empty());
    further_lines.any(|line| !line.starts_with(|c: char| c.is_whitespace() || c == '-'))
}

/// Returns the first word outside quotes that joins two commands, or redirects one.
fn find_operator(text: &str) -> Option<String> {
    // Nothing is lost after a last semicolon, and `find -exec` needs one.
    let unquoted = mask_quoted(text.trim_end_matches(';'));
    let mut words = unquoted.split_whitespace().peekable();

    while let Some(word) = words.next() {
        // No command begins with an option, so the sign in `cut -d; -f1` is an argument.
        let is_before_option = words.peek().is_some_and(|next| next.starts_with('-'));
        let is_last = words.peek().is_none();
        let separates = word.ends_with([';', '|']) && !is_before_option && !is_last;
        if separates || is_operator(word) {
            return Some(word.to_owned());
        }
    }
    None
}

fn is_operator(word: &str) -> bool {
    let joins = word.contains("&&") || word.contains("||");
    let begins_pipe = word.strip_prefix('|').is_some_and(|program| !program.is_empty());
    let target = word.trim_start_matches(['1', '2', '&']).strip_prefix('>');
    let redirects =
        target.is_some_and(|target| target.is_empty() || target.starts_with(['/', '>', '&']));

    joins || begins_pipe || redirects || ["&", "<", "<<", "<<<"].contains(&word)
}

/// Replaces each part in quotes by an ellipsis. A quote that isn't closed is an apostrophe.
fn mask_quoted(text: &str) -> String {
    let mut masked = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(QUOTES) {
        let (quote, after) = rest[start..].split_at(1);
        masked += &rest[..start];
        masked.push('…');
        rest = after.split_once(quote).map_or(after, |(_quoted, after)| after);
    }
    masked + rest
}

/// Returns true for `sh -c 'a b'`, whose shell would only get `'a`.
fn has_torn_script(text: &str) -> bool {
    let is_shell = |word: &str| word.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name));
    let from_shell: Vec<&str> =
        text.split_whitespace().skip_while(|word| !is_shell(word)).collect();

    from_shell.array_windows().any(|[option, script]| {
        let takes_script = option.starts_with('-') && option.ends_with('c');
        let is_torn = script.starts_with(QUOTES) && !script[1..].contains(&script[..1]);
        takes_script && is_torn
    })
}
