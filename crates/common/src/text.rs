//! Formats text for people.

use std::fmt::Display;

/// Makes a value from the file safe to print: at most 80 characters, on one line, with control
/// characters escaped.
pub fn printable_value(value: &str) -> String {
    const MAX_VALUE_CHARS: usize = 80;
    let cut: String = value.chars().take(MAX_VALUE_CHARS).collect();
    let dots = if cut.len() < value.len() { "…" } else { "" };

    let is_plain = !cut.is_empty() && cut.chars().all(needs_no_quotes);
    if is_plain { format!("{cut}{dots}") } else { format!("{cut:?}{dots}") }
}

fn needs_no_quotes(character: char) -> bool {
    character.is_alphanumeric() || (character.is_ascii_graphic() && character != '"')
}

/// Makes a text from another node safe to print: on one line, and not endless.
pub fn to_printable(text: &str) -> String {
    const MAX_TEXT_CHARS: usize = 2000;
    text.chars().filter(|character| !character.is_control()).take(MAX_TEXT_CHARS).collect()
}

/// Joins all items with commas.
pub fn join_all(items: impl IntoIterator<Item: Display>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Joins the first 20 items, so that the line doesn't become endless, and counts the others.
pub fn join_first<T: Display>(items: &[T], separator: &str) -> String {
    const MAX_JOINED: usize = 20;
    let mut shown: Vec<String> = items.iter().take(MAX_JOINED).map(ToString::to_string).collect();
    if items.len() > MAX_JOINED {
        shown.push(format!("and {} more", items.len() - MAX_JOINED));
    }
    if shown.is_empty() { "none".to_owned() } else { shown.join(separator) }
}

/// Joins names for a sentence: `a, b and c`, if `word` is `and`.
pub fn join_with<T: AsRef<str>>(names: impl IntoIterator<Item = T>, word: &str) -> String {
    let mut names: Vec<T> = names.into_iter().collect();
    let Some(last) = names.pop() else { return String::new() };
    let first: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    if first.is_empty() {
        last.as_ref().to_owned()
    } else {
        format!("{} {word} {}", first.join(", "), last.as_ref())
    }
}

/// Breaks a line into parts of at most `max_width` characters, between words if possible. The
/// further parts begin with `indent` spaces.
pub fn wrap_line(line: &str, max_width: usize, indent: usize) -> String {
    let line_break = format!("\n{:indent$}", "");
    let mut wrapped = String::new();
    let mut width = 0; // of the last part of `wrapped`

    for (index, word) in line.split(' ').enumerate() {
        if index > 0 {
            let is_too_long = width + 1 + word.chars().count() > max_width;
            let break_gains_room = width > indent;
            if is_too_long && break_gains_room {
                wrapped += &line_break;
                width = indent;
            } else {
                wrapped.push(' ');
                width += 1;
            }
        }

        // A word that still doesn't fit is split.
        for character in word.chars() {
            if width == max_width {
                wrapped += &line_break;
                width = indent;
            }
            wrapped.push(character);
            width += 1;
        }
    }
    wrapped
}

/// Returns the word of `known` that `word` is probably a misspelling of.
pub fn find_nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let wanted = normalize(word);
    // Allow one change, and one more for every four letters.
    let max_distance = 1 + wanted.len() / 4;

    // In this distance, swapping two neighbouring letters counts as one change.
    let (distance, nearest) = known
        .into_iter()
        .map(|candidate| (strsim::osa_distance(&wanted, &normalize(candidate)), candidate))
        .min_by_key(|(distance, _)| *distance)?;
    (distance <= max_distance).then_some(nearest)
}

/// Makes `remote_peers`, `remote-peers` and `remotePeers` equal.
fn normalize(word: &str) -> String {
    const MAX_COMPARED_CHARS: usize = 64;
    word.chars()
        .filter(|character| !matches!(character, '-' | '_'))
        .flat_map(char::to_lowercase)
        .take(MAX_COMPARED_CHARS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_typos_but_no_unrelated_words() {
        let known = ["localPeer", "remotePeers", "vip", "interface", "gratuitousARP"];
        for (typo, want) in [
            ("localpeer", Some("localPeer")),
            ("remote_peers", Some("remotePeers")),
            ("vpi", Some("vip")),
            ("inteface", Some("interface")),
            ("gratuitousArp", Some("gratuitousARP")),
            ("colour", None),
            ("", None),
        ] {
            assert_eq!(find_nearest(typo, known), want, "{typo}");
        }
    }

    #[test]
    fn printed_values_stay_on_one_line() {
        assert_eq!(printable_value("eth0"), "eth0");
        assert_eq!(printable_value("a\nb\u{1b}[2J"), r#""a\nb\u{1b}[2J""#);
        assert_eq!(printable_value(""), r#""""#);
        assert!(printable_value(&"x".repeat(5000)).chars().count() < 90);
    }

    #[test]
    fn long_lists_are_shortened() {
        let list: Vec<usize> = (0..100).collect();
        assert!(
            join_first(&list, "; ").ends_with("; 19; and 80 more")
                && join_first(&list[..20], ", ").ends_with(", 19")
        );
        assert_eq!(join_first::<usize>(&[], ", "), "none");
    }
}
