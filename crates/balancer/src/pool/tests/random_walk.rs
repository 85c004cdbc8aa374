//! Random sequences of connections, checks and reloads, after each of which the pool must be
//! consistent.

use super::*;
use fastrand::Rng;
use kube_vip_config::BackendConfig;

struct OpenConnection {
    slot: u16,
    backend: SocketAddr,
    is_connecting: bool,
}

#[test]
fn connections_are_counted_correctly_in_any_sequence() {
    for seed in 0..40 {
        let balance =
            [BalancePolicy::RoundRobin, BalancePolicy::LeastConnections, BalancePolicy::SourceHash]
                [seed as usize % 3];
        let mut rig = Rig::new(balance, random_backends(&mut Rng::with_seed(seed)));
        let (mut random, mut open) = (Rng::with_seed(seed), Vec::new());
        for step in 0..2000 {
            random_step(&mut rig, &mut random, &mut open);
            check_pool(&rig, &open, &format!("seed {seed}, step {step}"));
        }
        for connection in open {
            rig.pool.on_connection_closed(connection.slot);
        }
        assert!(
            rig.pool.backends().all(|backend| backend.open_connections == 0 && !backend.draining),
            "seed {seed}: a backend without connections is still draining"
        );
    }
}

fn random_backends(random: &mut Rng) -> Vec<BackendConfig> {
    let included: Vec<_> = (0..8).filter(|_| random.u64(..2) == 0).collect();
    let random_backend = |i| BackendConfig {
        backup: random.u64(..4) == 0,
        max_connections: (random.u64(..2) == 0).then(|| 1 + random.u64(..4) as u32),
        ..backend(i, [0, 1, 1, 1, 5][random.u64(..5) as usize])
    };
    included.into_iter().map(random_backend).collect()
}

fn random_step(rig: &mut Rig, random: &mut Rng, open: &mut Vec<OpenConnection>) {
    let any = random.u64(..open.len().max(1) as u64) as usize;
    let i = random.u64(..8) as usize;
    match random.u64(..12) {
        0..5 => open_connection(rig, random, open),
        5 if !open.is_empty() && open[any].is_connecting => {
            rig.pool.on_connected(open[any].slot);
            open[any].is_connecting = false;
        }
        6 if !open.is_empty() && open[any].is_connecting => {
            drop(rig.pool.on_connect_failed(open.remove(any).slot, rig.now, String::new))
        }
        7 if !open.is_empty() => rig.pool.on_connection_closed(open.remove(any).slot),
        8 => drop(rig.report_check(i, random.u64(..2) == 0)),
        10 if random.u64(..4) == 0 => drop(rig.configure(random_backends(random))),
        _ => rig.now += std::time::Duration::from_millis(random.u64(..700)),
    }
}

fn open_connection(rig: &mut Rig, random: &mut Rng, open: &mut Vec<OpenConnection>) {
    let mut tried = TriedBackends::default();
    let Some(slot) = rig.pick(client(random.u64(..50) as u32), &mut tried) else {
        let is_spared = |backend: &PoolBackend| backend.backup && rig.pool.is_full(rig.now);
        let is_usable = |backend: &PoolBackend| {
            backend.can_take_connections() && !backend.is_full() && !is_spared(backend)
        };
        assert!(!rig.pool.backends().any(is_usable));
        return;
    };
    let picked = rig.pool.get(slot).expect("a backend");
    assert!(picked.can_take_connections(), "{picked:?}");
    let is_better = |backend: &PoolBackend| {
        !backend.backup && backend.can_take_connections() && !backend.is_backing_off(rig.now)
    };
    assert!(
        !picked.backup || !rig.pool.backends().any(is_better),
        "picked a backup though another backend was available: {picked:?}"
    );
    open.push(OpenConnection { slot, backend: picked.address, is_connecting: true });
}

fn check_pool(rig: &Rig, open: &[OpenConnection], step: &str) {
    for connection in open {
        let backend = rig.pool.get(connection.slot).map(|backend| backend.address);
        assert_eq!(backend, Some(connection.backend), "{step}: a slot in use has a new backend");
    }
    let counted: u64 = rig.pool.backends().map(|backend| backend.open_connections).sum();
    assert_eq!(counted, open.len() as u64, "{step}");
    assert!(
        rig.pool.backends().all(|backend| !backend.draining || backend.open_connections > 0),
        "{step}: a draining backend without connections is still there"
    );
}
