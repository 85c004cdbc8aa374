//! The log that all members share: several members on one virtual clock, and their state
//! directories.

mod cluster; // elections, writes, lost members, changes of the member list
mod damaged; // damaged frames
mod decisions; // configurations, and nodes whose disks are full
mod recovery; // `kube-vip node recover`
mod store; // openraft's own test suite, crashes and damaged files
mod voters; // nodes that find each other, of which some vote
mod world; // clock, executors and connections
