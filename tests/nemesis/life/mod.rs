//! Whole lives of a cluster: it is born, grows, loses disks and machines, and shrinks again, while
//! its network splits.
//!
//! ```text
//!   seed ─▶ random ─▶ plan ─▶ play ─▶ administrator ─▶ site: machines, switch, observer ─▶ record
//!                      `model` refuses a plan that asks for more than docs/safety.md promises.
//! ```

mod administrator;
mod model;
mod plan;
mod play;
mod random;
mod record;
mod site;

pub use plan::Life;
pub use play::play;
