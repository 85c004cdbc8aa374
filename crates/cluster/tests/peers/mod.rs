//! Connections between nodes: over real sockets (`tcp`), and on a virtual clock over a simulated
//! network that can be cut (`virtual_time`) or has an attacker (`keys`).

mod log_lines;
mod recorder;
mod secrets;
mod tcp;
mod virtual_time;
mod world;
