//! Samples of all messages and files, which every later build has to understand. Only for tests.
//!
//! Each line of a file in `samples/` has what a build has written, a tab, and what that means. A
//! check fails if this build reads a line differently, or writes something that no line has.
//! `BLESS=1` appends the missing lines, and never changes one.

mod variants; // makes values with all variants of a type

pub use variants::variants;

use kube_vip_common::encoding;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Returns an array of these variants. Doesn't compile if the enum has more.
#[macro_export]
macro_rules! all {
    ($($variant:path),+) => {{
        let all = [$($variant),+];
        let ($($variant)|+) = all[0];
        all
    }};
}

/// Checks a type that has [the usual encoding](encoding), with all its [`variants()`].
pub fn check_type<T: Serialize + DeserializeOwned>(name: &str) {
    check_values(name, variants::<T>());
}

/// A sample as a later version might write it: with one variant that this version doesn't know.
pub struct Renamed<T> {
    /// The sample before the change.
    pub original: T,
    /// The variant's new name.
    pub name: String,
    /// 1 for a variant of `T` itself, and 1 more for each enum or struct around it.
    pub depth: usize,
    pub json: String,
}

/// Renames each variant in each sample of `T`, one at a time.
pub fn rename_each_variant<T: Clone + Serialize + DeserializeOwned>() -> Vec<Renamed<T>> {
    let mut all = Vec::new();
    for (original, names) in variants::variants_with_names::<T>() {
        let json = serde_json::to_string(&original).expect("it can be encoded");
        for old_name in names {
            for (start, quoted) in json.match_indices(&format!("\"{old_name}\"")) {
                let before = &json[..start];
                let after = &json[start + quoted.len()..];
                let has_content = after.starts_with(':');
                let is_field = has_content && !before.ends_with('{');
                if is_field {
                    continue;
                }

                let open_objects = before.matches('{').count() - before.matches('}').count();
                let name = format!("{old_name}New");
                all.push(Renamed {
                    original: original.clone(),
                    depth: open_objects + usize::from(!has_content),
                    json: format!("{before}\"{name}\"{after}"),
                    name,
                });
            }
        }
    }
    all
}

/// Checks these values of a type that has the usual encoding.
pub fn check_values<T: Serialize + DeserializeOwned>(
    name: &str,
    values: impl IntoIterator<Item = T>,
) {
    let json = |value: &T| serde_json::to_string(value).expect("it can be encoded");
    let samples = values.into_iter().map(|value| (json(&value), json(&value)));
    check(name, samples.collect(), &|text| Some(json(&encoding::decode(text.as_bytes()).ok()?)));
}

/// Checks values that have a binary format of their own.
pub fn check_bytes<T: Serialize>(
    name: &str,
    values: impl IntoIterator<Item = T>,
    write: impl Fn(&T) -> Vec<u8>,
    read: impl Fn(&[u8]) -> Option<T>,
) {
    let meaning = |value: &T| serde_json::to_string(value).expect("it can be shown as JSON");
    let samples = values.into_iter().map(|value| (to_hex(&write(&value)), meaning(&value)));
    check(name, samples.collect(), &|hex| Some(meaning(&read(&from_hex(hex)?)?)));
}

/// Checks values that are written as text.
pub fn check_text<T: Debug>(
    name: &str,
    values: impl IntoIterator<Item = T>,
    write: impl Fn(&T) -> String,
    read: impl Fn(&str) -> Option<T>,
) {
    let meaning = |value: &T| format!("{value:?}");
    let quote = |text: String| serde_json::Value::from(text).to_string();
    let samples = values.into_iter().map(|value| (quote(write(&value)), meaning(&value)));
    check(name, samples.collect(), &|quoted| {
        Some(meaning(&read(&serde_json::from_str::<String>(quoted).ok()?)?))
    });
}

/// Checks bytes that all builds have to compute in the same way, such as a signature.
pub fn check_constant(name: &str, bytes: &[u8]) {
    check_bytes(name, [()], |()| bytes.to_vec(), |frozen| (frozen == bytes).then_some(()));
}

/// Returns the file with the samples of this name.
pub fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("samples/{name}.txt"))
}

/// What this build writes, and what that means.
type Sample = (String, String);
/// Returns what this build takes a sample to mean.
type Read<'a> = &'a dyn Fn(&str) -> Option<String>;

fn check(name: &str, current: Vec<Sample>, read: Read) {
    let frozen = std::fs::read_to_string(path(name)).unwrap_or_default();
    let missing = find_missing(&frozen, current, read).unwrap_or_else(|Misread { line, found }| {
        panic!(
            "this build doesn't understand a sample of {name}. CONTRIBUTING.md says what may change\n\
             frozen: {line}\nread:   {found:?}"
        )
    });
    if missing.is_empty() {
        return;
    }
    assert!(
        std::env::var_os("BLESS").is_some(),
        "BLESS=1 adds these samples of {name}:\n{missing}"
    );
    let file = std::fs::File::options().append(true).create(true).open(path(name));
    file.and_then(|mut file| file.write_all(missing.as_bytes())).expect("samples can be added");
}

/// A line, and what this build makes of it.
#[derive(Debug, PartialEq)]
struct Misread {
    line: String,
    found: Option<String>,
}

/// Returns the lines that `frozen` lacks.
///
/// # Errors
/// One of its lines, or one of those, isn't read as it was meant.
fn find_missing(frozen: &str, current: Vec<Sample>, read: Read) -> Result<String, Misread> {
    let lines = current.iter().map(|(written, meaning)| format!("{written}\t{meaning}\n"));
    let missing: String =
        lines.filter(|line| !frozen.split_inclusive('\n').any(|old| old == line)).collect();
    for line in frozen.lines().chain(missing.lines()) {
        let (written, meaning) = line.split_once('\t').expect("each line has a tab");
        let found = read(written);
        if !found.as_ref().is_some_and(|found| has_only_grown(meaning, found)) {
            return Err(Misread { line: line.to_owned(), found });
        }
    }
    Ok(missing)
}

/// Returns true if two values are the same, apart from more fields at the end of `new`'s structs.
fn has_only_grown(old: &str, new: &str) -> bool {
    let mut new = new.chars().filter(|c| *c != ' ');
    let is_same = old.chars().filter(|c| *c != ' ').all(|expected| match new.next() {
        Some(',') if expected == '}' => {
            let mut depth = 1;
            new.any(|c| {
                depth += i32::from(c == '{') - i32::from(c == '}');
                depth == 0
            })
        }
        found => found == Some(expected),
    });
    is_same && new.next().is_none()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    (0..text.len()).step_by(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_appended_fields_are_no_difference() {
        let old = r#"{"a":{"b":1},"c":[2]}"#;
        for (new, is_accepted) in [
            (old, true),
            (r#"{"a":{"b":1,"x":{"y":0}},"c":[2],"z":null}"#, true),
            (r#"{"a":{"x":0,"b":1},"c":[2]}"#, false),
            (r#"{"a":{"b":12},"c":[2]}"#, false),
            (r#"{"a":{"b":1},"c":[2,3]}"#, false),
            (r#"{"a":{"b":1}}"#, false),
        ] {
            assert_eq!(has_only_grown(old, new), is_accepted, "{new}");
        }
    }

    #[test]
    fn a_new_sample_does_not_excuse_an_old_one() {
        let read = |written: &str| Some(written.to_uppercase());
        let current = || vec![("a".to_owned(), "A".to_owned()), ("b".to_owned(), "B".to_owned())];
        assert_eq!(find_missing("a\tA\nc\tC\n", current(), &read), Ok("b\tB\n".to_owned()));
        let misread = Misread { line: "c\tD".to_owned(), found: Some("C".to_owned()) };
        assert_eq!(find_missing("a\tA\nc\tD\n", current(), &read), Err(misread));
    }
}
