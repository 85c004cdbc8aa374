//! Formats text for people.

use std::fmt::Display;

/// Makes a value from the file safe to print: at most 80 characters, on one line, with control
/// characters escaped.
pub fn printable_value(value: &str) -> String {
    const MAX_VALUE_CHARS: usize = 80;
    let cut: String = value.chars().take(MAX_VALUE_CHARS).collect();
    let dots = if cut.len() < value.len() { "…" } else { "" };
    let plain = !cut.is_empty()
        && cut.chars().all(|c| c.is_alphanumeric() || (c.is_ascii_graphic() && c != '"'));
    if plain { format!("{cut}{dots}") } else { format!("{cut:?}{dots}") }
}

/// Makes a text from another node safe to print: on one line, and not endless.
pub fn to_printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(2000).collect()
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

/// Breaks a line between words, so that its parts have at most `max_width` characters unless a word
/// is longer. The further parts begin with `indent` spaces.
pub fn wrap_line(line: &str, max_width: usize, indent: usize) -> String {
    let (mut wrapped, mut width) = (String::new(), 0);
    for (n, word) in line.split(' ').enumerate() {
        let word_width = word.chars().count();
        if n > 0 && width + 1 + word_width > max_width && width > indent {
            wrapped += &format!("\n{:indent$}", "");
            width = indent;
        } else if n > 0 {
            wrapped.push(' ');
            width += 1;
        }

        for character in word.chars() {
            if width == max_width {
                wrapped += &format!("\n{:indent$}", "");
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
    let fold = |s: &str| {
        s.chars()
            .filter(|c| !matches!(c, '-' | '_'))
            .flat_map(char::to_lowercase)
            .take(64)
            .collect::<String>()
    };
    let wanted = fold(word);
    // Swapping two neighbouring letters counts as one change.
    let distances = known.into_iter().map(|k| (strsim::osa_distance(&wanted, &fold(k)), k));
    let (distance, nearest) = distances.min_by_key(|(d, _)| *d)?;
    (distance <= 1 + wanted.len() / 4).then_some(nearest)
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
