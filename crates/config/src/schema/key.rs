//! A key of the configuration file, and the types of values that it can have.

use super::limits::Limits;
use super::section::{Keys, Section};
use super::validators::parse_switch;
use crate::diagnostics::{Diagnostics, InvalidValue};
use crate::tree::{Entry, Value};
use kube_vip_common::text::{find_nearest, join_all};
use std::time::Duration;

/// Maximum length of a list. Some checks compare each entry with all others.
const MAX_LIST_ITEMS: usize = 1000;

/// Stores a value and returns true, or reports why it is invalid.
type Reader<'a> = dyn FnMut(&Entry, &mut Diagnostics) -> bool + 'a;
type TextReader<'a> = dyn FnMut(&str) -> Result<(), InvalidValue> + 'a;
/// The error continues a sentence that starts with the text.
type Parser<T> = fn(&str) -> Result<T, InvalidValue>;

pub(crate) struct Key<'a> {
    pub(crate) name: &'static str,
    pub(crate) field: Field<'a>,
    pub(crate) meaning: &'static str,
}

pub(crate) fn key<'a>(name: &'static str, field: Field<'a>, meaning: &'static str) -> Key<'a> {
    Key { name, field, meaning }
}

/// Where the value of a key is stored. What is there at first is the default.
pub(crate) struct Field<'a> {
    pub(crate) read: Box<Reader<'a>>,
    pub(crate) shape: Shape,
    /// For people, like `allowed`. Empty if there is none.
    pub(crate) default: String,
    pub(crate) allowed: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Single,
    /// True or false. Its flag needs no value.
    Switch,
    List,
}

impl<'a> Field<'a> {
    fn new(read: Box<Reader<'a>>) -> Self {
        Self { read, shape: Shape::Single, default: String::new(), allowed: String::new() }
    }

    pub(crate) fn with_default(self, default: Option<String>) -> Self {
        Self { default: default.unwrap_or_default(), ..self }
    }

    /// Reads each item with this field. The list is valid if it is empty, or if one item is.
    fn repeated(mut self) -> Self {
        let read = move |entry: &Entry, diagnostics: &mut Diagnostics| {
            let items = entry.items();
            if items.len() > MAX_LIST_ITEMS {
                let text = format!("has {} entries; the maximum is {MAX_LIST_ITEMS}", items.len());
                diagnostics.add_problem_at(&entry.place, text);
                return false;
            }
            items.iter().fold(items.is_empty(), |any, item| (self.read)(item, diagnostics) | any)
        };
        Self { shape: Shape::List, ..Self::new(Box::new(read)) }
    }
}

/// A single value, which `store` parses.
fn single<'a>(mut store: Box<TextReader<'a>>) -> Field<'a> {
    Field::new(Box::new(move |entry, diagnostics| entry.parse(diagnostics, &mut store).is_some()))
}

pub(crate) fn parsed<'a, T, F: From<T>>(
    field: &'a mut F,
    parse: impl Fn(&str) -> Result<T, InvalidValue> + 'a,
) -> Field<'a> {
    single(Box::new(move |text| parse(text).map(|value| *field = value.into())))
}

/// A text that passes `check`.
pub(crate) fn text<F: From<String>>(field: &mut F, check: Parser<()>) -> Field<'_> {
    parsed(field, move |text| check(text).map(|()| text.to_owned()))
}

pub(crate) fn any_text<F: From<String>>(field: &mut F) -> Field<'_> {
    text(field, |_| Ok(()))
}

pub(crate) fn switch(field: &mut bool) -> Field<'_> {
    let default = field.to_string();
    Field { shape: Shape::Switch, default, ..parsed(field, parse_switch) }
}

/// `F` is the type of the limits, or an `Option` of it if there is no default. So in [`duration`].
pub(crate) fn number<'a, T, F>(field: &'a mut F, limits: &'static Limits<T>) -> Field<'a>
where
    T: Copy + Into<i64> + TryFrom<i64>,
    F: Copy + From<T> + Into<Option<T>>,
{
    let default = (*field).into().map(|number: T| number.into().to_string());
    let field = parsed(field, |text| limits.parse_number(text));
    Field { allowed: limits.describe_numbers(), ..field.with_default(default) }
}

pub(crate) fn duration<'a, F>(field: &'a mut F, limits: &'static Limits<Duration>) -> Field<'a>
where
    F: Copy + From<Duration> + Into<Option<Duration>>,
{
    let default = (*field).into().map(super::limits::format_duration);
    let field = parsed(field, |text| limits.parse_duration(text));
    Field { allowed: limits.describe_durations(), ..field.with_default(default) }
}

/// One of several values that have names.
pub(crate) fn choice<'a, T: Copy + PartialEq>(
    field: &'a mut T,
    choices: &'static [(&'static str, T)],
) -> Field<'a> {
    let default = choices.iter().find(|(_, value)| value == field);
    let default = default.map(|(name, _)| (*name).to_owned());
    parsed(field, |text| parse_choice(text, choices)).with_default(default)
}

pub(crate) fn parse_choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, InvalidValue> {
    let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
    Ok(choices[find_name(text, &names)?].1)
}

fn find_name(text: &str, names: &[&str]) -> Result<usize, InvalidValue> {
    names.iter().position(|name| name.eq_ignore_ascii_case(text)).ok_or_else(|| {
        let nearest = find_nearest(text, names.iter().copied()).filter(|name| name.len() > 2);
        let guess = nearest.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
        format!("is not one of {}{guess}", join_all(names)).into()
    })
}

/// A list, or values separated by commas. Leaves out those that are repeated.
pub(crate) fn list<T: PartialEq>(field: &mut Vec<T>, parse: Parser<T>) -> Field<'_> {
    let store = move |text: &str| {
        let value = parse(text)?;
        if !field.contains(&value) {
            field.push(value);
        }
        Ok(())
    };
    single(Box::new(store)).repeated()
}

/// A list of texts, or one text that may contain commas.
pub(crate) fn texts(field: &mut Vec<String>, check: Parser<()>) -> Field<'_> {
    let mut item = single(Box::new(move |text| check(text).map(|()| field.push(text.to_owned()))));
    Field::new(Box::new(move |entry, diagnostics| match &entry.value {
        Value::List(items) => items.iter().fold(true, |all, it| (item.read)(it, diagnostics) & all),
        _ => (item.read)(entry, diagnostics),
    }))
}

/// A program and its arguments: a list, or one line that is split at spaces.
pub(crate) fn command(field: &mut Vec<String>) -> Field<'_> {
    Field::new(Box::new(move |entry, diagnostics| {
        let Some(line) = entry.text() else {
            return (texts(field, |_| Ok(())).read)(entry, diagnostics);
        };
        if let Some(sign) = line.chars().find(|c| "\"'`|&;<>$".contains(*c)) {
            let text = format!(
                "no shell runs this command: it is split at spaces, and {sign} is passed on like a letter. Write a list, e.g. [logger, \"two words\"] or [sh, -c, \"a || b\"]"
            );
            diagnostics.add_warning_at(&entry.place, text);
        }
        field.extend(line.split_whitespace().map(str::to_owned));
        true
    }))
}

pub(crate) fn section<T: Keys>(field: &mut Option<Section<T>>) -> Field<'_> {
    Field::new(Box::new(move |entry, diagnostics| {
        *field = Section::read(entry, diagnostics);
        field.is_some()
    }))
}

pub(crate) fn sections<T: Keys>(field: &mut Vec<Section<T>>) -> Field<'_> {
    let read = move |entry: &Entry, diagnostics: &mut Diagnostics| {
        Section::read(entry, diagnostics).map(|section| field.push(section)).is_some()
    };
    Field::new(Box::new(read)).repeated()
}
