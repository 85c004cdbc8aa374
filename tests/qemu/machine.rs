//! The kinds of boards, with their emulators and devices.

use std::path::Path;
use std::process::Command;

/// An emulated machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    /// 64-bit ARM with virtio devices.
    Virt,
    /// 32-bit ARM (v7) with virtio devices.
    Armv7,
}

impl Machine {
    /// Returns the machine with this name from the command line.
    pub fn named(name: &str) -> Result<Machine, String> {
        match name {
            "virt" => Ok(Machine::Virt),
            "armv7" => Ok(Machine::Armv7),
            other => Err(format!("no machine {other:?}: virt or armv7")),
        }
    }

    /// Returns the command of the emulator with its devices. `disk` is the board's own copy.
    pub fn emulator(self, dir: &Path, tap: &str, mac: &str, disk: &Path) -> Command {
        let (program, cpu) = match self {
            Machine::Virt => ("qemu-system-aarch64", "cortex-a53"),
            Machine::Armv7 => ("qemu-system-arm", "cortex-a15"),
        };
        let mut qemu = Command::new(program);
        qemu.args(["-M", "virt", "-cpu", cpu, "-m", "128"]);
        qemu.args(["-display", "none", "-serial", "stdio", "-no-reboot"]);
        qemu.arg("-kernel").arg(dir.join("kernel")).arg("-initrd").arg(dir.join("initrd"));
        qemu.args(["-netdev", &format!("tap,id=net,ifname={tap},script=no,downscript=no")]);
        qemu.args(["-device", &format!("virtio-net-device,netdev=net,mac={mac}")]);
        qemu.args(["-drive", &format!("if=none,id=disk,format=raw,file={}", disk.display())]);
        qemu.args(["-device", "virtio-blk-device,drive=disk"]);
        qemu
    }
}
