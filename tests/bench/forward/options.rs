//! The command line of the forwarding benchmark.

use super::figures::{Job, Program};

/// What to measure.
#[derive(Debug)]
pub struct Options {
    pub rounds: usize,
    pub who: Vec<Program>,
    pub jobs: Vec<Job>,
    /// Only do a tenth of the work, to try out the benchmark itself.
    pub quick: bool,
}

impl Options {
    /// Parses the arguments. Fails if they contain an unknown name.
    pub fn parse(mut words: impl Iterator<Item = String>) -> Result<Options, String> {
        let (mut rounds, mut only, mut quick) = (5, Vec::new(), false);
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
            match word.as_str() {
                "--rounds" => rounds = number(&value()?)?,
                "--only" => only.extend(value()?.split(',').map(str::to_owned)),
                "--quick" => quick = true,
                other => return Err(format!("unknown argument {other:?}")),
            }
        }
        let (who_names, job_names) =
            (Program::ALL.map(|w| w.name().to_owned()), Job::ALL.map(Job::name));
        let all = [&who_names[..], &job_names[..]].concat();
        if let Some(stray) = only.iter().find(|part| !all.iter().any(|name| name.contains(*part))) {
            return Err(format!("nothing is named like {stray:?}; there are: {}", all.join(" ")));
        }
        let who =
            Program::ALL.into_iter().filter(|who| chosen(&only, &who_names, who.name())).collect();
        let jobs =
            Job::ALL.into_iter().filter(|job| chosen(&only, &job_names, &job.name())).collect();
        Ok(Options { rounds, who, jobs, quick })
    }
}

/// Returns true if `name` was selected: by a part of it, or because nothing of its kind was.
fn chosen(only: &[String], kind: &[String], name: &str) -> bool {
    let mut parts =
        only.iter().filter(|part| kind.iter().any(|name| name.contains(*part))).peekable();
    parts.peek().is_none() || parts.any(|part| name.contains(part))
}

fn number(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|n| *n > 0)
        .ok_or_else(|| format!("{text:?} is not a number of rounds"))
}
