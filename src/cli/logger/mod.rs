//! Writes the log to standard error. It never blocks the program and never ends it.
//!
//! A record is one line, so that grep finds all of it.
//!
//! If the reader hangs (a full pipe), heartbeats must go on. If the reader is gone (a closed pipe),
//! the daemon must keep running, whereas `eprintln!` would panic. Lines that can't be written are
//! counted, and the count is logged as soon as writing works again.

mod flood; // the lines of `log: all`

use flood::FloodWriter;
use kube_vip_balancer::{ALL_CONNECTIONS_TARGET, FIRST_ERRORS_TARGET};
use kube_vip_sys::clock::{format_utc, wall_time};
use kube_vip_sys::pod::adapt_advice;
use log::{Level, LevelFilter, Log, Metadata, Record};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// A pipe accepts a write of up to PIPE_BUF bytes completely or not at all (pipe(7)).
const MAX_LOG_RECORD_BYTES: usize = 4096;

struct Logger {
    reader: Reader,
    lost_lines: AtomicU32,
    /// Started by its first line. `None` if its thread can't start.
    flood: OnceLock<Option<FloodWriter>>,
}

/// Who reads the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    /// It adds the time itself, and reads the level from `<N>` at the start of a line (sd-daemon(3)).
    Journald,
    Other,
}

/// Starts logging at this level. A second call has no effect.
pub(crate) fn start(filter: LevelFilter) {
    let reader = if is_journal() { Reader::Journald } else { Reader::Other };
    let logger = Logger { reader, lost_lines: AtomicU32::new(0), flood: OnceLock::new() };
    if log::set_boxed_logger(Box::new(logger)).is_ok() {
        log::set_max_level(filter);
    }
}

/// Returns true if standard error is connected to journald.
///
/// `JOURNAL_STREAM` contains the device and inode of that connection (systemd.exec(5)). The
/// variable alone isn't enough, because child processes inherit it even if their standard error
/// goes elsewhere.
fn is_journal() -> bool {
    let named = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    nix::sys::stat::fstat(std::io::stderr())
        .is_ok_and(|stat| named == format!("{}:{}", stat.st_dev, stat.st_ino))
}

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata) -> bool {
        // Records of libraries are dropped, because libraries log each failed attempt. Their errors
        // also reach kube-vip's own code, which logs them once.
        metadata.level() <= log::max_level() && metadata.target().starts_with("kube_vip")
    }

    fn log(&self, record: &Record) {
        if !self.enabled(record.metadata()) {
            return;
        }

        if [ALL_CONNECTIONS_TARGET, FIRST_ERRORS_TARGET].contains(&record.target())
            && let Some(flood) = self.flood.get_or_init(|| FloodWriter::start(self.reader).ok())
        {
            flood.add(record);
            return;
        }

        self.report_lost_lines();

        let text = adapt_advice(&record.args().to_string());
        let line = self.reader.format_record(record.level(), &text);
        let flood = self.flood.get().and_then(Option::as_ref);
        let is_kept = write_record(&line) || flood.is_some_and(|flood| flood.add_urgent(&line));
        if !is_kept {
            self.lost_lines.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        if let Some(Some(flood)) = self.flood.get() {
            flood.flush();
        }
    }
}

impl Logger {
    fn report_lost_lines(&self) {
        let lost = self.lost_lines.swap(0, Ordering::Relaxed);
        if lost == 0 {
            return;
        }

        let text = format!("{lost} log lines were lost because nobody was reading the log");
        if !write_record(&self.reader.format_record(Level::Warn, &text)) {
            self.lost_lines.fetch_add(lost, Ordering::Relaxed);
        }
    }
}

impl Reader {
    /// Returns what stands before the text of a line.
    fn begin_line(self, level: Level) -> String {
        match self {
            Self::Journald => format!("<{}>", syslog_severity(level)),
            Self::Other => format!("{} {level:<5} ", format_utc(wall_time())),
        }
    }

    /// Returns one line of at most [`MAX_LOG_RECORD_BYTES`].
    fn format_record(self, level: Level, text: &str) -> String {
        let mut record = self.begin_line(level);
        record.push_str(&text.replace('\n', " "));

        if record.len() >= MAX_LOG_RECORD_BYTES {
            while record.len() + "...\n".len() >= MAX_LOG_RECORD_BYTES {
                record.pop();
            }
            record.push_str("...");
        }
        record.push('\n');
        record
    }
}

/// Returns the severity number of syslog(3).
fn syslog_severity(level: Level) -> u8 {
    match level {
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    }
}

/// Writes a record without blocking. Returns false if that isn't possible.
fn write_record(record: &str) -> bool {
    let stderr = std::io::stderr();
    let mut fds = [PollFd::new(stderr.as_fd(), PollFlags::POLLOUT)];
    let is_writable = poll(&mut fds, PollTimeout::ZERO).is_ok_and(|count| count > 0);
    is_writable && nix::unistd::write(&stderr, record.as_bytes()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_are_utc_with_milliseconds() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_735_689_599_999, "2024-12-31T23:59:59.999Z"),
            (1_795_372_618_123, "2026-11-22T18:36:58.123Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(format_utc(Duration::from_millis(ms)), text);
        }
    }

    #[test]
    fn records_are_bounded_and_marked_for_the_journal() {
        assert_eq!(Reader::Journald.format_record(Level::Warn, "careful"), "<4>careful\n");
        assert!(Reader::Other.format_record(Level::Info, "x").ends_with("Z INFO  x\n"));
        let long = Reader::Other.format_record(Level::Info, &"ä".repeat(5000));
        assert!(long.len() <= MAX_LOG_RECORD_BYTES && long.ends_with("...\n"));
    }

    #[test]
    fn a_record_is_one_line() {
        let words = "a few words ".repeat(50);
        for reader in [Reader::Journald, Reader::Other] {
            let record = reader.format_record(Level::Warn, &format!("{words}and\nmore"));
            assert!(record.ends_with(&format!("{words}and more\n")), "{record}");
        }
    }
}
