//! Runs plans, each in a process and namespaces of its own, and tells how to repeat a failure.

use crate::nemesis::judge::Finding;
use crate::nemesis::life::Life;
use crate::nemesis::plan::Plan;
use crate::nemesis::scenario::Scenario;
use crate::nemesis::world::EXCUSES;
use lab::namespaces::is_root_of_machine;
use lab::process::{find_program, this_program};
use lab::{LAB_DIR, Users, isolated_program, ms, sh};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Instant, SystemTime};

/// Set for the process that plays the plan in this directory.
const DIRECTORY: &str = "KUBE_VIP_NEMESIS_DIRECTORY";

const USAGE: &str = "\
usage: scripts/test nemesis [OPTION…]
  --seed N      the seed of the first plan. Default: a new one
  --life        play whole lives, from one node to five and back, instead of rounds
  --nodes N     2 to 9; two have a router that fails too. Default: 3 or 5, by the seed
  --rounds N    rounds of overlapping faults in each plan. Default: 3
  --hours H     go on with the next seeds for so long, or until a check fails
  --count N     play so many plans, even if some fail. Default: one for each job
  --jobs N      play so many plans side by side. Default: 1
  --lease MS    the lease of the nodes. Default: 3000, as in the configuration
  --plan FILE   play this plan instead of a random one
  --shrink      if a check fails, drop faults for as long as it still does
  --print       only print the plan
Plans only have `spread` if root plays them.";

#[derive(Default)]
struct Options {
    seed: u64,
    rounds: usize,
    hours: f64,
    lease: Option<u64>,
    count: Option<u64>,
    jobs: u64,
    plan: Option<Scenario>,
    life: bool,
    nodes: Option<usize>,
    shrink: bool,
    print: bool,
}

/// What a run has found. Its plan, timeline and logs are in a directory under `target/tmp`.
pub struct Outcome {
    /// The gravest comes first.
    pub findings: Vec<Finding>,
    directory: PathBuf,
}

impl Outcome {
    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.directory.join(file)).unwrap_or_default()
    }

    /// Returns false if a check has failed before the first fault.
    pub fn has_begun(&self) -> bool {
        self.read("timeline").contains("round 1")
    }

    /// Returns the line of the timeline that tells how much the checks have excused.
    fn excuses(&self) -> Option<String> {
        let timeline = self.read("timeline");
        timeline.lines().find(|line| line.starts_with(EXCUSES)).map(str::to_owned)
    }

    /// Returns all that is needed to understand and repeat the run.
    pub fn report(&self) -> String {
        let findings: String = self.findings.iter().map(|f| format!("FAILED {f}\n")).collect();
        let timeline = self.read("timeline");
        let plan = self.read("plan");
        let directory = self.directory.display();
        format!(
            "{timeline}\nThe plan:\n\n{plan}\n{findings}\nThe logs are in {directory}. \
             To repeat the run (add --shrink to make the plan shorter):\n\
             scripts/test nemesis --plan {directory}/plan\n"
        )
    }
}

/// Plays a plan.
pub fn run(name: &str, plan: &Scenario) -> Outcome {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("nemesis").join(name);
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).expect("target/tmp is writable");
    fs::write(directory.join("plan"), plan.to_string()).expect("target/tmp is writable");

    let timeline = File::create(directory.join("timeline")).expect("target/tmp is writable");
    let status = this_program()
        .arg("--nemesis")
        .env(DIRECTORY, &directory)
        .stderr(timeline.try_clone().expect("a file can be duplicated"))
        .stdout(timeline)
        .status()
        .expect("the test binary can be started");

    let mut outcome = Outcome { findings: Vec::new(), directory };
    let is_judged = status.success() && outcome.directory.join("findings").exists();
    assert!(is_judged, "the lab itself has failed ({status})\n{}", outcome.report());

    let parse = |line| Finding::parse(line).expect("a finding");
    outcome.findings = outcome.read("findings").lines().map(parse).collect();
    outcome.findings.sort_by_key(|finding| finding.check);
    outcome
}

fn play_in(directory: &Path) {
    let plan = read_plan(&directory.join("plan")).expect("`run` has written it");
    isolated_program(Users::of_machine_if_root(), plan.time_limit(), || {
        // A fault that panics must not leave the others waiting for it.
        std::panic::set_hook(Box::new(|panic| {
            eprintln!("{panic}");
            lab::process::print_logs();
            std::process::exit(101);
        }));
        let findings = plan.play(find_program("nft").expect("nft is installed"));
        sh(&format!("cp {LAB_DIR}/*.log '{}'", directory.display()));
        let lines: String = findings.iter().map(|finding| format!("{finding}\n")).collect();
        fs::write(directory.join("findings"), lines).expect("target/tmp is writable");
    });
}

pub fn read_plan(file: &Path) -> Result<Scenario, String> {
    let text = fs::read_to_string(file).map_err(|e| e.to_string());
    text.and_then(|text| text.parse()).map_err(|why| format!("{}: {why}", file.display()))
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Options, String> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut options = Options { seed: now.as_secs(), rounds: 3, jobs: 1, ..Options::default() };
        let mut words = arguments.iter().map(String::as_str);
        while let Some(word) = words.next() {
            match word {
                "--seed" => options.seed = value(word, words.next())?,
                "--rounds" => options.rounds = value(word, words.next())?,
                "--hours" => options.hours = value(word, words.next())?,
                "--lease" => options.lease = Some(value(word, words.next())?),
                "--plan" => options.plan = Some(read_plan(&value::<PathBuf>(word, words.next())?)?),
                "--nodes" => options.nodes = Some(value(word, words.next())?),
                "--count" => options.count = Some(value(word, words.next())?),
                "--jobs" => options.jobs = value(word, words.next())?,
                "--life" => options.life = true,
                "--shrink" => options.shrink = true,
                "--print" => options.print = true,
                _ => return Err(format!("there is no option {word}")),
            }
        }

        if options.nodes.is_some_and(|nodes| !(2..=9).contains(&nodes)) {
            return Err("--nodes must be from 2 to 9".to_owned());
        }
        if options.life && options.nodes.is_some() {
            return Err("a life has from one to five nodes: leave out --nodes".to_owned());
        }
        if options.jobs == 0 {
            return Err("--jobs must be at least 1".to_owned());
        }
        options.plan(options.seed).to_string().parse::<Scenario>()?; // checks the lease
        Ok(options)
    }

    fn plan(&self, seed: u64) -> Scenario {
        let mut plan = match (&self.plan, self.nodes) {
            (Some(plan), _) => plan.clone(),
            (None, Some(nodes)) => Scenario::Rounds(Plan::for_nodes(nodes, seed, self.rounds)),
            (None, None) if self.life => Scenario::Life(Life::from_seed(seed)),
            (None, None) => Scenario::Rounds(Plan::from_seed(seed, self.rounds)),
        };
        if let Some(lease) = self.lease {
            plan.set_lease(ms(lease));
        }
        if let Scenario::Rounds(plan) = &mut plan {
            plan.has_spread &= is_root_of_machine();
        }
        plan
    }

    /// Returns the name of a run, which is also that of its directory.
    fn name(&self, seed: u64) -> String {
        match self.plan {
            Some(_) => format!("replay-{seed}"),
            None if self.life => format!("life-{seed}"),
            None => format!("seed-{seed}"),
        }
    }
}

fn value<T: std::str::FromStr>(option: &str, word: Option<&str>) -> Result<T, String> {
    let word = word.ok_or(format!("{option} needs a value"))?;
    word.parse().map_err(|_| format!("{option} can't be `{word}`"))
}

/// Does what `scripts/test nemesis` was asked to, or what [`run`] has started this process for.
pub fn main(arguments: &[String]) -> ExitCode {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        play_in(Path::new(&directory));
        return ExitCode::SUCCESS;
    }
    if arguments.iter().any(|word| word == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }

    let options = match Options::parse(arguments) {
        Ok(options) => options,
        Err(why) => {
            eprintln!("{why}\n{USAGE}");
            return ExitCode::from(64);
        }
    };
    if options.print {
        print!("{}", options.plan(options.seed));
        return ExitCode::SUCCESS;
    }

    let series = Series {
        options,
        start: Instant::now(),
        begun: AtomicU64::new(0),
        failures: AtomicU64::new(0),
    };
    std::thread::scope(|scope| {
        for _ in 0..series.options.jobs {
            scope.spawn(|| series.play());
        }
    });

    let failures = series.failures.into_inner();
    if failures > 0 {
        println!("failed plans: {failures}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// The plans that one call of `scripts/test nemesis` plays, perhaps side by side.
struct Series {
    options: Options,
    start: Instant,
    begun: AtomicU64,
    failures: AtomicU64,
}

impl Series {
    /// Plays one plan after the other, until there are no more.
    fn play(&self) {
        while let Some(seed) = self.take_seed() {
            let plan = self.options.plan(seed);
            let name = self.options.name(seed);
            println!("{name}: {}", plan.describe_size());

            let outcome = run(&name, &plan);
            if let Some(excuses) = outcome.excuses() {
                println!("{name}: {excuses}");
            }

            let Some(gravest) = outcome.findings.first() else {
                println!("{name}: all checks passed; see {}/timeline", outcome.directory.display());
                continue;
            };

            self.failures.fetch_add(1, SeqCst);
            println!("{}\n{name}: FAILED {gravest}", outcome.report());
            if self.options.shrink {
                shrink(&name, plan, gravest);
            }
        }
    }

    fn take_seed(&self) -> Option<u64> {
        let Options { seed, count, jobs, hours, .. } = self.options;
        let number = self.begun.fetch_add(1, SeqCst);

        let has_time = self.start.elapsed().as_secs_f64() < hours * 3600.0;
        let goes_on = has_time && self.failures.load(SeqCst) == 0;
        (number < count.unwrap_or(jobs) || goes_on).then(|| seed.wrapping_add(number))
    }
}

/// A failure that depends on luck may need more steps than are left, or fewer.
fn shrink(name: &str, plan: Scenario, finding: &Finding) {
    let check = finding.check;
    let mut shortest = None;
    let mut attempts = 0;

    plan.shrink(|smaller| {
        attempts += 1;
        let outcome = run(&format!("{name}-shrunk-{attempts}"), &smaller);
        let fails = outcome.findings.iter().any(|finding| finding.check == check);
        let verb = if fails { "fails" } else { "passes" };
        println!("{name}: with {}, {check:?} {verb}", smaller.describe_size());
        if fails {
            shortest = Some(outcome);
        }
        fails
    });
    println!("{}", shortest.map_or("No shorter plan fails.".to_owned(), |run| run.report()));
}
