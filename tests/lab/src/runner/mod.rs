//! Runs tests that need something from the machine, and ignores those whose needs it doesn't meet.
//!
//! Rust's own runner can only ignore a test at compile time. This one has the same command line and
//! output (libtest-mimic), so `cargo test` and `cargo nextest run` work as usual. A binary uses it so:
//!
//! ```text
//! #[macro_use]
//! extern crate lab_macros;            // replaces #[test]; Cargo.toml says `harness = false`
//!
//! fn main() -> ExitCode { lab::run_tests(&[]) }
//!
//! #[test]
//! #[needs(Namespaces, Program("dnsmasq"))]
//! fn an_address_follows_its_dns_server() { … }
//! ```
//!
//! Each test runs in a process of its own. If `$CI` is set, a missing need is a failure.

mod needs;
mod turns;

pub use inventory::submit as register;
pub use needs::Need;

use crate::process::{path_with_sbin, this_program};
use crate::{is_timed_run, namespaces, patient, process, secs};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use needs::{Lack, find_lack, lack_of_quiet, users_for};
use nix::sys::resource::{Resource, setrlimit};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use std::collections::BTreeMap;
use std::io::Read;
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::time::Duration;

/// Set for the process that runs the body of the test with this name.
const TEST_VARIABLE: &str = "KUBE_VIP_TEST";

/// A test that hangs fails after this time.
const TIME_LIMIT: Duration = secs(600);

/// The number of ignored tests for each reason.
static IGNORED: Mutex<BTreeMap<Lack, usize>> = Mutex::new(BTreeMap::new());

/// A function with `#[test]`.
pub struct Test {
    /// Its crate, modules and name.
    pub path: &'static str,
    pub needs: &'static [Need],
    pub body: fn(),
}

inventory::collect!(Test);

/// The `main` of a test binary. Tests begin in the order of `longest`, which has parts of the names of
/// those that take long. The others follow.
pub fn run_tests(longest: &[&str]) -> ExitCode {
    let mut tests: Vec<&Test> = inventory::iter::<Test>.into_iter().collect();
    if let Ok(name) = std::env::var(TEST_VARIABLE) {
        let test = tests.iter().find(|test| test.name() == name).expect("the parent has it too");
        test.run_body();
        return ExitCode::SUCCESS;
    }

    tests.sort_by_key(|test| {
        let place = longest.iter().position(|part| test.name().contains(part));
        (test.is_timed(), place.unwrap_or(longest.len()), test.name())
    });

    // libtest-mimic only takes one filter.
    let CommandLine { options, filters } = CommandLine::read();
    let mut arguments = Arguments::from_iter(options);
    let matches = |name: &str, filter: &str| {
        if arguments.exact { name == filter } else { name.contains(filter) }
    };
    if !filters.is_empty() {
        tests.retain(|test| filters.iter().any(|filter| matches(test.name(), filter)));
    }

    let threads_from_environment = std::env::var("RUST_TEST_THREADS").ok();
    arguments.test_threads = arguments
        .test_threads
        .or(threads_from_environment.and_then(|threads| threads.parse().ok()))
        .or(Some(turns::count_places()));

    let trials = tests.into_iter().map(|test| test.to_trial(&arguments)).collect();
    let conclusion = libtest_mimic::run(&arguments, trials);
    print_ignored();
    conclusion.exit_code()
}

struct CommandLine {
    /// With the name of the program, and the values of the options.
    options: Vec<String>,
    filters: Vec<String>,
}

impl CommandLine {
    const OPTIONS_WITH_VALUE: [&str; 6] =
        ["--color", "--format", "--logfile", "--skip", "--test-threads", "-Z"];

    fn read() -> CommandLine {
        let mut words = std::env::args();
        let mut options = Vec::from_iter(words.next());
        let mut filters = Vec::new();
        while let Some(word) = words.next() {
            if Self::OPTIONS_WITH_VALUE.contains(&word.as_str()) {
                options.push(word);
                options.extend(words.next());
            } else if word.starts_with('-') {
                options.push(word);
            } else {
                filters.push(word);
            }
        }
        CommandLine { options, filters }
    }
}

impl Test {
    /// Returns its modules and name.
    fn name(&self) -> &'static str {
        self.path.split_once("::").map_or(self.path, |(_crate, name)| name)
    }

    /// Returns true for a test about time, which needs a quiet machine.
    fn is_timed(&self) -> bool {
        self.path.contains("::timed_")
    }

    /// Returns what this machine lacks for it.
    fn find_lack(&self) -> Option<Lack> {
        let lack = find_lack(self.needs);
        if self.is_timed() { lack.or_else(lack_of_quiet) } else { lack }
    }

    fn to_trial(&'static self, arguments: &Arguments) -> Trial {
        let is_demanded = arguments.ignored || arguments.include_ignored;
        let is_captured = !arguments.nocapture;
        let turn = turns::Turn::new(self);
        let trial = Trial::ignorable_test(self.name(), move || match self.find_lack() {
            None => turn.run(|| self.run_process(is_captured)),
            Some(lack) if is_demanded || !may_ignore(&lack) => {
                Err(format!("this test needs {}: {}", lack.what, lack.remedy).into())
            }
            Some(lack) => Ok(ignore(lack)),
        });

        // nextest takes the ignored tests from the list. A run shows no reason for a test with this flag.
        let needs_flag = arguments.list || arguments.ignored;
        let is_ignored = needs_flag && self.find_lack().is_some_and(|lack| may_ignore(&lack));
        trial.with_ignored_flag(is_ignored)
    }

    /// Starts this binary again, to call [`Self::run_body`].
    fn run_process(&self, is_captured: bool) -> Result<Completion, Failed> {
        let mut command = if self.needs.contains(&Need::Namespaces) {
            namespaces::this_program_inside(users_for(self.needs))
        } else {
            this_program()
        };
        command.env(TEST_VARIABLE, self.name()).env("PATH", path_with_sbin());
        // Cargo's directories have no library that a test needs. Searching them makes each of the many
        // calls of ip(8) and sh(1) slower.
        command.env_remove("LD_LIBRARY_PATH");

        if is_captured {
            run_captured(command)?;
        } else {
            let status = command.status()?;
            if !status.success() {
                return Err(status.into());
            }
        }
        Ok(Completion::Completed)
    }

    fn run_body(&self) {
        if self.needs.contains(&Need::Namespaces) {
            if !is_timed_run() {
                forbid_real_time_priority();
            }
            return namespaces::run_inside(TIME_LIMIT, self.body);
        }

        process::exit_after(patient(TIME_LIMIT));
        (self.body)();
    }
}

/// Debug nodes need much processor time. With real-time priority, those of a few tests would take all of it
/// from the other tests, for seconds.
fn forbid_real_time_priority() {
    remove_capability_from_bounding_set(CapabilitySet::SYS_NICE).expect("root may do that");
    setrlimit(Resource::RLIMIT_RTPRIO, 0, 0).expect("anybody may lower it");
}

/// Runs a command. If it fails, the error has all that it has printed.
fn run_captured(mut command: Command) -> Result<(), Failed> {
    let (mut reader, writer) = std::io::pipe()?;
    let mut child = command.stdout(writer.try_clone()?).stderr(writer).spawn()?;
    drop(command); // it has our ends of the pipe

    let mut output = Vec::new();
    reader.read_to_end(&mut output)?;
    let status = child.wait()?;
    if !status.success() {
        return Err(format!("{}\n{status}", String::from_utf8_lossy(&output)).into());
    }
    Ok(())
}

fn may_ignore(lack: &Lack) -> bool {
    let is_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    !is_ci || lack.is_due_to_emulator
}

fn ignore(lack: Lack) -> Completion {
    let reason = format!("needs {}", lack.what);
    *IGNORED.lock().expect("counting doesn't panic").entry(lack).or_default() += 1;
    Completion::ignored_with(reason)
}

fn print_ignored() {
    let ignored = IGNORED.lock().expect("counting doesn't panic");
    if ignored.is_empty() {
        return;
    }

    println!("Tests that didn't run on this machine: {}", ignored.values().sum::<usize>());
    for (lack, count) in ignored.iter() {
        println!("{count:>5} for lack of {}: {}", lack.what, lack.remedy);
    }
    println!();
}
