//! Measures how late the daemon's main thread runs.

use kube_vip_holds::Instant;
use log::warn;
use std::time::Duration;

/// How long the longest delay is shown, and the minimum time between two warnings.
const DELAY_WINDOW: Duration = Duration::from_secs(60);

/// How late this thread handles its deadlines. If heartbeats or acknowledgements are late, a hold
/// may end although the lease hasn't.
#[derive(Debug, Default)]
pub(crate) struct LoopDelay {
    longest: Duration,
    longest_at: Instant,
    /// When the last risky delay ended.
    pub stalled_at: Instant,
    next_warning: Instant,
}

impl LoopDelay {
    /// Returns true if `delay` is more than half of `margin`. The margin is how late this node can
    /// react without losing its VIPs.
    pub(crate) fn is_risky(delay: Duration, margin: Duration) -> bool {
        delay > margin / 2
    }

    /// Records that a deadline was handled `delay` too late. `margin` is how late this node can
    /// react without losing its VIPs. A delay of more than half the margin counts as a stall, and
    /// causes a warning at most once per [`DELAY_WINDOW`].
    pub(crate) fn record(&mut self, now: Instant, delay: Duration, margin: Duration) {
        if delay >= self.longest(now) {
            self.longest = delay;
            self.longest_at = now;
        }
        if Self::is_risky(delay, margin) {
            self.stalled_at = now;
        }

        let has_just_stalled = self.stalled_at == now;
        if has_just_stalled && now >= self.next_warning {
            self.next_warning = now + DELAY_WINDOW;
            warn!(
                "this node reacted {} ms late. Any delay of more than {} ms silences its VIPs. Is \
                 the machine overloaded, or was its clock changed? A longer `lease` tolerates \
                 longer delays",
                delay.as_millis(),
                margin.as_millis()
            );
        }
    }

    /// Returns the longest delay of the last minute.
    pub(crate) fn longest(&self, now: Instant) -> Duration {
        if now - self.longest_at < DELAY_WINDOW { self.longest } else { Duration::ZERO }
    }
}
