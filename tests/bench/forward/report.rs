//! Prints the results as Markdown, for docs/benchmarks.md.

use crate::MEMORY_TRIALS;
use crate::proxy::Program;
use crate::speed::{self, Row};
use crate::work::Work;
use lab::sh;
use std::collections::BTreeMap;

/// For each program that took part, one value per round or trial.
pub type Samples = BTreeMap<Program, Vec<f64>>;

pub fn print_versions() {
    let commands = [
        r#""$KUBE_VIP_BIN" --version"#,
        "haproxy -v | head -n1 | cut -d' ' -f1,3",
        "nginx -v 2>&1 | sed 's|.*/|nginx |'",
        "uname -srm",
        "echo load average $(cut -d' ' -f1 /proc/loadavg)",
    ];
    println!("{}", commands.map(|command| sh(command).trim().to_owned()).join(", "));
}

pub fn print_speeds(rows: &[Row]) {
    println!("\nMedian of {} turns, through two proxies in a row.", speed::ROUNDS);
    println!("In brackets, the median ratio to HAProxy's in the same round, and its error:");
    print_header();

    for Row { title, samples } in rows {
        let baseline = &samples[&Program::HaProxy];
        let digits = if percentile(baseline, 0.5) < 1.0 { 3 } else { 1 };
        print_row(title, |program| {
            let values = samples.get(&program)?;
            let median = percentile(values, 0.5);
            if program == Program::HaProxy {
                return Some(format!("{median:.digits$}"));
            }

            let ratios = divide(values, baseline);
            let ratio = percentile(&ratios, 0.5);
            Some(format!("{median:.digits$} ({ratio:.2} ±{:.2})", error_of_median(&ratios)))
        });
    }
}

pub fn print_ratios(cpu: &[(Work, Samples)], rounds: usize) {
    println!(
        "\nCPU time divided by HAProxy's in the same round, or by nginx's for UDP. Lower is better."
    );
    println!("Median of {rounds} rounds, with the 10th to 90th percentile:");
    print_header();

    for (work, samples) in cpu {
        let baseline = &samples[&work.baseline()];
        print_row(&work.to_string(), |program| {
            if program == work.baseline() {
                return Some("1".to_owned());
            }
            Some(summarize(&divide(samples.get(&program)?, baseline), 2))
        });
    }
}

pub fn print_memory(memory: &Samples) {
    println!("\nMedian and range of {MEMORY_TRIALS} starts:");
    print_header();
    print_row("idle memory (PSS), MiB", |program| Some(summarize(memory.get(&program)?, 1)));
}

fn print_header() {
    println!("\n| | {} |", Program::ALL.map(Program::title).join(" | "));
    println!("|---|{}", "---|".repeat(Program::ALL.len()));
}

fn print_row(title: &str, cell: impl Fn(Program) -> Option<String>) {
    let cells = Program::ALL.map(|program| cell(program).unwrap_or_default());
    println!("| {title} | {} |", cells.join(" | "));
}

/// Formats the median, and the 10th to 90th percentile. For up to five values, that is their whole range.
fn summarize(values: &[f64], digits: usize) -> String {
    let [low, median, high] = [0.1, 0.5, 0.9].map(|part| percentile(values, part));
    format!("{median:.digits$} ({low:.digits$}–{high:.digits$})")
}

/// Divides each value by the baseline's in the same round.
fn divide(values: &[f64], baseline: &[f64]) -> Vec<f64> {
    values.iter().zip(baseline).map(|(value, baseline)| value / baseline).collect()
}

/// Returns half the width of the median's 95 % confidence interval. The number of values below the
/// true median is binomial, so this assumes nothing about their distribution.
fn error_of_median(values: &[f64]) -> f64 {
    let reach = (1.96 / 2.0 / (values.len() as f64).sqrt()).min(0.5);
    (percentile(values, 0.5 + reach) - percentile(values, 0.5 - reach)) / 2.0
}

/// `part` is between 0 and 1.
fn percentile(values: &[f64], part: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);

    let last = (sorted.len() - 1) as f64;
    sorted[(part * last).round() as usize]
}
