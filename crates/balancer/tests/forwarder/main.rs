//! The forwarder with real sockets: data arrives completely or the connection visibly breaks, and
//! no connection has to wait for another.

mod bytes;
mod choice;
mod ends;
mod limits;
mod paths;
mod proxy_header;
mod queue;
mod reload;
mod rig;
mod turns;
mod udp;
mod vip;
