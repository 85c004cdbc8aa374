//! The balancing policies: each picks one of the backends that can take a connection.
//!
//! The candidates begin where the last choice ended, so backends that are equally good take turns.

use super::backend::PoolBackend;
use crate::client_address::{ClientAddress, ipv6_mapped_octets};
use kube_vip_config::BalancePolicy;
use kube_vip_holds::{fingerprint, mix_bits};
use std::net::SocketAddr;

/// A backend that can take the connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendCandidate {
    pub ring_index: usize,
    pub slot: usize,
    /// At least 1.
    pub weight: u64,
}

pub(crate) fn pick_candidate(
    balance: BalancePolicy,
    slots: &mut [Option<PoolBackend>],
    candidates: &[BackendCandidate],
    has_equal_weights: bool,
    client: &ClientAddress,
) -> Option<BackendCandidate> {
    let open_connections = |slots: &[Option<PoolBackend>], candidate: &BackendCandidate| {
        slots[candidate.slot].as_ref().map_or(0, |backend| backend.open_connections)
    };
    let all = candidates.iter().copied();
    match balance {
        BalancePolicy::RoundRobin => pick_round_robin(slots, candidates),
        BalancePolicy::LeastConnections => all.reduce(|best, candidate| {
            let has_less_load = has_less_load(&candidate, &best, |c| open_connections(slots, c));
            if has_less_load { candidate } else { best }
        }),
        BalancePolicy::SourceHash => {
            let client = hash_client(client.ip_bytes());
            let score = |candidate: &BackendCandidate| {
                let backend = slots[candidate.slot].as_ref().map_or(0, |backend| backend.hash);
                rendezvous_score(client, backend)
            };
            if has_equal_weights {
                all.max_by_key(score)
            } else {
                pick_by_weighted_hash(candidates, score)
            }
        }
    }
}

/// Smooth weighted round robin.
///
/// Each backend gains its weight as credit. The one with the most credit is chosen and pays what
/// all have gained. So each gets exactly its share, spread as evenly as possible.
fn pick_round_robin(
    slots: &mut [Option<PoolBackend>],
    candidates: &[BackendCandidate],
) -> Option<BackendCandidate> {
    let (mut total_weight, mut best) = (0, None);
    for &candidate in candidates {
        let Some(backend) = slots[candidate.slot].as_mut() else { continue };
        backend.round_robin_credit += candidate.weight as i64;
        total_weight += candidate.weight as i64;
        if best.is_none_or(|(_, most_credit)| backend.round_robin_credit > most_credit) {
            best = Some((candidate, backend.round_robin_credit));
        }
    }
    let (picked, _) = best?;
    if let Some(backend) = slots[picked.slot].as_mut() {
        backend.round_robin_credit -= total_weight;
    }
    Some(picked)
}

/// Returns true if with one more connection `a` would have fewer per weight than `b`.
fn has_less_load(
    a: &BackendCandidate,
    b: &BackendCandidate,
    open_connections: impl Fn(&BackendCandidate) -> u64,
) -> bool {
    (open_connections(a) + 1) * b.weight < (open_connections(b) + 1) * a.weight
}

/// Weighted rendezvous hashing.
///
/// When a backend is removed, only its own clients move. When its weight increases, it takes
/// clients evenly from all others.
fn pick_by_weighted_hash(
    candidates: &[BackendCandidate],
    score: impl Fn(&BackendCandidate) -> u64,
) -> Option<BackendCandidate> {
    let with_costs = candidates.iter().map(|candidate| {
        let score = score(candidate);
        (*candidate, score_cost(score), score)
    });
    let best = with_costs.reduce(|best, other| {
        // compares cost / weight without dividing; the higher score wins a tie
        let (best_cost, other_cost) = (best.1 * other.0.weight, other.1 * best.0.weight);
        if (other_cost, best.2) < (best_cost, other.2) { other } else { best }
    });
    best.map(|(candidate, ..)| candidate)
}

// Other nodes and later versions must send a client to the same backend, so the functions below
// must never return other values.

fn hash_bytes(bytes: impl IntoIterator<Item = u8>) -> u64 {
    mix_bits(fingerprint(bytes.into_iter()))
}

/// Hashes a client's address without its port.
pub(crate) fn hash_client(ip: &[u8; 16]) -> u64 {
    hash_bytes(*ip)
}

/// Hashes a backend's address and port.
pub(crate) fn hash_backend(address: SocketAddr) -> u64 {
    hash_bytes(ipv6_mapped_octets(address.ip()).into_iter().chain(address.port().to_be_bytes()))
}

/// Returns how well a backend fits a client. Scores are evenly distributed.
const fn rendezvous_score(client: u64, backend: u64) -> u64 {
    mix_bits(client ^ backend)
}

/// Returns −log2(`score` / 2^64) × 2^24, but at least 1.
///
/// A client belongs to the backend with the lowest `score_cost / weight`. These are exponentially
/// distributed random numbers with the weights as rates, so each backend gets its share. Integers
/// ensure that all machines calculate the same.
const fn score_cost(score: u64) -> u64 {
    let score = score | 1;
    let zeros = score.leading_zeros();
    let (mut mantissa, mut log, mut i) = (score << zeros, 0, 0); // 2^63..2^64 stands for 1..2
    while i < 24 {
        let square = (mantissa as u128 * mantissa as u128) >> 63;
        let overflow = (square >> 64) as u64;
        log = log << 1 | overflow;
        mantissa = (square >> overflow) as u64;
        i += 1;
    }
    ((zeros as u64 + 1) << 24) - log
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_never_change() {
        let backend = hash_backend("192.0.2.1:80".parse().expect("an address"));
        let client = hash_client(&ipv6_mapped_octets("198.51.100.7".parse().expect("an address")));
        assert_eq!(
            (backend, client),
            (15092778852009426050, 12567342761264303322),
            "new hashes would move every client"
        );
        assert_eq!(hash_backend("[::ffff:192.0.2.1]:80".parse().expect("an address")), backend);
    }

    #[test]
    fn score_cost_is_a_logarithm() {
        for score in [1, 3, 1 << 20, u64::MAX / 3, 1 << 63 | 1, u64::MAX / 10 * 9, u64::MAX] {
            let exact = (64.0 - ((score | 1) as f64).log2()) * f64::from(1 << 24);
            let cost = score_cost(score);
            assert!((cost as f64 - exact).abs() <= 2.0, "{score}: {cost} instead of {exact}");
            assert!(cost >= 1);
        }
    }
}
