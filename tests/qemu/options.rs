//! The command line, as scripts/qemu-test uses it.

use super::machine::Machine;
use std::path::PathBuf;

/// What to run.
#[derive(Debug)]
pub struct Options {
    pub machine: Machine,
    /// Directory with kernel, initrd and disk.img.
    pub dir: PathBuf,
    /// The guests have nf_tables.
    pub fence: bool,
    /// MiB to send in each direction through the VIP after each move.
    pub mib: u64,
}

impl Options {
    /// Parses the arguments.
    pub fn parse(mut words: impl Iterator<Item = String>) -> Result<Options, String> {
        let (mut machine, mut dir, mut fence, mut mib) = (Machine::Virt, None, true, 8);
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match word.as_str() {
                "--machine" => machine = Machine::named(&value()?)?,
                "--dir" => dir = Some(PathBuf::from(value()?)),
                "--no-fence" => fence = false,
                "--mib" => mib = value()?.parse().map_err(|e| format!("--mib: {e}"))?,
                other => return Err(format!("unknown argument {other:?}")),
            }
        }
        let dir = dir.ok_or("no --dir: start this by scripts/qemu-test")?;
        Ok(Options { machine, dir, fence, mib })
    }
}
