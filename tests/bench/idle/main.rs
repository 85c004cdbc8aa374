//! What three idle nodes cost. `scripts/bench size --idle` starts it.

#![allow(clippy::disallowed_methods)] // it measures real time

use lab::process::{family, resident_kib, spent, sum};
use lab::{Cluster, LAB_DIR, Lab, secs};
use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::thread::sleep;

const SECONDS: u64 = 20;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match &words[..] {
        [mode, lease, ..] if mode == "watch" => with_cluster(lease, watch),
        [mode, lease, ..] if mode == "count" => with_cluster(lease, count),
        _ => eprintln!("`scripts/bench size --idle` starts this"),
    }
}

/// Calls `measure` with a settled cluster and the index of its holder.
fn with_cluster(lease: &str, measure: impl FnOnce(&Cluster, usize)) {
    lab::isolated_program(lab::Users::usual(), secs(600), || {
        let cluster = Cluster::start_with(&Lab::new(), 3, false, |config| {
            lease.clone_into(&mut config.lease);
            config.balancer("web", 80, true, &["10.99.0.1:8080".to_owned()]);
        });
        let holder = cluster.wait_settled();
        sleep(secs(5)); // until the announcements of the start are over
        println!("three nodes with lease {lease}, idle for {SECONDS} s");
        measure(&cluster, holder);
        assert_eq!(cluster.holders(), [holder], "the VIP has moved: this machine is too busy");
    });
}

fn role(node: usize, holder: usize) -> &'static str {
    if node == holder { "holder" } else { "another" }
}

/// Prints memory, wake-ups and CPU of each process.
fn watch(cluster: &Cluster, holder: usize) {
    let mut processes = Vec::new();
    for (n, node) in cluster.nodes.iter().enumerate() {
        processes.push((format!("{} keeper", role(n, holder)), node.keeper_pid()));
        processes.push((format!("{} daemon", role(n, holder)), node.daemon_pid()));
    }
    let before: Vec<_> = processes.iter().map(|(_, pid)| spent(*pid)).collect();
    sleep(secs(SECONDS));
    println!("RSS, PSS, private KiB; wake-ups per second; percent of a core");
    for ((label, pid), before) in processes.iter().zip(before) {
        let now = spent(*pid);
        let wake_ups = (now.sleeps - before.sleeps) as f64 / SECONDS as f64;
        let percent = (now.nanoseconds - before.nanoseconds) as f64 / SECONDS as f64 / 1e7;
        let memory = format!("/proc/{pid}/smaps_rollup");
        let [rss, pss, own] = ["Rss:", "Pss:", "Private_"].map(|key| sum(&memory, key));
        println!("  {label:16} {rss:5} {pss:5} {own:5} {wake_ups:7.1} {percent:7.3}");
    }

    let resident = resident_kib(&family(cluster.nodes[holder].keeper_pid()));
    println!("the holder has {:.2} MiB in all, with its launcher", resident as f64 / 1024.0);
}

/// Prints what each emulated node executes, without the kernel's instructions.
fn count(cluster: &Cluster, holder: usize) {
    let traces = cluster.nodes.iter().map(|node| format!("{LAB_DIR}/{}.trace", node.keeper_pid()));
    let traces: Vec<File> = traces.map(|path| File::open(path).expect("QEMU's log")).collect();
    let length = |file: &File| file.metadata().expect("an open file").len();
    let from: Vec<u64> = traces.iter().map(length).collect();
    sleep(secs(SECONDS));
    let to: Vec<u64> = traces.iter().map(length).collect();
    println!("per second: instructions, system calls, those that read the clock");
    for (n, trace) in traces.iter().enumerate() {
        let [instructions, calls, clock] =
            executed(trace, from[n], to[n]).map(|count| count / SECONDS);
        println!("  {:8} {instructions:9} {calls:6} {clock:6}", role(n, holder));
    }
}

/// Counts instructions, system calls and readings of the clock between two places in QEMU's log. It
/// has each block of instructions when that is translated, and its address whenever it runs.
fn executed(trace: &File, from: u64, to: u64) -> [u64; 3] {
    let address = |text: &str| u64::from_str_radix(text, 16).ok();
    let (mut sizes, mut block, mut place) = (HashMap::new(), None, 0);
    let (mut instructions, mut calls, mut clock) = (0, 0, 0);
    for line in BufReader::new(trace.take(to)).split(b'\n').map_while(Result::ok) {
        place += line.len() as u64 + 1;
        let line = String::from_utf8_lossy(&line);
        if line.trim_end().ends_with("IN:") {
            block = None;
        } else if let Some(at) =
            line.strip_prefix("0x").and_then(|rest| address(rest.split(':').next()?))
        {
            let size = sizes.entry(*block.get_or_insert(at)).or_default();
            *size = if block == Some(at) { 1 } else { *size + 1 };
        } else if place > from {
            if line.contains("Trace ") {
                let at = line.rsplit('/').nth(2).and_then(address);
                instructions += at.and_then(|at| sizes.get(&at)).unwrap_or(&0);
            }
            if line.contains('(') {
                calls += 1;
                clock += u64::from(line.contains("clock_gettime"));
            }
        }
    }
    [instructions, calls, clock]
}
