//! The baseline with which `scripts/bench size` compares the idle daemon: a smol loop that only
//! sleeps for a heartbeat of the preset `lan`.

use std::time::Duration;

const HEARTBEAT: Duration = Duration::from_millis(50);

#[allow(clippy::disallowed_methods)] // this measures the plain loop
fn main() {
    smol::block_on(async {
        loop {
            smol::Timer::after(HEARTBEAT).await;
        }
    })
}
