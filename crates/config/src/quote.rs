//! Writes a text as a YAML scalar, for all programs that write a configuration.

/// Without quotes, these are no texts, at least in YAML 1.1.
const KEYWORDS: [&str; 7] = ["null", "yes", "no", "on", "off", "y", "n"];

/// Formats `text` as a YAML scalar, with quotes if they might be necessary.
pub fn quote_yaml(text: &str) -> String {
    if is_plain(text) { text.to_owned() } else { double_quote_yaml(text) }
}

/// Formats `text` as a YAML scalar in double quotes.
pub fn double_quote_yaml(text: &str) -> String {
    let escaped: String = text.chars().map(escape).collect();
    format!("\"{escaped}\"")
}

/// Returns true for a simple word, path or option: `eth0`, `/bin/true` or `-c`.
fn is_plain(text: &str) -> bool {
    let word = text.strip_prefix('-').unwrap_or(text);
    let is_simple = word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && word.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '/'));
    let is_keyword = KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword));
    // The parser would round it. The name of a container can look like that: `1234567e8901`.
    let is_huge_number = word.parse().is_ok_and(|number: f64| number >= i64::MAX as f64);
    is_simple && !is_keyword && !is_huge_number
}

/// Writes a character for a YAML scalar in double quotes.
fn escape(character: char) -> String {
    match character {
        '"' | '\\' | '\n' | '\r' | '\t' => character.escape_default().to_string(),
        ' '..='~' => character.to_string(),
        _ if character.is_alphanumeric() => character.to_string(),
        _ => format!("\\U{:08X}", u32::from(character)),
    }
}
