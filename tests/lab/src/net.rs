//! The bridge and its hosts. Each host is a network namespace with one interface, `eth0`.

use super::{Process, sh, wait_until};
use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::SockaddrStorage;
use std::cell::Cell;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

/// The IPv4 VIP in every lab, outside the range of the hosts.
pub const VIP4: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 100);
/// The IPv6 VIP in every lab.
pub const VIP6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, 0x100);

/// A bridge in the test's own namespace, to which hosts can be connected.
pub struct Lab {
    hosts: Cell<u8>,
}

/// A machine on the bridge. Cheap to clone. It exists until the test ends.
#[derive(Clone)]
pub struct Host {
    inner: Arc<HostData>,
}

struct HostData {
    name: String,
    number: u8,
    has_wifi: bool,
}

impl Lab {
    /// Creates the bridge. Call once per test, inside its namespaces.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Lab {
        // No snooping, because a real unmanaged switch floods multicast too. No IPv6 on the bridge
        // itself, because it is a switch and not a host.
        run_ip(
            "link set lo up
                link add br0 type bridge stp_state 0 forward_delay 0 mcast_snooping 0",
        );
        sh("echo 1 > /proc/sys/net/ipv6/conf/br0/disable_ipv6; exec ip link set br0 up");
        Lab { hosts: Cell::new(0) }
    }

    /// Creates a host that isn't connected to the bridge. The caller adds its interfaces and
    /// addresses.
    pub fn separate_host(name: &str) -> Host {
        sh(&format!("mkdir -p /run/netns; ip netns add {name}; ip -n {name} link set lo up"));
        Host { inner: Arc::new(HostData { name: name.to_owned(), number: 0, has_wifi: false }) }
    }

    /// Connects a new host with the addresses 10.99.0.N/24 and fd00:99::N/64 and the MAC
    /// 02:99:00:00:00:N. N starts at 1.
    pub fn host(&self, name: &str) -> Host {
        self.connect(name, false)
    }

    /// Connects a host that also has wlan0 in the same network, as a Raspberry Pi often does. There its
    /// addresses end with N + 170, and its routes have a higher metric.
    pub fn pi(&self, name: &str) -> Host {
        self.connect(name, true)
    }

    fn connect(&self, name: &str, has_wifi: bool) -> Host {
        let number = self.hosts.get() + 1;
        assert!(number < 100, "the VIP is host number 100");
        self.hosts.set(number);
        let host = Host { inner: Arc::new(HostData { name: name.to_owned(), number, has_wifi }) };
        host.power_on();
        host
    }
}

impl Host {
    /// Returns the name of the host and of its network namespace.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns its IPv4 address.
    pub fn ip4(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 99, 0, self.inner.number)
    }

    /// Returns its IPv6 address.
    pub fn ip6(&self) -> Ipv6Addr {
        Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, self.inner.number.into())
    }

    /// Returns the MAC address of its eth0.
    pub fn mac(&self) -> [u8; 6] {
        [2, 0x99, 0, 0, 0, self.inner.number]
    }

    /// Returns the name of its port on the bridge.
    pub fn port(&self) -> String {
        format!("p{}", self.inner.number)
    }

    /// Returns the IPv4 address of its wlan0.
    pub fn wifi_ip4(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 99, 0, self.inner.number + 170)
    }

    /// Returns the MAC address of its wlan0.
    pub fn wifi_mac(&self) -> [u8; 6] {
        [2, 0x99, 0, 0, 1, self.inner.number]
    }

    /// Returns the names of its ports on the bridge: that of the cable, and that of its Wi-Fi.
    pub fn ports(&self) -> Vec<String> {
        let mut ports = vec![self.port()];
        if self.inner.has_wifi {
            ports.push(self.wifi_port());
        }
        ports
    }

    pub fn wifi_port(&self) -> String {
        format!("{}w", self.port())
    }

    /// Creates its namespace and connects it to the bridge: at first, and after [`Self::power_off`].
    pub fn power_on(&self) {
        let name = self.name();
        let number = self.inner.number;
        sh(&format!("exec ip netns add {name}"));

        // Set before eth0 arrives, so that addresses are usable immediately, even link-local ones.
        let setting = "/proc/sys/net/ipv6/conf/default/accept_dad";
        self.enter(|| std::fs::write(setting, "0")).expect("the host has IPv6");

        let mac = mac_text(self.mac());
        run_ip(&format!(
            "link add p{number} type veth peer name eth0 netns {name} address {mac}
             link set p{number} master br0 up"
        ));
        self.enter(|| {
            run_ip(&format!(
                "link set lo up
                 addr add {}/24 dev eth0
                 addr add {}/64 dev eth0 nodad
                 link set eth0 up",
                self.ip4(),
                self.ip6()
            ));
            wait_until(&format!("eth0 of {name} is up"), Duration::from_secs(10), || {
                run_ip("link show eth0").contains("state UP")
            });
        });

        if self.inner.has_wifi {
            self.connect_wifi();
        }
    }

    fn connect_wifi(&self) {
        let port = self.wifi_port();
        run_ip(&format!(
            "link add {port} type veth peer name wlan0 netns {} address {}
             link set {port} master br0 up",
            self.name(),
            mac_text(self.wifi_mac())
        ));

        let [.., number] = self.wifi_ip4().octets();
        self.enter(|| {
            run_ip(&format!(
                "addr add 10.99.0.{number}/24 dev wlan0 metric 600
                 addr add fd00:99::{number:x}/64 dev wlan0 metric 600 nodad
                 link set wlan0 up"
            ))
        });
    }

    /// Gives it another MAC address and link-local address, as a new machine with its other addresses
    /// would have, and announces that. [`Self::mac`] is outdated then.
    pub fn replace_hardware(&self) {
        let mac = mac_text([2, 0x98, 0, 0, fastrand::u8(..), fastrand::u8(..)]);
        self.sh(&format!(
            "cd /proc/sys/net
             for flag in ipv4/conf/eth0/arp_notify ipv6/conf/eth0/ndisc_notify ipv6/conf/eth0/keep_addr_on_down
             do echo 1 > $flag; done
             ip link set eth0 down; ip link set eth0 address {mac}; ip link set eth0 up"
        ));
    }

    /// Ends its processes, which can't tell anybody, and forgets all that its kernel knew.
    pub fn power_off(&self) {
        let name = self.name();
        let ports = self.ports().join(" ");
        sh(&format!(
            "kill -STOP $(ip netns pids {name}) 2>/dev/null || true
             for port in {ports}; do ip link del $port; done
             kill -KILL $(ip netns pids {name}) 2>/dev/null || true
             ip netns del {name}"
        ));
    }

    /// Runs a shell line on this host, like [`super::sh`].
    #[track_caller]
    pub fn sh(&self, line: &str) -> String {
        let out = self.run(Command::new("sh").args(["-ec", line]));
        let text = String::from_utf8_lossy(&out.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert!(
            out.status.success(),
            "`{line}` on {} failed: {}\n{text}{stderr}",
            self.name(),
            out.status
        );
        text
    }

    /// Runs a program on this host and waits for it, whether it succeeds or not.
    #[track_caller]
    pub fn run(&self, command: &Command) -> Output {
        let mut command = self.on_host(command);
        command.output().unwrap_or_else(|e| panic!("can't start {command:?}: {e}"))
    }

    /// Starts a program on this host. The process id is that of the program itself. Its output goes
    /// to `<name>.log`.
    pub fn spawn(&self, name: &str, command: &Command) -> Process {
        Process::start(self.on_host(command), name)
    }

    /// Uses `ip netns exec` rather than just setns, because it also mounts the /sys of the
    /// namespace, like on a real host. It then replaces itself with the program.
    fn on_host(&self, command: &Command) -> Command {
        let mut wrapped = Command::new("ip");
        wrapped
            .args(["netns", "exec", self.name()])
            .arg(command.get_program())
            .args(command.get_args());
        for (key, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(key, value),
                None => wrapped.env_remove(key),
            };
        }
        if let Some(dir) = command.get_current_dir() {
            wrapped.current_dir(dir);
        }
        wrapped
    }

    /// Runs `body` on a thread in this host's network namespace. Sockets that it opens stay in that
    /// namespace and can be returned.
    pub fn enter<R: Send>(&self, body: impl FnOnce() -> R + Send) -> R {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.join_namespace();
                body()
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Moves the calling thread into this host's network namespace permanently.
    pub fn join_namespace(&self) {
        let file =
            File::open(format!("/run/netns/{}", self.name())).expect("the host's namespace exists");
        setns(file, CloneFlags::CLONE_NEWNET).expect("root of the namespace may enter it");
    }

    /// Adds `ip` to eth0, as an administrator would, and returns when the host answers for it.
    #[track_caller]
    pub fn add_address(&self, ip: impl Into<IpAddr>) {
        let ip = ip.into();
        let IpAddr::V6(ip) = ip else {
            self.sh(&format!("ip address add {ip}/24 dev eth0"));
            return;
        };
        self.sh(&format!("ip address add {ip}/64 dev eth0 nodad"));

        // Even with `nodad`, the kernel only joins the address's solicited-node group later.
        let [.., high, low] = ip.segments();
        let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low).to_string();
        wait_until(&format!("{} listens for {ip}", self.name()), Duration::from_secs(10), || {
            self.sh("ip maddress show dev eth0").split_whitespace().any(|word| word == group)
        });
    }

    /// Returns true if the kernel has `ip` on eth0. This doesn't rely on any daemon.
    pub fn has(&self, ip: impl Into<IpAddr>) -> bool {
        let has_power = std::path::Path::new("/run/netns").join(self.name()).exists();
        if !has_power {
            return false;
        }
        let ip = ip.into();
        let is_wanted = |address: SockaddrStorage| match ip {
            IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|found| found.ip() == ip),
            IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|found| found.ip() == ip),
        };

        self.enter(|| {
            let mut entries = getifaddrs().expect("the kernel lists its addresses");
            entries.any(|entry| {
                // The name of an IPv4 address is its label, such as `eth0:1`.
                let interface = entry.interface_name.split(':').next();
                interface == Some("eth0") && entry.address.is_some_and(is_wanted)
            })
        })
    }

    /// Returns what the kernel shows about `ip` on eth0 (lifetimes, flags, protocol), or an empty
    /// string if the address isn't there.
    pub fn show(&self, ip: impl Into<IpAddr>) -> String {
        self.sh(&format!("ip -d -o addr show dev eth0 to {}", ip.into()))
    }

    /// Returns the MAC address for `ip` in this host's neighbour table, or an empty string.
    pub fn neighbour(&self, ip: impl Into<IpAddr>) -> String {
        let text = self.sh(&format!("ip neigh show to {} dev eth0", ip.into()));
        let mut words = text.split_whitespace().skip_while(|word| *word != "lladdr").skip(1);
        words.next().unwrap_or_default().to_owned()
    }

    /// Unplugs the cable: the switch port goes down and the host loses its carrier.
    pub fn unplug(&self) {
        sh(&format!("ip link set p{} down", self.inner.number));
    }

    /// Plugs the cable back in.
    pub fn plug(&self) {
        sh(&format!("ip link set p{} up", self.inner.number));
    }

    /// Cuts the host off while its carrier stays up: the port is removed from the bridge.
    pub fn detach(&self) {
        for port in self.ports() {
            sh(&format!("ip link set {port} nomaster"));
        }
    }

    /// Undoes [`Self::detach`].
    pub fn attach(&self) {
        for port in self.ports() {
            sh(&format!("ip link set {port} master br0"));
        }
    }

    /// Drops every frame that comes from `other`. Frames in the other direction and those of other
    /// hosts still arrive.
    ///
    /// The frames are redirected to a bridge without ports, because some kernels have tc's `mirred`
    /// action but not `drop`.
    pub fn block_frames_from(&self, other: &Host) {
        let port = self.inner.number;
        // The source MAC begins 8 bytes before the network header.
        let [a, b, c, d, e, f] = other.mac();
        sh(&format!(
            "ip link show void >/dev/null 2>&1 || ip link add void type bridge; ip link set void up
             tc qdisc show dev p{port} | grep -q clsact || tc qdisc add dev p{port} clsact
             tc filter add dev p{port} egress protocol all u32 match u32 0x{a:02x}{b:02x}{c:02x}{d:02x} 0xffffffff at -8 \\
                match u32 0x{e:02x}{f:02x}0000 0xffff0000 at -4 action mirred egress redirect dev void"
        ));
    }

    /// Undoes [`Self::block_frames_from`] for all other hosts.
    pub fn unblock_frames(&self) {
        sh(&format!("tc qdisc del dev p{} clsact 2>/dev/null || true", self.inner.number));
    }
}

/// Runs a command of ip(8) for each line, in the network namespace of the calling thread. One process
/// for all is much faster than one for each.
fn run_ip(lines: &str) -> String {
    sh(&format!("exec ip -batch - <<END\n{lines}\nEND"))
}

/// Formats a MAC address as ip(8) does.
pub fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|b| format!("{b:02x}")).join(":")
}
