//! Sums up the trials of a benchmark.

use std::time::Duration;

/// Returns text like `2.7 (2.4 to 3.0)`: the median of the values, their least and their greatest.
/// Returns a dash if there are none.
pub fn median_and_range(values: impl IntoIterator<Item = f64>, decimals: usize) -> String {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    let (Some(least), Some(greatest)) = (sorted.first(), sorted.last()) else {
        return "–".to_owned();
    };

    let median = sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2]);
    format!("{median:.decimals$} ({least:.decimals$} to {greatest:.decimals$})")
}

/// Returns [`median_and_range`] of the times, in seconds.
pub fn in_seconds(times: impl IntoIterator<Item = Duration>) -> String {
    median_and_range(times.into_iter().map(|time| time.as_secs_f64()), 2)
}
