//! The format of all messages and state files: JSON (RFC 8259), as serde derives it. Pure.
//!
//! A program skips fields that it doesn't know, so the types that nodes send or store may get new
//! ones, with `#[serde(default)]`. An unknown variant is an error, except in what nodes only show.
//! CONTRIBUTING.md has the rules.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

/// Encodes a message.
///
/// # Errors
/// It contains a path that isn't UTF-8.
pub fn encode(value: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(value)
}

/// Decodes a message that takes up all of `bytes`.
///
/// # Errors
/// The bytes are damaged, or contain an unknown variant.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(bytes)
}

/// Reads a part of a message. Returns `None` if it has a variant that this version doesn't know.
///
/// # Errors
/// The part isn't JSON.
pub fn read_if_known<'de, T: DeserializeOwned, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    // Only a format that describes itself allows a value to be skipped.
    if !deserializer.is_human_readable() {
        return T::deserialize(deserializer).map(Some);
    }

    let part = serde_json::Value::deserialize(deserializer)?;
    Ok(decode(part.to_string().as_bytes()).ok())
}

/// Returns the contents of a state file: a line of JSON, and a line with its checksum.
///
/// # Errors
/// The same as [`encode`].
pub fn encode_file(value: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let json = serde_json::to_string(value)?;
    Ok(format!("{json}\n{}", checksum_line(&json)).into_bytes())
}

/// Decodes a state file. Returns `None` if it is damaged, or another kind of file.
pub fn decode_file<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (json, checksum) = str::from_utf8(bytes).ok()?.split_once('\n')?;
    if checksum != checksum_line(json) {
        return None;
    }
    decode(json.as_bytes()).ok()
}

/// Returns a line with the CRC-32 of `json` (IEEE 802.3), which detects any damage of up to 32
/// consecutive bits.
fn checksum_line(json: &str) -> String {
    static CRC32: crc::Crc<u32> = crc::Crc::<u32>::new(&crc::CRC_32_ISO_HDLC);
    format!("{:08x}\n", CRC32.checksum(json.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_can_be_read_unless_a_single_bit_has_changed() {
        let good = encode_file(&123_456_789).expect("a number");
        assert_eq!(good, b"123456789\ncbf43926\n", "the check value of this CRC");
        assert_eq!(decode_file(&good), Some(123_456_789));
        assert!((0..good.len()).all(|len| decode_file::<u32>(&good[..len]).is_none()));
        for bit in 0..good.len() * 8 {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_file::<u32>(&flipped), None, "bit {bit} flipped");
        }
    }
}
