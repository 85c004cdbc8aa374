//! Converts configurations of keepalived, HAProxy and nginx to one of kube-vip.
//!
//! A reader for each program turns its statements into our configuration (`output::Config`). Each
//! statement gets a `table::Fate`, so that none is lost in silence. What becomes of which
//! statement is in a `table`.
//!
//! A message must be true for the file that is written. So each part is decided once, after the parts
//! that it depends on, and only then are its statements told what became of them.

mod foreign; // recognizes files, also those that can't be converted
mod haproxy;
mod keepalived;
mod nginx;
mod outcome;
mod output;
mod replaced; // programs that aren't needed any more
mod sockets; // addresses with ports, for HAProxy and nginx
mod source;
mod table;
#[cfg(test)]
mod tests;

use foreign::Kind;
use outcome::Summary;
use output::Config;
use source::SourceFile;

/// What a conversion prints.
pub struct Conversion {
    /// The new configuration.
    pub config: String,
    /// What the user has to know, for standard error.
    pub summary: String,
}

/// Converts the files with these names to one configuration.
///
/// # Errors
/// A file can't be read or converted. The text says why, and where to go next.
pub fn convert_files(names: &[String]) -> Result<Conversion, String> {
    let read =
        |name: &String| SourceFile::read(name).map_err(|e| format!("can't read {name}: {e}"));
    convert(&names.iter().map(read).collect::<Result<Vec<_>, _>>()?)
}

fn convert(files: &[SourceFile]) -> Result<Conversion, String> {
    let kinds = files.iter().map(foreign::recognize).collect::<Result<Vec<_>, _>>()?;
    let of_kind = |kind| -> Vec<_> {
        let files = files.iter().zip(&kinds).filter(|(_, found)| **found == kind);
        files.map(|(file, _)| file.clone()).collect()
    };
    let mut config = Config::default();
    let machines = keepalived::read_machines(&of_kind(Kind::Keepalived));
    let instances = keepalived::read(&machines, &mut config);
    let (sections, haproxy) = haproxy::read(&of_kind(Kind::Haproxy), &mut config);
    let (blocks, nginx) = nginx::read(&of_kind(Kind::Nginx), &mut config);
    config.finish_addresses();

    let old = [haproxy, nginx];
    let replaced: Vec<_> = old.iter().filter(|old| old.is_replaced(&config)).collect();
    keepalived::read_services(&instances, &replaced, &mut config);
    config.finish_services();
    old.iter().for_each(|old| old.explain(&config));

    let mut summary = Summary::default();
    summary.corrections = config.list_notes();
    for machine in &machines {
        summary.collect(&machine.statements, "", keepalived::ROWS, &config.notes);
    }
    summary.collect(&sections, "", haproxy::ROWS, &config.notes);
    summary.collect(&blocks, "", nginx::ROWS, &config.notes);
    let names: Vec<_> = files.iter().map(|file| &*file.name).collect();
    let page = config.to_yaml(&names.join(", "));
    summary.to_fill_in = page.to_fill_in;
    Ok(Conversion { config: page.text, summary: summary.to_text() })
}
