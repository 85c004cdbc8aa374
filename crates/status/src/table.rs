//! Renders the status for people: VIPs, nodes, load balancers, problems, events and the verdict.
//!
//! `snapshots/` has examples.

use crate::explanation::{describe_servers, format_elapsed, join_few, summarize_vips};
use crate::machine::Absence;
use crate::{
    BackendState, BackendStatus, BalancerStatus, Finding, Health, MachineStatus, NodeStatus,
    Obstacle, ServicePods, Severity, VipState, VipStatus,
};
use kube_vip_common::text::{join_all, to_printable, wrap_line};
use kube_vip_holds::NodeId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Width of the smallest common terminal.
const WIDTH: usize = 80;
/// Width of labels like `ERROR`. A line that continues another one is indented by this.
const INDENT: usize = 10;
/// A table's last column wraps within itself if it has this much room. Otherwise its rows stay whole.
const MIN_COLUMN_WIDTH: usize = 20;
/// Beyond this number, VIPs, backends and problems are only counted. The JSON has all.
const MAX_ROWS: usize = 12;
const MAX_EVENTS: usize = 5;
const COLUMN_GAP: &str = "  ";

/// Where the text goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// For pipes and files. Lines are never wrapped.
    Plain,
    /// For a terminal. Lines have escape sequences, and are wrapped at 80 columns.
    Colored,
}

/// Renders the status.
pub fn render_table(status: &NodeStatus, style: Style) -> String {
    let mut page = Page { style, text: String::new() };
    page.add_vips(status);
    page.add_nodes(status);
    page.add_balancers(status);
    page.add_problems(status);
    page.add_events(status);

    let tone = match status.health {
        Health::Healthy => Tone::Good,
        Health::Degraded => Tone::Weak,
        Health::Down => Tone::Bad,
    };
    page.add_line(tone, &status.verdict);
    page.text
}

/// Renders where the VIPs are, the problems unless all is well, and the verdict.
pub fn render_summary(status: &NodeStatus) -> String {
    let mut page = Page { style: Style::Plain, text: String::new() };
    if status.health != Health::Down {
        page.add_line(Tone::Plain, &format!("{}.", summarize_vips(status)));
    }
    if status.health != Health::Healthy {
        page.add_problems(status);
    }
    page.add_line(Tone::Plain, &status.verdict);
    page.text
}

/// The parameters of "select graphic rendition" (ECMA-48, section 8.3.117).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tone {
    Plain = 0,
    Heading = 1,
    Bad = 31,
    Good = 32,
    Weak = 33,
}

struct Row {
    tone: Tone,
    cells: Vec<String>,
}

struct Page {
    style: Style,
    text: String,
}

impl Page {
    fn add_line(&mut self, tone: Tone, text: &str) {
        self.add_indented(tone, text, INDENT);
    }

    /// Adds a line. If it is wrapped, its further parts begin at the column `indent`. Unprintable
    /// characters are removed first, because parts of the text come from other machines.
    fn add_indented(&mut self, tone: Tone, text: &str, indent: usize) {
        let text = to_printable(text.trim_end());
        if self.style == Style::Plain {
            self.text += &format!("{text}\n");
            return;
        }

        let has_room = indent + MIN_COLUMN_WIDTH <= WIDTH;
        let text = if has_room { wrap_line(&text, WIDTH, indent) } else { text };
        for line in text.lines() {
            if tone != Tone::Plain {
                self.text += &format!("\x1b[{}m{line}\x1b[0m\n", tone as u8);
            } else {
                self.text += &format!("{line}\n");
            }
        }
    }

    fn end_section(&mut self) {
        self.text.push('\n');
    }

    /// Adds a table with aligned columns.
    fn add_table(&mut self, headings: &[&str], mut rows: Vec<Row>) {
        rows.insert(
            0,
            Row { tone: Tone::Heading, cells: headings.iter().map(ToString::to_string).collect() },
        );

        let mut widths = vec![0; headings.len()];
        for row in &rows {
            for (width, cell) in widths.iter_mut().zip(&row.cells) {
                // A peer may send a text of any length.
                *width = cell.chars().count().min(WIDTH).max(*width);
            }
        }

        let before_last = widths.iter().rev().skip(1);
        let last_column: usize = before_last.map(|width| width + COLUMN_GAP.len()).sum();

        for row in rows {
            let cells: Vec<String> = row
                .cells
                .iter()
                .zip(&widths)
                .map(|(cell, &width)| format!("{cell:width$}"))
                .collect();
            self.add_indented(row.tone, &cells.join(COLUMN_GAP), last_column);
        }
    }

    /// Says how many of `total` rows were left out, if any.
    fn add_rest(&mut self, total: usize) {
        if total > MAX_ROWS {
            self.add_line(
                Tone::Plain,
                &format!("and {} more: see `sudo kube-vip status --json`", total - MAX_ROWS),
            );
        }
    }

    fn add_vips(&mut self, status: &NodeStatus) {
        let mut vips: Vec<&VipStatus> = status.vips.iter().collect();
        // Put the VIPs with the worst state first, so that they get rows of their own.
        vips.sort_by_key(|vip| vip.state);
        let (shown, others) = vips.split_at(vips.len().min(MAX_ROWS));
        let mut rows: Vec<Row> = shown.iter().map(|vip| vip_row(status, vip)).collect();

        // The remaining VIPs share one row for each state and holder.
        let mut counts = BTreeMap::new();
        for vip in others {
            *counts.entry((vip.state, vip.holder.as_ref())).or_insert(0) += 1;
        }
        for ((state, holder), count) in counts {
            rows.push(row_of_vips(format!("{count} more"), state, holder, String::new()));
        }

        let mut headings = vec!["VIP", "HOLDER", "HELD FOR", "STATE"];
        if shown.iter().any(|vip| !vip.services.is_empty()) {
            headings.push("SERVICE");
            for (row, vip) in rows.iter_mut().zip(shown) {
                row.cells.push(join_all(vip.services.iter().map(|service| &service.name)));
            }
        }
        self.add_table(&headings, rows);

        for vip in shown {
            if let Some(first) = vip.moves_with {
                self.add_line(
                    Tone::Plain,
                    &format!("{} moves together with {first}.", vip.address),
                );
            }
            if !vip.servers.is_empty() && vip.state != VipState::NoPods {
                self.add_line(
                    Tone::Plain,
                    &format!("{} is served by {}.", vip.address, describe_servers(&vip.servers)),
                );
            }
        }
        self.end_section();
    }

    fn add_nodes(&mut self, status: &NodeStatus) {
        let mut rows: Vec<Row> =
            status.machines().map(|machine| node_row(status, machine)).collect();
        for voter in status.voters.iter().filter(|voter| status.find_machine(voter).is_none()) {
            let cells = [voter, "-", "being removed", "-"].map(str::to_owned).to_vec();
            rows.push(Row { tone: Tone::Weak, cells });
        }
        self.add_table(&["NODE", "ADDRESS", "STATE", "VERSION"], rows);

        if let Some(router) = status.tiebreaker.as_ref().and_then(|tiebreaker| tiebreaker.router) {
            self.add_line(Tone::Plain, &format!("The router {router} is the tiebreaker."));
        }
        self.end_section();
    }

    /// Adds each load balancer once, with the sums of all nodes' counters.
    fn add_balancers(&mut self, status: &NodeStatus) {
        let mut by_name: BTreeMap<&str, Vec<Instance>> = BTreeMap::new();
        for machine in status.machines() {
            for balancer in &machine.balancers {
                by_name
                    .entry(&balancer.name)
                    .or_default()
                    .push(Instance { node: &machine.id, balancer });
            }
        }
        for instances in by_name.values() {
            self.add_balancer(instances);
        }
    }

    fn add_balancer(&mut self, instances: &[Instance]) {
        let all = instances.iter().map(|instance| instance.balancer);
        // Show the view of a node that serves, if there is one.
        let Some(shown) = all.clone().max_by_key(|balancer| (balancer.serving, &balancer.listen))
        else {
            return;
        };

        let open = add_up(all.clone().map(|balancer| balancer.open));
        let accepted = add_up(all.clone().map(|balancer| balancer.accepted));
        let mut title = format!("Load balancer {}", shown.name);
        let has_port = !shown.listen.is_empty();
        if has_port {
            title += &format!(" at {}", shown.listen);
        }
        title += &format!(": {open} open, {accepted} accepted");
        let waiting = add_up(all.clone().map(|balancer| balancer.waiting));
        if waiting > 0 {
            title += &format!(", {waiting} waiting");
        }
        let lost = add_up(all.map(|balancer| balancer.no_backend));
        if lost > 0 {
            title += &format!(", {lost} without a backend");
        }
        if !shown.serving {
            title += ", not serving";
        }
        self.add_line(Tone::Plain, &title);

        let mut backends: Vec<&BackendStatus> = shown.backends.iter().collect();
        if backends.len() > MAX_ROWS {
            // The bad backends must not be cut off.
            backends.sort_by_key(|backend| {
                Reverse(backend.ends.resets.saturating_add(backend.ends.timeouts))
            });
        }
        let mut rows: Vec<Row> =
            backends.into_iter().map(|backend| backend_row(instances, backend)).collect();
        if rows.len() > MAX_ROWS {
            // Those that are down come first. Only their rows have a tone other than `Plain`, and
            // `false` sorts first.
            rows.sort_by_key(|row| row.tone == Tone::Plain);
            rows.truncate(MAX_ROWS);
        }
        let headings =
            ["BACKEND", "STATE", "OPEN", "CONNECTED", "FAILED", "RESETS", "TIMEOUTS", "AVERAGE"];
        self.add_table(&headings, rows);
        self.add_rest(shown.backends.len());
        self.end_section();
    }

    fn add_problems(&mut self, status: &NodeStatus) {
        let problems = &status.problems;
        if problems.is_empty() {
            return;
        }

        for Finding { severity, vips, text, .. } in problems.iter().take(MAX_ROWS) {
            let (label, tone) = match severity {
                Severity::Error => ("ERROR", Tone::Bad),
                Severity::Warning => ("WARNING", Tone::Weak),
                Severity::Note => ("NOTE", Tone::Plain),
            };
            let concerns_all = vips.is_empty() || vips.len() == status.vips.len();
            let subject =
                if concerns_all { String::new() } else { format!("for {}, ", join_few(vips)) };
            self.add_line(tone, &format!("{label:INDENT$}{subject}{text}."));
        }
        self.add_rest(problems.len());
        self.end_section();
    }

    fn add_events(&mut self, status: &NodeStatus) {
        if status.history.is_empty() {
            return;
        }

        let changes = status.history.iter().map(|entry| &entry.change);
        let mut rows = Vec::new();
        for change in crate::history::select(changes, MAX_EVENTS) {
            let cells = vec![
                format!("{} ago", format_age(status.at.saturating_sub(change.at))),
                change.event.name_vips(),
                change.describe_route(),
                change.describe_downtime(),
                change.summarize_cause(),
            ];
            rows.push(Row { tone: Tone::Plain, cells });
        }
        self.add_table(&["WHEN", "VIP", "MOVE", "DOWNTIME", "CAUSE"], rows);
        self.end_section();
    }
}

/// A load balancer as it runs on one node.
struct Instance<'a> {
    node: &'a NodeId,
    balancer: &'a BalancerStatus,
}

fn vip_row(status: &NodeStatus, vip: &VipStatus) -> Row {
    let duration = match vip.held_since {
        Some(since) if vip.holder.is_some() => {
            format_elapsed(status.at.saturating_sub(since) * 1000)
        }
        _ => "-".to_owned(),
    };
    let mut row = row_of_vips(vip.address.to_string(), vip.state, vip.holder.as_ref(), duration);

    if let Some(text) = refine_state(status, vip)
        && let Some(state) = row.cells.last_mut()
    {
        *state = text;
        if row.tone == Tone::Good {
            row.tone = Tone::Weak;
        }
    }
    row
}

/// Returns other words for a VIP's state, if the usual ones would claim too much.
fn refine_state(status: &NodeStatus, vip: &VipStatus) -> Option<String> {
    const UNCHECKED: &str = "held, service unknown";

    for server in status.machines().filter(|machine| vip.has_clients_on(&machine.id)) {
        if server.facts.is_none() || server.obstacle(vip.address) == Some(Obstacle::Unknown) {
            return Some(UNCHECKED.to_owned());
        }
        // Services that kube-vip doesn't know may still answer beside a dead load balancer.
        if let Some(fault) = server.fault(vip) {
            return Some(format!("load balancer {} is DOWN", fault.balancer()?));
        }
    }

    let is_in_doubt = vip
        .services
        .iter()
        .any(|service| matches!(service.pods, ServicePods::Unknown | ServicePods::Unplaced))
        || status.machines().any(|machine| machine.holds_far_vip(vip));
    (vip.state == VipState::Served && is_in_doubt).then(|| UNCHECKED.to_owned())
}

fn row_of_vips(name: String, state: VipState, holder: Option<&NodeId>, duration: String) -> Row {
    let (tone, word) = match state {
        VipState::Served => (Tone::Good, "served"),
        VipState::Failing | VipState::NoHolder => (Tone::Bad, "NO ANSWER"),
        VipState::PartlyServed => (Tone::Weak, "partly served"),
        VipState::NoPods => (Tone::Plain, "no ready Pod"),
        VipState::Unknown => (Tone::Weak, "unknown"),
    };
    let holder = match holder {
        Some(holder) => holder,
        None if state == VipState::Unknown => "unknown",
        None => "nobody",
    };
    Row { tone, cells: vec![name, holder.to_owned(), duration, word.to_owned()] }
}

fn node_row(status: &NodeStatus, machine: &MachineStatus) -> Row {
    let name = if machine.id == status.id {
        format!("{} (here)", machine.id)
    } else {
        machine.id.to_string()
    };
    let ip = machine.address.ip();
    let address = if ip.is_unspecified() { "-".to_owned() } else { ip.to_string() };
    let version = machine.facts.as_ref().map_or("-", |facts| &facts.version);

    let has_fault = status.vips.iter().any(|vip| machine.fault(vip).is_some());
    let mut state = match describe_absence(machine) {
        Some(absence) => absence,
        None if has_fault => format!("{}, failing", describe_role(status, machine)),
        None => describe_role(status, machine).to_owned(),
    };
    if machine.is_running && !status.voters.is_empty() && !status.voters.contains(&machine.id) {
        state += ", no vote";
    }
    // In Kubernetes, kube-vip chooses the voters, so no file tells which machines must stay up.
    let votes_now =
        machine.is_running && !machine.is_quiet() && status.voters.contains(&machine.id);
    if votes_now && !status.are_nodes_listed {
        state += ", votes";
    }

    let tone = if has_fault || !machine.is_running { Tone::Bad } else { Tone::Plain };
    Row { tone, cells: vec![name, address, state, version.to_owned()] }
}

/// Describes in what way a machine is missing. Returns `None` if the machine talks to this node.
fn describe_absence(machine: &MachineStatus) -> Option<String> {
    if machine.is_running && machine.facts.is_some() {
        return None;
    }

    let word = match machine.absence() {
        Absence::Refusing => return Some("refuses this node".to_owned()),
        _ if machine.is_running => return Some("only seen by others".to_owned()),
        Absence::Unreachable => "unreachable",
        Absence::NotRunning => "not running",
        Absence::Stopped => "stopped",
    };
    Some(match machine.last_contact_ms {
        Some(ms) => format!("{word} for {}", format_age(ms / 1000)),
        None => word.to_owned(),
    })
}

fn describe_role(status: &NodeStatus, machine: &MachineStatus) -> &'static str {
    let obstacles: BTreeSet<Obstacle> =
        status.vips.iter().filter_map(|vip| machine.obstacle(vip.address)).collect();

    if obstacles.contains(&Obstacle::Stopping) {
        "stopping"
    } else if obstacles.contains(&Obstacle::Cordoned) {
        "cordoned"
    } else if obstacles.contains(&Obstacle::Witness) || obstacles.contains(&Obstacle::NoKeeper) {
        "witness"
    } else if status.vips.iter().any(|vip| machine.holds(vip)) {
        "holder"
    } else if machine.is_quiet() {
        "starting"
    } else if machine.id == status.id && !status.quorum && !status.voters.is_empty() {
        "cut off"
    } else if obstacles.contains(&Obstacle::Worker) {
        "worker"
    } else {
        "standby"
    }
}

/// Returns a backend's row, which combines the views of all nodes. Each node checks the backend by
/// itself, and counts its own connections.
fn backend_row(instances: &[Instance], backend: &BackendStatus) -> Row {
    let mut views = Vec::new();
    let mut down_on = Vec::new();
    for Instance { node, balancer } in instances {
        let same = balancer
            .backends
            .iter()
            .find(|other| other.address == backend.address && other.host == backend.host);
        let Some(view) = same else { continue };
        if view.state == BackendState::Down {
            down_on.push(node);
        }
        views.push(view);
    }

    let answers_somewhere =
        views.iter().any(|view| matches!(view.state, BackendState::Up | BackendState::Passive));
    let mut state = match &down_on[..] {
        [] => backend.state.name().to_owned(),
        nodes if answers_somewhere => format!("down from {}", join_few(nodes)),
        _ => BackendState::Down.name().to_owned(),
    };
    if !backend.cordons.is_empty() {
        state += ", cordoned";
    } else if backend.weight != 1 {
        state += &format!(", weight {}", backend.weight);
    }
    if backend.backup {
        state += ", backup";
    }

    let sum = |counter: fn(&BackendStatus) -> u64| add_up(views.iter().map(|view| counter(view)));
    let average_us = sum(|view| view.ends.duration_us).checked_div(sum(|view| view.ends.ended));
    let cells = vec![
        backend.to_string(),
        state,
        sum(|view| view.open).to_string(),
        sum(|view| view.connected).to_string(),
        sum(|view| view.failed).to_string(),
        sum(|view| view.ends.resets).to_string(),
        sum(|view| view.ends.timeouts).to_string(),
        average_us.map_or("-".to_owned(), format_average),
    ];
    let is_failing = views.iter().any(|view| view.is_failing());
    Row { tone: if is_failing { Tone::Bad } else { Tone::Plain }, cells }
}

/// Formats a time in microseconds, e.g. `0.4 ms`, `250 ms` or `12 s`.
fn format_average(micros: u64) -> String {
    match micros / 1000 {
        millis @ ..10 => format!("{millis}.{} ms", micros % 1000 / 100),
        millis @ ..10_000 => format!("{millis} ms"),
        millis => format_age(millis / 1000),
    }
}

/// Sums counters without an overflow, because peers may send any number.
fn add_up(counters: impl Iterator<Item = u64>) -> u64 {
    counters.fold(0, u64::saturating_add)
}

/// Formats a time in one unit, e.g. `90 min`.
fn format_age(secs: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;

    if secs < 2 * MINUTE {
        format!("{secs} s")
    } else if secs < 2 * HOUR {
        format!("{} min", secs / MINUTE)
    } else if secs < 2 * DAY {
        format!("{} h", secs / HOUR)
    } else {
        format!("{} d", secs / DAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cell_leaves_its_column() {
        for first_width in 1..WIDTH {
            let cells = vec!["x".repeat(first_width), "a long cause ".repeat(8)];
            let mut page = Page { style: Style::Colored, text: String::new() };

            page.add_table(&["", "CAUSE"], vec![Row { tone: Tone::Plain, cells }]);

            let mut further_lines = page.text.lines().skip(2);
            let first_column = " ".repeat(first_width);
            assert!(further_lines.all(|line| line.starts_with(&first_column)), "{}", page.text);
        }
    }
}
