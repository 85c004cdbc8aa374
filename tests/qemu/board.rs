//! An emulated board: its emulator, its network connection to the bridge, and its console.

use super::STEP_TIMEOUT;
use super::machine::Machine;
use kube_vip_status::NodeStatus;
use lab::{LAB_DIR, sh, wait_for, wait_until};
use std::fs::File;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Stdio};

/// A board, switched on or off.
pub struct Board {
    machine: Machine,
    dir: PathBuf,
    number: u8,
    power: Option<(Child, ChildStdin)>,
}

impl Board {
    /// Creates board number 1, 2, 3, … with its own disk and a tap device on the bridge. It is
    /// still off.
    pub fn new(machine: Machine, dir: &Path, number: u8) -> Board {
        let board = Board { machine, dir: dir.to_owned(), number, power: None };
        sh(&format!(
            "ip tuntap add dev {tap} mode tap; ip link set {tap} master br0 up",
            tap = board.tap()
        ));
        sh(&format!(
            "cp --sparse=always {} {}",
            dir.join("disk.img").display(),
            board.disk().display()
        ));
        board
    }

    /// Returns the id of its node.
    pub fn id(&self) -> String {
        format!("n{}", self.number)
    }

    /// Returns the MAC address of its network adapter.
    pub fn mac(&self) -> [u8; 6] {
        [2, 0x99, 0, 0, 1, self.number]
    }

    fn tap(&self) -> String {
        format!("tap{}", self.number)
    }

    fn disk(&self) -> PathBuf {
        Path::new(LAB_DIR).join(format!("{}.img", self.id()))
    }

    fn monitor(&self) -> PathBuf {
        Path::new(LAB_DIR).join(format!("{}.monitor", self.id()))
    }

    /// Returns the path of its console log, which covers all its boots.
    fn console(&self) -> PathBuf {
        Path::new(LAB_DIR).join(format!("{}.log", self.id()))
    }

    /// Returns true if its emulator is running.
    pub fn is_on(&self) -> bool {
        self.power.is_some()
    }

    /// Switches it on.
    pub fn power_on(&mut self) {
        assert!(!self.is_on(), "{} is on", self.id());
        let mac = lab::net::mac_text(self.mac());
        let mut qemu = self.machine.emulator(&self.dir, &self.tap(), &mac, &self.disk());
        qemu.arg("-monitor").arg(format!("unix:{},server,nowait", self.monitor().display()));
        qemu.arg("-append").arg(format!(
            "console=ttyAMA0,115200 quiet panic=-1 BOARD_ADDRESS=10.99.0.1{}/24",
            self.number
        ));
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.console())
            .expect("the lab's directory is writable");
        let err = log.try_clone().expect("a file can be duplicated");
        let child = qemu.stdin(Stdio::piped()).stdout(log).stderr(err).spawn();
        let mut child = child.unwrap_or_else(|e| panic!("can't start {qemu:?}: {e}"));
        let orders = child.stdin.take().expect("its input is a pipe");
        self.power = Some((child, orders));
    }

    /// Waits until it has booted `boots` times, and returns what it reports about its kernel.
    pub fn booted(&self, boots: usize) -> String {
        wait_for(&format!("{} has booted", self.id()), STEP_TIMEOUT, || {
            assert!(
                !self.text().contains("@ failed"),
                "{} failed to boot: {}",
                self.id(),
                self.text()
            );
            nth_after(&self.text(), "@ booted ", boots - 1)
        })
    }

    /// Cuts the power: kills the emulator without any warning for the guest.
    pub fn cut_power(&mut self) {
        let (mut child, _) = self.power.take().expect("only a board that is on can lose its power");
        child.kill().expect("own child can be killed");
        child.wait().expect("own child can be waited for");
    }

    /// Pauses the machine together with its clock, and returns what resumes it.
    pub fn pause(&self) -> impl FnOnce() + use<> {
        let mut monitor = UnixStream::connect(self.monitor()).expect("the emulator runs");
        writeln!(monitor, "stop").expect("it reads its monitor");
        move || {
            writeln!(monitor, "cont").expect("it reads its monitor");
            // It drops the commands of a client that has left.
            monitor.shutdown(Shutdown::Write).expect("it is connected");
            let _ = monitor.read_to_end(&mut Vec::new());
        }
    }

    /// Disconnects it from the bridge. The guest's own link stays up.
    pub fn detach(&self) {
        sh(&format!("ip link set {} nomaster", self.tap()));
    }

    /// Undoes [`Self::detach`].
    pub fn attach(&self) {
        sh(&format!("ip link set {} master br0", self.tap()));
    }

    /// Sends a command to the console.
    pub fn say(&mut self, order: &str) {
        let (_, orders) = self.power.as_mut().expect("only a board that is on hears");
        writeln!(orders, "{order}").expect("the emulator reads the console");
    }

    /// Sends a command and waits for the reply `@ WORD …`. Returns the text after the word.
    pub fn ask(&mut self, order: &str, word: &str) -> String {
        let word = format!("@ {word}");
        let before = self.text().matches(&word).count();
        self.say(order);
        wait_for(&format!("{} answers {order:?} with {word:?}", self.id()), STEP_TIMEOUT, || {
            nth_after(&self.text(), &word, before)
        })
    }

    /// Returns its `kube-vip status`, or `None` if it doesn't respond.
    pub fn status(&mut self) -> Option<NodeStatus> {
        let answer = self.ask("status", "status ");
        serde_json::from_str(&answer).ok()
    }

    /// Shuts it down and waits until it has switched itself off. Returns the program's exit code.
    pub fn shut_down(&mut self) -> String {
        let code = self.ask("poweroff", "stopped ");
        let (mut child, _orders) = self.power.take().expect("it was on");
        wait_until(&format!("{} is off", self.id()), STEP_TIMEOUT, || {
            child.try_wait().expect("own child can be waited for").is_some()
        });
        code
    }

    /// Returns how often `line` has appeared on the console.
    pub fn lines_with(&self, line: &str) -> usize {
        self.text().matches(line).count()
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.console()).unwrap_or_default()).into_owned()
    }
}

impl Drop for Board {
    fn drop(&mut self) {
        // The console's file ends with the test's namespaces. Lines with `@` only answer the test.
        if std::thread::panicking() {
            println!("---- the console of {}", self.id());
            for line in self.text().lines().filter(|line| !line.starts_with('@')) {
                println!("{line}");
            }
        }

        if self.is_on() {
            self.cut_power();
        }
    }
}

/// Returns the rest of the line after the `n`th `word` (from 0), once the line is complete.
fn nth_after(text: &str, word: &str, n: usize) -> Option<String> {
    let (at, _) = text.match_indices(word).nth(n)?;
    let rest = &text[at + word.len()..];
    Some(rest[..rest.find('\n')?].trim_end().to_owned())
}
