//! Writes the lines of `log: all`, which can be thousands in a second.
//!
//! The forwarder only appends them to a buffer, and a thread of their own waits for the reader or
//! the disk. They never crowd out another line: they leave room in the reader's pipe or socket, and
//! stay below journald's limit.

use super::{MAX_LOG_RECORD_BYTES, Reader};
use kube_vip_balancer::FIRST_ERRORS_TARGET;
use kube_vip_sys::clock::{Instant, now};
use kube_vip_sys::tcp;
use log::{Level, Record};
use nix::sys::stat::{SFlag, fstat};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt::Write;
use std::io::{self, stderr};
use std::mem::take;
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, sleep};
use std::time::Duration;

/// About 30,000 lines, so that a move can end all connections of a node at once.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// The room for other lines that the flood has kept from being written.
const MAX_URGENT_BYTES: usize = 64 << 10;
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
/// Begins the lines that are written beyond [`JOURNAL_LINES`]. It is the level `notice`.
const JOURNAL_NOTICE: &str = "<5>";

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
    /// Ordinary lines, which go first.
    urgent: String,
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
    pub(super) fn add(&self, record: &Record) {
        let mut buffer = self.0.lock();
        self.0.wake_thread(&mut buffer);
        if buffer.lines.len() >= MAX_BUFFERED_BYTES {
            buffer.skipped += 1;
            return;
        }

        if self.0.reader == Reader::Journald && record.target() == FIRST_ERRORS_TARGET {
            buffer.lines += JOURNAL_NOTICE;
        } else {
            buffer.lines += &self.0.reader.begin_line(Level::Info);
        }
        let _ = writeln!(buffer.lines, "{}", record.args()); // writing to a String can't fail
    }

    /// Takes an ordinary line that can't be written now. A terminal doesn't tell how much room it has,
    /// so a flood can fill it. Returns false if too many wait.
    pub(super) fn add_urgent(&self, line: &str) -> bool {
        let mut buffer = self.0.lock();
        self.0.wake_thread(&mut buffer);

        let has_room = buffer.urgent.len() < MAX_URGENT_BYTES;
        if has_room {
            buffer.urgent += line;
        }
        has_room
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

    fn wake_thread(&self, buffer: &mut Buffer) {
        if !buffer.is_busy {
            buffer.is_busy = true;
            self.changed.notify_all();
        }
    }

    fn keep_writing(&self) {
        let mut journal = JournalBudget::default();
        let mut next_report = now();
        // A count that couldn't be written, as on a full disk. It waits for the next lines.
        let mut untold = 0;
        loop {
            drop(self.changed.wait_while(self.lock(), |buffer| !buffer.is_busy));
            sleep(BATCH_TIME);

            self.write_urgent_lines();
            let lines = take(&mut self.lock().lines);
            let newly_skipped = self.write_lines(&lines, &mut journal);

            let mut buffer = self.lock();
            buffer.skipped += newly_skipped + take(&mut untold);
            if buffer.skipped > 0 && (now() >= next_report || buffer.is_ending) {
                let skipped = take(&mut buffer.skipped);
                drop(buffer);
                if self.report_skipped(skipped).is_err() {
                    untold = skipped;
                }
                next_report = now() + REPORT_INTERVAL;
                buffer = self.lock();
            }

            buffer.is_busy =
                !buffer.lines.is_empty() || !buffer.urgent.is_empty() || buffer.skipped > 0;
            self.changed.notify_all();
        }
    }

    fn write_urgent_lines(&self) {
        let lines = take(&mut self.lock().urgent);
        for line in lines.split_inclusive('\n') {
            let _ = write_with_room_left(line); // if nothing can be written, nobody can be told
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
            self.write_urgent_lines();

            let count = piece.lines().count();
            let allowed: Cow<str> =
                if self.reader != Reader::Journald || journal.take(count as u32, now()) {
                    piece.into()
                } else {
                    piece
                        .split_inclusive('\n')
                        .filter(|line| line.starts_with(JOURNAL_NOTICE))
                        .collect()
                };

            let written = write_with_room_left(&allowed).map_or(0, |()| allowed.lines().count());
            skipped += (count - written) as u64;
        }
        skipped
    }

    fn report_skipped(&self, count: u64) -> io::Result<()> {
        let why = match self.reader {
            Reader::Journald => "because journald only accepts 10,000 lines in 30 s",
            Reader::Other => "because the log wasn't read or saved in time",
        };
        let text = format!("skipped {count} lines about connections, {why}");
        write_with_room_left(&self.reader.format_record(Level::Warn, &text))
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
