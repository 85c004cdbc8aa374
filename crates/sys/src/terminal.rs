//! A full-screen terminal that reads single keys.

use std::fs::File;
use std::io::{self, Read, Write};
use std::mem;
use std::os::fd::AsRawFd;

/// Switches to the alternate screen, hides the cursor and disables line wrapping.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The terminal in full-screen mode. Dropping it restores the previous screen and settings.
pub struct Terminal {
    file: File,
    original_settings: libc::termios,
}

impl Terminal {
    /// Opens the controlling terminal of this process. Fails with ENXIO if there is none.
    pub fn open() -> io::Result<Self> {
        let file = File::options().read(true).write(true).open("/dev/tty")?;
        // SAFETY: termios consists of integers and arrays of them, for which zero is valid.
        let mut original_settings: libc::termios = unsafe { mem::zeroed() };
        // SAFETY: `original_settings` is a complete termios, which the call fills.
        super::check(unsafe { libc::tcgetattr(file.as_raw_fd(), &mut original_settings) })?;
        let terminal = Self { file, original_settings };
        let mut settings = original_settings;
        settings.c_lflag &= !(libc::ICANON | libc::ECHO | libc::ISIG);
        (settings.c_cc[libc::VMIN], settings.c_cc[libc::VTIME]) = (0, 10); // tenths of a second
        terminal.apply_settings(&settings);
        (&terminal.file).write_all(ENTER_SCREEN.as_bytes())?;
        Ok(terminal)
    }

    /// Waits up to a second for a key. Ctrl-C is returned like any other key.
    pub fn read_key(&self) -> io::Result<Option<u8>> {
        let mut key = [0];
        Ok(((&self.file).read(&mut key)? > 0).then_some(key[0]))
    }

    /// Replaces the screen's content. Lines that don't fit overwrite the last line.
    pub fn draw_text(&self, text: &str) -> io::Result<()> {
        let line = |(n, line)| format!("\x1b[{};1H{line}\x1b[K", n + 1);
        let lines: String = text.lines().enumerate().map(line).collect();
        (&self.file).write_all((lines + "\x1b[J").as_bytes())
    }

    fn apply_settings(&self, settings: &libc::termios) {
        // SAFETY: `settings` is a complete termios, which the call only reads. It fails only if the
        // terminal was closed.
        unsafe { libc::tcsetattr(self.file.as_raw_fd(), libc::TCSAFLUSH, settings) };
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = (&self.file).write_all(LEAVE_SCREEN.as_bytes());
        self.apply_settings(&self.original_settings);
    }
}
