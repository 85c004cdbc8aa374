//! How much a node handles at once. Only thousands of addresses reach the usual limits, so they are
//! settings: a simulation with four addresses uses smaller ones.

/// A node that holds this many addresses takes no more of Services. The kernel searches all addresses
/// of an interface for each change, so the work grows with the square of their number.
pub const MAX_NODE_ADDRESSES: usize = 4096;

/// The limits of one node. None of them may be 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldLimits {
    /// A batch with more heartbeats is sent in several parts, so that each fits in a frame.
    pub heartbeats_per_part: usize,
    /// After a batch with more heartbeats, a member gets no other one until it has replied. Otherwise
    /// a busy member could fall behind for good, and all its replies would be too late.
    pub quick_heartbeats: usize,
    /// Only this many replies in one message say who else has or wants the address. Otherwise
    /// thousands of refusals could be too long for a frame.
    pub detailed_acks: usize,
    /// A node with more addresses pauses between two looks at all of them.
    pub quick_addresses: usize,
    /// How many addresses of Services a node requests at once. While the keeper adds thousands, it has
    /// no time to renew the others, so the node would lose them.
    pub requests_per_review: usize,
    /// See [`MAX_NODE_ADDRESSES`].
    pub node_addresses: usize,
    /// How many addresses a member keeps promises for. A cluster has up to 20,480, but nodes may know
    /// different ones while the configuration changes.
    pub promised_addresses: usize,
}

impl Default for HoldLimits {
    fn default() -> Self {
        Self {
            heartbeats_per_part: 500,
            quick_heartbeats: 32,
            detailed_acks: 128,
            quick_addresses: 100,
            requests_per_review: 256,
            node_addresses: MAX_NODE_ADDRESSES,
            promised_addresses: 32_768,
        }
    }
}
