//! Random searches run briefly in `cargo test`. `.ci/run` and `scripts/mutation-test` set
//! `KUBE_VIP_FULL_SEARCHES=1`, and run them in full.

/// Returns the size of a search: the number of its rounds, worlds or hours.
pub fn size<T>(brief: T, full: T) -> T {
    let is_full = std::env::var_os("KUBE_VIP_FULL_SEARCHES").is_some_and(|value| value == "1");
    if is_full { full } else { brief }
}
