//! Carries out the steps of a round, each on its own thread, so that they overlap.

use crate::nemesis::judge::{Check, Scope, Trouble};
use crate::nemesis::machine::{Machine, send};
use crate::nemesis::plan::{Dependency, Disk, Edit, Fault, Length, RouterFault, Step, Way};
use crate::nemesis::rng::Rng;
use crate::nemesis::setup::{self, ADDRESSES};
use crate::nemesis::world::World;
use lab::node::{with_node, without_node};
use lab::{ms, patient, secs, sh};
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::thread::sleep;
use std::time::Duration;

/// Something that only one fault at a time can use. A step is left out if it can't get its claims.
#[derive(Clone, Debug, PartialEq)]
pub enum Claim {
    /// A part of the node with this name.
    Part(String, &'static str),
    /// The configuration files.
    File,
}

/// Returns when all steps have ended.
pub fn play(world: &World, steps: &[Step]) {
    let is_timed = |step: &Step| matches!(step.length, Length::For(_));
    world.state().steps_left = steps.iter().filter(|step| is_timed(step)).count();
    std::thread::scope(|scope| {
        for step in steps {
            scope.spawn(move || {
                sleep(step.at);
                take_step(world, step);
                world.state().steps_left -= usize::from(is_timed(step));
            });
        }
    });
}

fn take_step(world: &World, step: &Step) {
    if let (Fault::Shell(line), "server") = (&step.fault, step.target.as_str()) {
        world.say(&format!("server: {}", step.fault));
        world.server.sh(line);
        return;
    }
    if let (Fault::TrustStatus, Length::For(time)) = (&step.fault, step.length) {
        wait_for_steps(world, 1);
        if !world.wait_for_promise(time) {
            return world.say("`status` promises nothing");
        }
    }
    let (id, fault) = (find_node(world, &step.target), &step.fault);
    let claims = claims(fault, &id);
    while !take_claims(world, &claims) {
        if step.length != Length::UntilFailover {
            return world.say(&format!("{id}: {fault} is left out, because of another fault"));
        }
        sleep(ms(50));
    }
    world.look_for_crashes(); // before a fault hides one
    world.say(&format!("{id}: {fault}"));
    let (from, machine) = (world.now(), world.state().members[&id].clone());
    inflict(world, &machine, fault, &|| match step.length {
        Length::For(time) => sleep(time),
        Length::Hiccup => sleep(world.plan.lease * 2 / 5),
        Length::Lasting => wait_for_steps(world, 0),
        Length::UntilFailover => {
            wait_for_steps(world, 0);
            world.wait_for_failover(&id);
        }
    });
    world.say(&format!("{id}: end of {fault}"));
    let is_lasting = fault.is_grave() || world.router.is_some() && fault.suspends_router();
    let until = (!is_lasting).then(|| world.now());
    let scope = match step.length {
        Length::Hiccup if matches!(fault, Fault::Silent | Fault::Cable) => Some(Scope::Frames),
        Length::Hiccup => None,
        _ => scope(world, fault, &id),
    };
    let trouble = scope.map(|scope| Trouble { scope, from, until });
    let mut state = world.state();
    state.troubles.extend(trouble);
    state.claims.retain(|claim| !claims.contains(claim));
}

/// Waits until only so many steps with a time are left.
fn wait_for_steps(world: &World, left: usize) {
    while world.state().steps_left > left {
        sleep(ms(50));
    }
}

/// Returns the node that a step means now, or n1 if there is no such holder or leader.
fn find_node(world: &World, target: &str) -> String {
    let name = match target.parse() {
        Ok(ip) => world.holders().remove(&ip),
        Err(_) if target == "leader" => Some(world.state().leader.clone()),
        Err(_) => Some(target.to_owned()),
    };
    name.filter(|name| world.plan.names().contains(name)).unwrap_or("n1".to_owned())
}

fn next_node(world: &World, id: &str) -> String {
    let names = world.plan.names();
    names.iter().find(|name| name.as_str() > id).unwrap_or(&names[0]).clone()
}

fn claims(fault: &Fault, id: &str) -> Vec<Claim> {
    use Fault::*;
    let part = |name| Claim::Part(id.to_owned(), name);
    match fault {
        // A node without a log refuses to start on a disk that it can't write.
        Power(Disk::Wiped | Disk::Damaged) => vec![part("program"), part("disk")],
        Kill(_) | Freeze(_) | Starve(_) | Restart | Power(_) | TrustStatus => vec![part("program")],
        // No fence is promised if it is deleted while the keeper can't act. See "What is not
        // covered" in docs/safety.md.
        FlushFirewall => vec![part("program")],
        LateDhcp => vec![part("program"), part("interface")],
        Cable | Flaps => vec![part("cable")],
        Service | FailsHere(_) | FailsEverywhere(_) => vec![part("service")],
        FlushAddresses | InterfaceDown => vec![part("interface")],
        FullDisk => vec![part("disk")],
        Cordon => vec![part("cordon")],
        Router(_) => vec![Claim::Part("router".to_owned(), "all")],
        Reload(_) | Grow => vec![Claim::File],
        Replace => vec![Claim::File, part("program")],
        Silent | Isolate(_) | Cut(_) | Loss(_) | DeleteState | Handover(_) | Shell(_) => vec![],
    }
}

fn take_claims(world: &World, claims: &[Claim]) -> bool {
    let mut state = world.state();
    let are_free = !claims.iter().any(|claim| state.claims.contains(claim));
    if are_free {
        state.claims.extend_from_slice(claims);
    }
    are_free
}

/// Returns what may lose its VIPs because of this fault.
fn scope(world: &World, fault: &Fault, id: &str) -> Option<Scope> {
    use Fault::*;
    match fault {
        _ if world.router.is_some() && fault.suspends_router() => {
            Some(Scope::Nodes(vec!["router".to_owned()]))
        }
        // Closed `spread` ports are noticed within a second, and such a move ends no connection.
        FailsEverywhere(_) if world.plan.has_spread => {
            let spread = ADDRESSES.iter().filter(|address| address.keys.starts_with("spread"));
            Some(Scope::Addresses(spread.map(|address| address.ip).collect()))
        }
        FlushFirewall | FullDisk | Reload(_) | Shell(_) | FailsEverywhere(_) => None,
        Grow | Replace => Some(Scope::Everything),
        Handover(n) => {
            let named = &ADDRESSES[*n];
            let moved =
                ADDRESSES.iter().filter(|a| a.ip == named.ip || a.is_in_group && named.is_in_group);
            Some(Scope::Addresses(moved.map(|address| address.ip).collect()))
        }
        Cut(_) => Some(Scope::Nodes(vec![id.to_owned(), next_node(world, id)])),
        _ => Some(Scope::Nodes(vec![id.to_owned()])),
    }
}

/// Begins the fault, calls `last`, and ends the fault.
fn inflict(world: &World, machine: &Machine, fault: &Fault, last: &dyn Fn()) {
    let ports = |is_meant: &dyn Fn(&str) -> bool| -> Vec<String> {
        world.machines().iter().filter(|m| is_meant(&m.id)).flat_map(|m| m.host.ports()).collect()
    };
    let (id, disk) = (machine.id.as_str(), &machine.disk);
    let drop_frames = |others: &[String], way, percent| {
        drop_frames(world, &machine.host.ports(), others, way, percent, last);
    };
    match fault {
        Fault::Kill(whom) => {
            let ending = machine.kill(*whom);
            last();
            machine.finish(ending);
            machine.start();
        }
        Fault::Freeze(whom) => {
            let pids = machine.pids(*whom);
            send(&pids, SIGSTOP);
            last();
            send(&pids, SIGCONT);
        }
        Fault::Starve(whom) => starve(&machine.pids(*whom), world.plan.lease, last),
        Fault::Restart => {
            machine.finish(machine.give_up());
            last();
            machine.start();
        }
        Fault::Power(state) => cut_power(machine, *state, last),
        Fault::TrustStatus => cut_power(machine, Disk::Kept, &|| world.expect_answers_without(id)),
        Fault::Cable => {
            machine.set_cable(false);
            last();
            machine.set_cable(true);
        }
        Fault::LateDhcp => boot_before_dhcp(machine, last),
        Fault::Flaps => flap(machine, world.plan.lease, last),
        Fault::Silent => drop_frames(&["p*".to_owned()], Way::Both, 100),
        Fault::Isolate(way) => drop_frames(&ports(&|other| other != id), *way, 100),
        Fault::Cut(way) => drop_frames(&ports(&|other| other == next_node(world, id)), *way, 100),
        Fault::Loss(percent) => drop_frames(&ports(&|other| other != id), Way::Both, *percent),
        Fault::Service => {
            machine.set_service(false);
            last();
            machine.set_service(true);
        }
        Fault::FailsHere(dependency) => {
            set_dependency(world, machine, *dependency, false);
            world.wait(world.plan.patience, || {
                let (ip, mut holders) = (dependency.address(), world.holders());
                let stays = holders.remove(&ip).is_none_or(|holder| holder == id);
                Vec::from_iter(stays.then(|| Check::Failover.fails(format!("{ip} stays on {id}"))))
            });
            set_dependency(world, machine, *dependency, true);
        }
        Fault::FailsEverywhere(dependency) => {
            // The holder is the first to fail, and the last to recover.
            let mut all = world.members();
            all.sort_by_key(|it| it.id != id);
            let set = |machine: &Machine, works| {
                set_dependency(world, machine, *dependency, works);
                sleep(ms(200));
            };
            all.iter().for_each(|machine| set(machine, false));
            last();
            all.iter().rev().for_each(|machine| set(machine, true));
        }
        Fault::FlushFirewall => {
            sleep(patient(secs(1))); // for a keeper that was frozen until now
            machine.sh(&format!("{} flush ruleset", world.nft.display()));
            world.state().firewall_flushes.push((world.now(), machine.host.clone()));
            sleep(patient(secs(1))); // before it may be frozen again
        }
        Fault::FlushAddresses => upset_interface(machine, "addr flush dev eth0 scope global", last),
        Fault::InterfaceDown => upset_interface(machine, "link set eth0 down", last),
        Fault::FullDisk => {
            sh(&format!("! cat /dev/zero > {disk}/filler"));
            last();
            sh(&format!("rm {disk}/filler"));
        }
        Fault::DeleteState => drop(sh(&format!("find {disk}/lib -mindepth 1 -delete || true"))),
        Fault::Reload(edit) => reload(world, machine, *edit),
        Fault::Handover(n) => {
            world.command(machine, &["handover", &ADDRESSES[*n].ip.to_string()]);
        }
        Fault::Cordon => {
            world.command(machine, &["cordon"]);
            last();
            insist(world, &["uncordon", id]);
        }
        Fault::Grow => grow(world, last),
        Fault::Replace => replace(world, machine),
        Fault::Router(fault) => upset_router(world, *fault, last),
        Fault::Shell(line) => {
            machine.sh(line);
            last();
        }
    }
}

fn set_dependency(world: &World, machine: &Machine, dependency: Dependency, works: bool) {
    match dependency {
        Dependency::Service => machine.set_service(works),
        Dependency::Backend => {
            let verb = if works { "del" } else { "add" };
            world.server.sh(&format!("ip route {verb} blackhole {}", machine.host.ip4()));
        }
    }
}

fn starve(pids: &[i32], lease: Duration, last: &dyn Fn()) {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut rng = Rng::new(0);
            while !is_over.load(SeqCst) {
                send(pids, SIGSTOP);
                sleep(lease.mul_f64(0.1 + 1.3 * rng.unit()));
                send(pids, SIGCONT);
                sleep(ms(rng.within(1, 30)));
            }
        });
        last();
        is_over.store(true, SeqCst);
    });
}

fn flap(machine: &Machine, lease: Duration, last: &dyn Fn()) {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut rng = Rng::new(0);
            while !is_over.load(SeqCst) {
                machine.set_cable(false);
                sleep(lease.mul_f64(rng.unit()));
                machine.set_cable(true);
                sleep(ms(rng.within(10, 1000)));
            }
        });
        last();
        is_over.store(true, SeqCst);
    });
}

fn boot_before_dhcp(machine: &Machine, last: &dyn Fn()) {
    machine.power_off();
    last();
    machine.power_on();

    std::thread::scope(|scope| {
        upset_interface(machine, "addr flush dev eth0 scope global", &|| {
            scope.spawn(|| machine.start());
            sleep(secs(3));
        });
    });
}

fn cut_power(machine: &Machine, disk: Disk, last: &dyn Fn()) {
    machine.power_off();
    let action = match disk {
        Disk::Kept => "-false",
        Disk::Wiped => "-delete",
        Disk::Damaged => r#"-type f -exec sh -c 'truncate -s $(($(wc -c < "$0") / 2)) "$0"' {} \;"#,
    };
    sh(&format!("find {}/lib -mindepth 1 {action}", machine.disk));
    last();
    machine.power_on();
    machine.add_routes();
    machine.start();
}

/// The switch drops so many percent of the frames between the ports `own` and the `others`.
fn drop_frames(
    world: &World,
    own: &[String],
    others: &[String],
    way: Way,
    percent: u8,
    last: &dyn Fn(),
) {
    static TABLES: AtomicU32 = AtomicU32::new(0);
    let (nft, table) = (world.nft.display(), TABLES.fetch_add(1, SeqCst));
    let rule = |from: &str, to: &str| {
        format!("iifname \"{from}\" oifname \"{to}\" numgen random mod 101 <= {percent} drop; ")
    };
    let mut rules = String::from("type filter hook forward priority 0; ");
    for own in own {
        for other in others {
            if way != Way::In {
                rules += &rule(own, other);
            }
            if way != Way::Out {
                rules += &rule(other, own);
            }
        }
    }
    sh(&format!("{nft} 'table bridge t{table} {{ chain frames {{ {rules} }}; }}'"));
    last();
    sh(&format!("{nft} delete table bridge t{table}"));
}

fn upset_interface(machine: &Machine, words: &str, last: &dyn Fn()) {
    // `ip addr flush` fails if the program removes a VIP at the same time.
    machine.sh(&format!("ip {words} || true"));
    last();
    let (four, six) = (machine.host.ip4(), machine.host.ip6());
    machine.sh(&format!(
        "ip link set eth0 up; ip addr replace {four}/24 dev eth0; ip addr replace {six}/64 dev eth0"
    ));
    machine.add_routes();
}

/// How long a test of the router takes.
const ROUTER_TEST_TIME: Duration = Duration::from_secs(9);

fn upset_router(world: &World, fault: RouterFault, last: &dyn Fn()) {
    let (Some(router), nft) = (&world.router, world.nft.display()) else { return };
    match fault {
        RouterFault::Down => {
            drop_frames(world, &router.ports(), &["p*".to_owned()], Way::Both, 100, last);
            router.sh("ip neigh flush all");
        }
        RouterFault::Forgets => {
            let mut flush = std::process::Command::new("sh");
            flush.args(["-c", "while sleep 0.4; do ip neigh flush all; done"]);
            let _flushing = router.spawn("router", &flush);
            last();
        }
        RouterFault::LimitsPings => {
            let rule = "meta l4proto { icmp, icmpv6 } limit rate over 5/second drop";
            router.sh(&format!("{nft} 'table inet t {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}'"));
            last();
            router.sh(&format!("{nft} delete table inet t"));
        }
    }
    // A test that has begun meanwhile still fails, and nothing shows that before its end.
    sleep(ROUTER_TEST_TIME);
}

/// Edits the file on this machine only, and reloads it. The files differ until the round has ended.
fn reload(world: &World, machine: &Machine, edit: Edit) {
    world.state().revision += 1;
    let revision = world.state().revision;
    world.use_file(machine, &setup::edited(&machine.read_file(), edit, world.plan.lease, revision));
}

/// Types a command on one node after the other, until it succeeds.
fn insist(world: &World, words: &[&str]) {
    let mut turns = 0..;
    world.wait(world.plan.patience + secs(20), || {
        let members = world.members();
        let machine = &members[turns.next().unwrap_or_default() % members.len()];
        world.repair_log();
        let has_worked = world.is_running(machine) && world.command(machine, words);
        let text = format!("`kube-vip {}` has not worked", words.join(" "));
        Vec::from_iter((!has_worked).then(|| Check::Heals.fails(text)))
    });
}

/// Changes the entry of the node `id` on all other nodes, and repeats `reload` until it succeeds.
fn edit_nodes(world: &World, id: &str, edit: impl Fn(String) -> String) -> bool {
    world.wait(world.plan.patience + secs(20), || {
        world.repair_log();
        let others = world.members().into_iter().filter(|machine| machine.id != id);
        let failed = others.filter(|machine| !world.use_file(machine, &edit(machine.read_file())));
        failed
            .map(|it| Check::Heals.fails(format!("`reload` has not worked on {}", it.id)))
            .collect()
    })
}

/// Lists a new machine on all nodes, gives it the file of one of them, and starts it.
fn join(world: &World, new: &Machine) -> bool {
    let is_listed = edit_nodes(world, &new.id, |text| with_node(text, &new.id, &new.host));
    if let Some(other) = world.members().iter().find(|it| it.id != new.id).filter(|_| is_listed) {
        new.write_file(&other.read_file()).expect("the disk is empty");
        new.start();
    }
    is_listed
}

fn grow(world: &World, last: &dyn Fn()) {
    let guest = world.add_machine(None);
    if join(world, &guest) {
        last();
        insist(world, &["cordon", &guest.id]);
        edit_nodes(world, &guest.id, |text| without_node(text, &guest.id));
    }
    guest.power_off();
}

fn replace(world: &World, old: &Machine) {
    if world.plan.witness.as_ref() != Some(&old.id) {
        old.power_off();
        world.state().unapplied.remove(&old.id);
        if world.router.is_some() {
            insist(world, &["node", "recover", "--yes"]);
        }
        let new = world.add_machine(Some(&old.id));
        join(world, &new);
        world.state().members.insert(new.id.clone(), new);
    }
}
