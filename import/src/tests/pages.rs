//! Makes the tables of the pages in `docs` from the rows.

use crate::table::{Fate, Row};

/// Writes the rows as a table in Markdown for each section. `sections` are their titles, in order.
fn to_markdown(rows: &[Row], sections: &[(&str, &str)]) -> String {
    let mut page = String::new();
    for (section, title) in sections {
        page += &format!("\n## {title}\n\n| statement | what becomes of it |\n|---|---|\n");
        let first = |row: &&Row| {
            row.section
                .split(' ')
                .next()
                .is_some_and(|name| section.split(' ').any(|one| one == name))
        };
        for row in rows.iter().filter(first) {
            let names = row.statement.replace(", ", "`, `").replace('|', "\\|");
            let fate = match row.fate {
                Fate::Translated | Fate::Changed => "",
                Fate::NotNeeded => "not needed: ",
                Fate::Impossible => "**not possible**: ",
            };
            page += &format!("| `{names}` | {fate}{} |\n", row.text.replace('|', "\\|"));
        }
    }
    page
}

/// Rows, and the titles of their sections in the order of the page.
type Tables<'a> = (&'a [Row], &'a [(&'a str, &'a str)]);

/// Compares the tables of a page in `docs` with the rows, or writes them if `BLESS` is set. What is
/// before the first table is written by hand.
pub fn check_page(name: &str, tables: &[Tables<'_>]) {
    const MARK: &str = "<!-- The tables are made from import/src by `BLESS=1 cargo test -p kube-vip-import`. -->\n";
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
    let page = std::fs::read_to_string(&path).expect("the page exists");
    let head = page.split(MARK).next().unwrap_or_default();
    let written: String = tables.iter().map(|(rows, titles)| to_markdown(rows, titles)).collect();
    let wanted = format!("{head}{MARK}{written}");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&path, wanted).expect("the page is writable");
    } else {
        assert!(
            page == wanted,
            "docs/{name} is out of date: BLESS=1 cargo test -p kube-vip-import"
        );
    }
    for (rows, titles) in tables {
        for row in *rows {
            let first = row.section.split(' ').next().unwrap_or_default();
            let is_listed =
                titles.iter().any(|(section, _)| section.split(' ').any(|one| one == first));
            assert!(is_listed, "{row:?} is on no page");
        }
    }
}
