//! The protocol between load generator and server: a request asks for a number of bytes from a
//! position in an endless pattern.

/// Size of a request in bytes.
pub const REQUEST: usize = 128;
/// The pattern repeats after this many bytes. A prime, so that lost, duplicated or moved blocks of
/// any common size are noticed.
const PERIOD: u64 = 1_000_003;
/// The longest piece that `at` can return.
pub const PIECE: usize = 256 << 10;

/// Pseudo-random bytes.
pub struct Pattern(Vec<u8>);

impl Pattern {
    pub fn new() -> Self {
        let mut bytes = vec![0; PERIOD as usize];
        fastrand::Rng::with_seed(1).fill(&mut bytes);
        bytes.extend_from_within(..PIECE);
        Pattern(bytes)
    }

    /// Returns at most [`PIECE`] bytes, starting at `offset`.
    pub fn at(&self, offset: u64, len: u64) -> &[u8] {
        let start = (offset % PERIOD) as usize;
        &self.0[start..start + len.min(PIECE as u64) as usize]
    }
}

/// Returns where the response to request `number` starts in the pattern.
pub const fn start_of(number: u64) -> u64 {
    (number % PERIOD) * 7919 % PERIOD
}

/// Returns request `number`, for `len` bytes.
pub fn request(number: u64, len: u64) -> [u8; REQUEST] {
    let mut bytes = [b'.'; REQUEST];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes[8..16].copy_from_slice(&len.to_be_bytes());
    bytes
}

/// Returns the number and length of a request, or `None` if it is invalid.
pub fn parse(bytes: &[u8; REQUEST]) -> Option<(u64, u64)> {
    let number = u64::from_be_bytes(bytes[..8].try_into().ok()?);
    let len = u64::from_be_bytes(bytes[8..16].try_into().ok()?);
    bytes[16..].iter().all(|b| *b == b'.').then_some((number, len))
}
