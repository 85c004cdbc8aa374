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
    println!("\nMedian of {} turns, and its ratio to HAProxy's:", speed::ROUNDS);
    print_header();

    for Row { title, samples } in rows {
        let baseline = percentile(&samples[&Program::HaProxy], 0.5);
        let digits = if baseline < 1.0 { 3 } else { 1 };
        print_row(title, |program| {
            let median = percentile(samples.get(&program)?, 0.5);
            if program == Program::HaProxy {
                return Some(format!("{median:.digits$}"));
            }
            Some(format!("{median:.digits$} ({:.2})", median / baseline))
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
            let pairs = samples.get(&program)?.iter().zip(baseline);
            let ratios: Vec<f64> = pairs.map(|(cost, baseline)| cost / baseline).collect();
            Some(summarize(&ratios, 2))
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

/// `part` is between 0 and 1.
fn percentile(values: &[f64], part: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);

    let last = (sorted.len() - 1) as f64;
    sorted[(part * last).round() as usize]
}
