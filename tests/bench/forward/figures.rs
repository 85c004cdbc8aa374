//! What is measured, and how the samples are evaluated.

use std::collections::BTreeMap;

/// The programs in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    Ours,
    /// HAProxy, copying data.
    Copy,
    /// HAProxy with splice-request and splice-response, and default pipes.
    Splice,
    /// The same with pipes of 1 MiB.
    BigPipes,
    Nginx,
    /// The kernel's own forwarding, the lower limit for any process.
    Dnat,
}

impl Program {
    /// All programs.
    pub const ALL: [Program; 6] = [
        Program::Ours,
        Program::Copy,
        Program::Splice,
        Program::BigPipes,
        Program::Nginx,
        Program::Dnat,
    ];

    /// Returns the name for `--only` and for files.
    pub const fn name(self) -> &'static str {
        match self {
            Program::Ours => "kube-vip",
            Program::Copy => "haproxy-copy",
            Program::Splice => "haproxy-splice",
            Program::BigPipes => "haproxy-pipes",
            Program::Nginx => "nginx",
            Program::Dnat => "dnat",
        }
    }

    /// Returns the title in the table.
    pub const fn title(self) -> &'static str {
        match self {
            Program::Ours => "kube-vip",
            Program::Copy => "HAProxy copy",
            Program::Splice => "HAProxy splice",
            Program::BigPipes => "HAProxy splice, 1 MiB pipes",
            Program::Nginx => "nginx stream",
            Program::Dnat => "kernel DNAT",
        }
    }

    /// Returns true for the variants of HAProxy, with which kube-vip is compared.
    pub const fn is_haproxy(self) -> bool {
        matches!(self, Program::Copy | Program::Splice | Program::BigPipes)
    }
}

/// A type of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    Idle,
    Held,
    Bulk(u32),
    Connects,
    Requests(u32),
    /// UDP datagrams of this size in both directions.
    Datagrams(u32),
    /// DNS queries over UDP, each from a different port.
    Questions,
    /// Clients that have sent one datagram.
    Sessions,
    /// System calls, counted in a separate run.
    Calls,
}

impl Job {
    /// All types, in the order in which they are run with a new process.
    pub const ALL: [Job; 13] = [
        Job::Idle,
        Job::Held,
        Job::Bulk(1),
        Job::Bulk(4),
        Job::Connects,
        Job::Requests(1),
        Job::Requests(8),
        Job::Requests(64),
        Job::Datagrams(64),
        Job::Datagrams(1400),
        Job::Questions,
        Job::Sessions,
        Job::Calls,
    ];

    /// Returns the name for `--only`.
    pub fn name(self) -> String {
        match self {
            Job::Idle => "idle".to_owned(),
            Job::Held => "held".to_owned(),
            Job::Bulk(n) => format!("bulk-{n}"),
            Job::Connects => "connects".to_owned(),
            Job::Requests(n) => format!("requests-{n}"),
            Job::Datagrams(size) => format!("udp-{size}"),
            Job::Questions => "udp-dns".to_owned(),
            Job::Sessions => "udp-sessions".to_owned(),
            Job::Calls => "calls".to_owned(),
        }
    }

    pub const fn is_udp(self) -> bool {
        matches!(self, Job::Datagrams(_) | Job::Questions | Job::Sessions)
    }

    /// Returns the title in the table.
    pub fn title(self) -> String {
        match self {
            Job::Idle => "idle".to_owned(),
            Job::Held => "held connections".to_owned(),
            Job::Bulk(1) => "bulk, 1 stream".to_owned(),
            Job::Bulk(n) => format!("bulk, {n} streams"),
            Job::Connects => "new connections".to_owned(),
            Job::Requests(1) => "requests, 1 connection".to_owned(),
            Job::Requests(n) => format!("requests, {n} connections"),
            Job::Datagrams(size) => format!("UDP, {size} bytes"),
            Job::Questions => "UDP, questions of DNS".to_owned(),
            Job::Sessions => "UDP sessions".to_owned(),
            Job::Calls => "system calls".to_owned(),
        }
    }
}

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quantity {
    Rss,
    Pss,
    MemoryEach,
    DescriptorsEach,
    /// CPU time of the forwarder: s per 10^9 bytes, or µs per connection or request.
    Cpu,
    /// The same including load generator and server. The only CPU time that can be measured for the
    /// kernel's own forwarding.
    AllCpu,
    /// Gbit/s, or connections, requests or datagrams per second.
    Rate,
    P50,
    P99,
    P999,
    CallsPerRequest,
    CallsPerConnection,
    /// How busy the CPUs of the load generator and the server were, in percent. Near 100, they are
    /// the bottleneck.
    Harness,
}

/// A row of the table.
pub type Row = (Job, Quantity);

/// Returns the rows that a type of load produces.
pub fn rows(job: Job) -> Vec<Row> {
    let all: &[Quantity] = match job {
        Job::Idle => &[Quantity::Rss, Quantity::Pss],
        Job::Held | Job::Sessions => &[Quantity::MemoryEach, Quantity::DescriptorsEach],
        Job::Datagrams(_) | Job::Questions => {
            &[Quantity::Cpu, Quantity::AllCpu, Quantity::Rate, Quantity::Harness]
        }
        Job::Bulk(_) | Job::Connects => &[Quantity::Cpu, Quantity::Rate, Quantity::Harness],
        Job::Requests(_) => &[
            Quantity::Cpu,
            Quantity::Rate,
            Quantity::P50,
            Quantity::P99,
            Quantity::P999,
            Quantity::Harness,
        ],
        Job::Calls => &[Quantity::CallsPerRequest, Quantity::CallsPerConnection],
    };
    all.iter().map(|what| (job, *what)).collect()
}

/// Returns the label of a row, with its unit.
pub fn label((job, what): Row) -> String {
    let text = match (what, job) {
        (Quantity::Rss, _) => "RSS, KiB",
        (Quantity::Pss, _) => "PSS, KiB",
        (Quantity::MemoryEach, _) => "memory of each, KiB",
        (Quantity::DescriptorsEach, _) => "descriptors of each",
        (Quantity::Cpu, Job::Bulk(_)) => "CPU, s/GB",
        (Quantity::Cpu, _) => "CPU, µs each",
        (Quantity::AllCpu, _) => "CPU with load and server, µs each",
        (Quantity::Rate, Job::Bulk(_)) => "Gbit/s",
        (Quantity::Rate, _) => "a second",
        (Quantity::P50, _) => "p50, µs",
        (Quantity::P99, _) => "p99, µs",
        (Quantity::P999, _) => "p99.9, µs",
        (Quantity::CallsPerRequest, _) => "per request",
        (Quantity::CallsPerConnection, _) => "per connection",
        (Quantity::Harness, _) => "harness busy, %",
    };
    format!("{}: {text}", job.title())
}

/// Returns true if higher values are better.
pub const fn more_is_better(what: Quantity) -> bool {
    matches!(what, Quantity::Rate)
}

/// Returns the expected ratio of kube-vip to the best HAProxy: a maximum, or a minimum for rates.
pub fn expected((job, what): Row) -> Option<f64> {
    Some(match (what, job) {
        (Quantity::Rss, _) => 0.3,
        (Quantity::MemoryEach, Job::Sessions) => 1.0,
        (Quantity::MemoryEach, _) => 0.1,
        (Quantity::Cpu, Job::Bulk(_) | Job::Datagrams(_)) => 1.0,
        (Quantity::Cpu, Job::Connects) => 0.85,
        (Quantity::Cpu, Job::Requests(64)) => 0.9,
        (Quantity::Cpu, _) => 0.95,
        (Quantity::Rate | Quantity::P99, _) => 1.0,
        _ => return None,
    })
}

/// The values of one program in one row.
#[derive(Clone, Debug, PartialEq)]
pub enum Cell {
    /// One value for each round.
    Values(Vec<f64>),
    /// Why at least one round failed.
    Failed(String),
    /// It doesn't take part in this row.
    Nothing,
}

/// All results.
#[derive(Clone, Debug, Default)]
pub struct Results {
    cells: BTreeMap<(Program, Row), Cell>,
}

impl Results {
    /// Adds a value. If a row has failed once, it stays failed.
    pub fn add(&mut self, who: Program, row: Row, value: f64) {
        let cell = self.cells.entry((who, row)).or_insert_with(|| Cell::Values(Vec::new()));
        if let Cell::Values(values) = cell {
            values.push(value);
        }
    }

    /// Records that all rows of this type of load have failed.
    pub fn fail(&mut self, who: Program, job: Job, why: &str) {
        for row in rows(job) {
            let cell = self.cells.entry((who, row)).or_insert_with(|| Cell::Failed(why.to_owned()));
            if matches!(cell, Cell::Values(_)) {
                *cell = Cell::Failed(why.to_owned());
            }
        }
    }

    /// Returns the values of a program in a row.
    pub fn cell(&self, who: Program, row: Row) -> &Cell {
        self.cells.get(&(who, row)).unwrap_or(&Cell::Nothing)
    }

    /// Returns the values, or none if a round failed.
    pub fn values(&self, who: Program, row: Row) -> &[f64] {
        match self.cell(who, row) {
            Cell::Values(values) => values,
            _ => &[],
        }
    }

    /// Returns the median of all rounds.
    pub fn median(&self, who: Program, row: Row) -> Option<f64> {
        median(self.values(who, row))
    }

    /// Returns the HAProxy variant with the best median. For UDP, which HAProxy doesn't forward,
    /// returns nginx.
    pub fn best_other(&self, row: Row) -> Option<Program> {
        if row.0.is_udp() {
            return self.median(Program::Nginx, row).map(|_| Program::Nginx);
        }
        let all = Program::ALL
            .into_iter()
            .filter(|who| who.is_haproxy())
            .filter_map(|who| Some((self.median(who, row)?, who)));
        let order = |a: &(f64, Program), b: &(f64, Program)| {
            if more_is_better(row.1) { b.0.total_cmp(&a.0) } else { a.0.total_cmp(&b.0) }
        };
        all.min_by(order).map(|(_, who)| who)
    }

    /// Compares kube-vip with the best other program.
    pub fn verdict(&self, row: Row) -> Option<Verdict> {
        let other = self.best_other(row)?;
        let (ours, theirs) = (self.values(Program::Ours, row), self.values(other, row));
        let ratio = median(ours)? / median(theirs)?;
        let rounds: Vec<f64> = ours.iter().zip(theirs).map(|(a, b)| a / b).collect();
        let [least, most] = [
            rounds.iter().copied().fold(ratio, f64::min),
            rounds.iter().copied().fold(ratio, f64::max),
        ];
        let met = expected(row)
            .map(|bound| if more_is_better(row.1) { ratio >= bound } else { ratio <= bound });
        ratio.is_finite().then_some(Verdict { other, ratio, least, most, met })
    }

    /// Returns each failure once.
    pub fn failures(&self) -> Vec<String> {
        let mut all: Vec<String> = Vec::new();
        for ((who, (job, _)), cell) in &self.cells {
            if let Cell::Failed(why) = cell {
                all.push(format!("{}, {}: {why}", who.title(), job.title()));
            }
        }
        all.dedup();
        all
    }
}

/// Comparison of kube-vip with another program.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Verdict {
    pub other: Program,
    /// Ratio of the medians.
    pub ratio: f64,
    /// The lowest and highest ratio of a single round.
    pub least: f64,
    pub most: f64,
    /// Whether the expected ratio was reached, if there is one.
    pub met: Option<bool>,
}

/// Returns the middle value, or the average of the two middle ones.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let n = sorted.len();
    match n {
        0 => None,
        n if n % 2 == 1 => Some(sorted[n / 2]),
        n => Some((sorted[n / 2 - 1] + sorted[n / 2]) / 2.0),
    }
}

/// Returns the difference between highest and lowest value, as a fraction of the median.
pub fn spread(values: &[f64]) -> Option<f64> {
    let middle = median(values)?;
    let least = values.iter().copied().fold(f64::INFINITY, f64::min);
    let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    (middle != 0.0).then(|| (most - least) / middle)
}

/// Returns the value that a fraction `part` (0 to 1) of all sorted values don't exceed.
pub fn quantile(sorted: &[u32], part: f64) -> Option<u32> {
    let last = sorted.len().checked_sub(1)?;
    Some(sorted[((sorted.len() as f64 * part).ceil() as usize).saturating_sub(1).min(last)])
}

/// Formats a number with three significant digits.
pub fn short(value: f64) -> String {
    match value.abs() {
        v if v >= 99.95 => format!("{value:.0}"),
        v if v >= 9.995 => format!("{value:.1}"),
        v if v >= 0.9995 => format!("{value:.2}"),
        0.0 => "0".to_owned(),
        _ => format!("{value:.3}"),
    }
}

/// Returns the order of the programs in a round. Each round begins with a different one.
pub fn rotated(all: &[Program], round: usize) -> Vec<Program> {
    let mut order = all.to_vec();
    if !order.is_empty() {
        order.rotate_left(round % all.len());
    }
    order
}
