//! Writes the lines of `log: all`, which can be thousands in a second.
//!
//! The forwarder only appends them to a buffer, and a thread of their own waits for the reader or
//! the disk. They never crowd out another line: they leave room in the reader's pipe or socket, and
//! stay below journald's limit.

use super::{MAX_LOG_RECORD_BYTES, Reader};
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::tcp;
use log::Level;
use nix::sys::stat::{SFlag, fstat};
use std::collections::VecDeque;
use std::fmt::{Arguments, Write};
use std::io::{self, stderr};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, sleep};
use std::time::Duration;

/// About 30,000 lines, so that a move can end all connections of a node at once.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// Lines are collected for this long, which saves system calls and wake-ups.
const BATCH_TIME: Duration = Duration::from_millis(20);
/// Nothing is written while this much waits for the reader: a quarter of a pipe.
const MAX_UNREAD_BYTES: u32 = 16 << 10;
/// The first pause while the reader is behind. It doubles up to [`BATCH_TIME`].
const FIRST_PAUSE: Duration = Duration::from_micros(250);
/// How often the number of skipped lines is logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long the end of the process waits for a reader that hangs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// By default, journald accepts 10,000 lines of a service in 30 s (journald.conf(5)).
const JOURNAL_INTERVAL: Duration = Duration::from_secs(30);
const JOURNAL_LINES: u32 = 8000;

/// The end that the forwarder writes to.
pub(super) struct FloodWriter(Arc<Shared>);

struct Shared {
    reader: Reader,
    buffer: Mutex<Buffer>,
    /// The thread has got work, or has finished it.
    changed: Condvar,
}

#[derive(Default)]
struct Buffer {
    lines: String,
    /// Lines that have found no room, and that the log hasn't mentioned yet.
    skipped: u64,
    /// The thread has something to write.
    is_busy: bool,
    /// The process is about to end.
    is_ending: bool,
}

impl FloodWriter {
    pub(super) fn start(reader: Reader) -> io::Result<Self> {
        let shared = Arc::new(Shared { reader, buffer: Mutex::default(), changed: Condvar::new() });
        let of_thread = shared.clone();
        thread::Builder::new().name("log".into()).spawn(move || of_thread.keep_writing())?;
        Ok(Self(shared))
    }

    /// Adds a line. Never waits for the reader.
    pub(super) fn add(&self, text: &Arguments) {
        let mut buffer = self.0.lock();
        if buffer.lines.len() < MAX_BUFFERED_BYTES {
            buffer.lines += &self.0.reader.begin_line(Level::Info);
            let _ = writeln!(buffer.lines, "{text}"); // writing to a String can't fail
        } else {
            buffer.skipped += 1;
        }

        if !buffer.is_busy {
            buffer.is_busy = true;
            self.0.changed.notify_all();
        }
    }

    /// Waits until all lines are written, or for [`FLUSH_TIMEOUT`].
    pub(super) fn flush(&self) {
        let mut buffer = self.0.lock();
        buffer.is_ending = true;
        drop(self.0.changed.wait_timeout_while(buffer, FLUSH_TIMEOUT, |buffer| buffer.is_busy));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep_writing(&self) {
        let mut journal = JournalBudget::default();
        let mut next_report = now();
        loop {
            drop(self.changed.wait_while(self.lock(), |buffer| !buffer.is_busy));
            sleep(BATCH_TIME);

            let lines = std::mem::take(&mut self.lock().lines);
            let newly_skipped = self.write_lines(&lines, &mut journal);

            let mut buffer = self.lock();
            buffer.skipped += newly_skipped;
            if buffer.skipped > 0 && (now() >= next_report || buffer.is_ending) {
                let skipped = std::mem::take(&mut buffer.skipped);
                drop(buffer);
                self.report_skipped(skipped);
                next_report = now() + REPORT_INTERVAL;
                buffer = self.lock();
            }

            buffer.is_busy = !buffer.lines.is_empty() || buffer.skipped > 0;
            self.changed.notify_all();
        }
    }

    /// Returns how many of the lines were skipped.
    fn write_lines(&self, mut lines: &str, journal: &mut JournalBudget) -> u64 {
        let mut skipped = 0;
        // Each write has whole lines, and is short enough that no other line gets in between.
        while let Some(last_byte) =
            lines[..lines.floor_char_boundary(MAX_LOG_RECORD_BYTES)].rfind('\n')
        {
            let (piece, rest) = lines.split_at(last_byte + 1);
            lines = rest;

            let count = piece.lines().count() as u32;
            let is_allowed = self.reader != Reader::Journald || journal.take(count, now());
            if !is_allowed || write_with_room_left(piece).is_err() {
                skipped += u64::from(count);
            }
        }
        skipped
    }

    fn report_skipped(&self, count: u64) {
        let why = match self.reader {
            Reader::Journald => "because journald only accepts 10,000 lines in 30 s",
            Reader::Other => "because the log wasn't read or saved fast enough",
        };
        let text = format!("skipped {count} lines about connections, {why}");
        // If nothing can be written, nobody can be told.
        let _ = write_with_room_left(&self.reader.format_record(Level::Warn, &text));
    }
}

/// Waits until the reader has caught up, and then writes. So the other threads and the keeper, which
/// never wait, always find room for their lines.
fn write_with_room_left(text: &str) -> io::Result<()> {
    let mut pause = FIRST_PAUSE;
    while count_unread_bytes() >= MAX_UNREAD_BYTES {
        sleep(pause);
        pause = BATCH_TIME.min(pause * 2);
    }

    // `Stderr` has a lock, for which the other threads would wait.
    let mut rest = text.as_bytes();
    while !rest.is_empty() {
        rest = &rest[nix::unistd::write(stderr(), rest)?..];
    }
    Ok(())
}

/// Returns how much of the log waits for its reader. That is 0 for a file.
fn count_unread_bytes() -> u32 {
    let log = stderr();
    let is_pipe =
        fstat(&log).is_ok_and(|stat| stat.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFIFO.bits());
    if is_pipe { tcp::count_unread(log.as_fd()) } else { tcp::count_undelivered(log.as_fd()) }
}

/// Keeps the lines of any [`JOURNAL_INTERVAL`] within [`JOURNAL_LINES`], wherever journald's own
/// intervals begin. Pure.
#[derive(Default)]
struct JournalBudget {
    /// The time and the number of lines of each recent write, the oldest first.
    writes: VecDeque<(Instant, u32)>,
    total: u32,
}

impl JournalBudget {
    /// Returns true if so many lines may be written now.
    fn take(&mut self, lines: u32, now: Instant) -> bool {
        while let Some((_, old)) = self.writes.pop_front_if(|(at, _)| now > *at + JOURNAL_INTERVAL)
        {
            self.total -= old;
        }
        if self.total + lines > JOURNAL_LINES {
            return false;
        }

        self.total += lines;
        self.writes.push_back((now, lines));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers so many lines every 20 ms for two minutes. Returns how many were allowed each time.
    fn offer(lines: u32) -> Vec<u32> {
        let mut budget = JournalBudget::default();
        let take = |turn| {
            if budget.take(lines, Instant::default() + BATCH_TIME * turn) { lines } else { 0 }
        };
        (0..6000).map(take).collect()
    }

    #[test]
    fn journald_gets_200_lines_a_second_and_always_has_room_for_others() {
        assert!(offer(4).iter().all(|allowed| *allowed == 4));

        let flood = offer(40);
        let in_30_secs = flood.windows(1500).map(|turns| turns.iter().sum::<u32>());
        assert_eq!(in_30_secs.max(), Some(8000));
        assert!(flood.iter().sum::<u32>() > 30_000, "lines are written again");
    }
}
