//! `jhash` of linux/jhash.h (Bob Jenkins' lookup3), for IP addresses on a little-endian machine.

use std::net::IpAddr;

/// `JHASH_INITVAL`.
const INITIAL_VALUE: u32 = 0xdead_beef;

/// Returns what the nftables expression `jhash` computes for an address, before it is scaled.
pub(crate) fn hash_address(address: IpAddr, seed: u32) -> u32 {
    // The hash starts from the input's length in bytes. It takes blocks of three 32-bit words, and
    // the last block is padded with zeros.
    match address {
        IpAddr::V4(address) => {
            let mut state = State::new(4, seed);
            state.add(u32::from_le_bytes(address.octets()), 0, 0);
            state.finish()
        }
        IpAddr::V6(address) => {
            let bits = u128::from_le_bytes(address.octets());
            let words = [0, 32, 64, 96].map(|shift| (bits >> shift) as u32);

            // The four words of the address need two blocks, with a mixing step between them.
            let mut state = State::new(16, seed);
            state.add(words[0], words[1], words[2]);
            state.mix();
            state.add(words[3], 0, 0);
            state.finish()
        }
    }
}

/// The three words of the hash, named as in lookup3.
struct State {
    a: u32,
    b: u32,
    c: u32,
}

impl State {
    fn new(input_bytes: u32, seed: u32) -> Self {
        let start = INITIAL_VALUE.wrapping_add(input_bytes).wrapping_add(seed);
        Self { a: start, b: start, c: start }
    }

    fn add(&mut self, first: u32, second: u32, third: u32) {
        self.a = self.a.wrapping_add(first);
        self.b = self.b.wrapping_add(second);
        self.c = self.c.wrapping_add(third);
    }

    /// `__jhash_mix`: stirs the state between two blocks of input.
    fn mix(&mut self) {
        let Self { a, b, c } = self;
        mix_step(a, c, *b, 4);
        mix_step(b, a, *c, 6);
        mix_step(c, b, *a, 8);
        mix_step(a, c, *b, 16);
        mix_step(b, a, *c, 19);
        mix_step(c, b, *a, 4);
    }

    /// `__jhash_final`: folds the state into the hash.
    fn finish(self) -> u32 {
        let Self { mut a, mut b, mut c } = self;
        c = final_step(c, b, 14);
        a = final_step(a, c, 11);
        b = final_step(b, a, 25);
        c = final_step(c, b, 16);
        a = final_step(a, c, 4);
        b = final_step(b, a, 14);
        final_step(c, b, 24)
    }
}

fn mix_step(word: &mut u32, previous: &mut u32, next: u32, rotation: u32) {
    *word = word.wrapping_sub(*previous) ^ previous.rotate_left(rotation);
    *previous = previous.wrapping_add(next);
}

fn final_step(word: u32, previous: u32, rotation: u32) -> u32 {
    (word ^ previous).wrapping_sub(previous.rotate_left(rotation))
}
