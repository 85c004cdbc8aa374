//! The keeper with the real kernel. Each test has its own namespaces, and plays the daemon.

mod address; // one address on its interface, and its announcements
mod addresses; // several of them, and reloads
mod copies; // the address on other interfaces
mod deadlines; // what the addresses of one source have in common
mod fence; // the kernel silences an address when its hold ends
mod fence_table; // the same for several addresses and keepers
mod keeper_process; // a keeper for which the test plays the daemon
mod rules; // the tables as nft(8) prints them
mod sandbox; // what its processes may do
