//! Encodes values so that another version of the program can read them. Pure.
//!
//! Types only need serde's derived implementations. The encoding never changes:
//!
//! | type | bytes |
//! |---|---|
//! | `bool`, `u8` | one byte |
//! | larger integers | [LEB128](https://en.wikipedia.org/wiki/LEB128): 7 bits per byte, the lowest first |
//! | `i32` | twice the value, or `-2 * value - 1` if it is negative, like a larger integer |
//! | text, sequence, map | number of bytes or elements, then these |
//! | `Option` | 0, or 1 and the value |
//! | tuple | its elements |
//! | struct | length of its fields in bytes, then the fields |
//! | enum | twice the variant's number. If the variant has fields: one more, then like a struct |
//!
//! The lengths let a program skip fields and variants that it doesn't know. If fields are missing at
//! the end of a struct, those with `#[serde(default)]` get their default.
//!
//! So types that nodes send or store may only grow: append fields with `#[serde(default)]`, and put
//! new variants just before `Unknown`. Never change, move or remove any. `frozen/samples` checks that.

use serde::de::{self, DeserializeSeed, IntoDeserializer, Visitor};
use serde::{Deserialize, Serialize, ser};
use std::fmt;

/// A value can't be encoded, or bytes can't be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodingError;

type Result<T> = std::result::Result<T, EncodingError>;

/// Encodes a value.
///
/// # Errors
/// Its type contains something that isn't in the table above, for example a fraction.
pub fn encode(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>> {
    let mut encoder = Encoder(Vec::with_capacity(256));
    value.serialize(&mut encoder)?;
    Ok(encoder.0)
}

/// Decodes a value that takes up all of `bytes`.
///
/// # Errors
/// The bytes are damaged, or contain an unknown variant of an enum that doesn't allow it.
pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T> {
    match decode_first(bytes)? {
        (value, []) => Ok(value),
        _ => Err(EncodingError),
    }
}

/// Decodes the first value. Returns it with the rest of the bytes.
///
/// # Errors
/// The same as [`decode`].
pub fn decode_first<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<(T, &'de [u8])> {
    let mut decoder = Decoder(bytes);
    Ok((T::deserialize(&mut decoder)?, decoder.0))
}

/// Returns the checksum of IEEE 802.3, for files. It detects any damage of up to 32 consecutive bits.
pub fn checksum(bytes: &[u8]) -> u32 {
    static CRC32: crc::Crc<u32> = crc::Crc::<u32>::new(&crc::CRC_32_ISO_HDLC);
    CRC32.checksum(bytes)
}

impl fmt::Display for EncodingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it can't be encoded or decoded")
    }
}

impl std::error::Error for EncodingError {}

impl ser::Error for EncodingError {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

impl de::Error for EncodingError {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

struct Encoder(Vec<u8>);

impl Encoder {
    fn write_integer(&mut self, mut value: u64) {
        while value > 0x7f {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    /// Inserts the length of everything since `start` there.
    fn insert_length(&mut self, start: usize) {
        let end = self.0.len();
        if let Ok(short @ ..0x80) = u8::try_from(end - start) {
            return self.0.insert(start, short); // much faster
        }
        self.write_integer((end - start) as u64);
        let length_bytes = self.0.len() - end;
        self.0[start..].rotate_right(length_bytes);
    }

    /// Starts a struct, or the fields of a variant.
    fn start_fields(&mut self) -> Elements<'_> {
        Elements { fields_start: Some(self.0.len()), encoder: self }
    }

    fn start_variant(&mut self, index: u32) -> Elements<'_> {
        self.write_integer(u64::from(index) * 2 + 1);
        self.start_fields()
    }
}

/// The elements of a value that is being encoded.
struct Elements<'a> {
    encoder: &'a mut Encoder,
    /// Where their length belongs, if they need one.
    fields_start: Option<usize>,
}

impl Elements<'_> {
    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        value.serialize(&mut *self.encoder)
    }

    fn finish(self) -> Result<()> {
        if let Some(start) = self.fields_start {
            self.encoder.insert_length(start);
        }
        Ok(())
    }
}

/// Implements methods of `Serializer` or `Deserializer` for types that messages don't contain.
macro_rules! unsupported {
    (encode $($method:ident $type:ty),*) => {
        $(fn $method(self, _: $type) -> Result<()> { Err(EncodingError) })*
    };
    (decode $($method:ident),*) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value> { Err(EncodingError) })*
    };
}

impl<'a> ser::Serializer for &'a mut Encoder {
    type Ok = ();
    type Error = EncodingError;
    type SerializeSeq = Elements<'a>;
    type SerializeTuple = Elements<'a>;
    type SerializeTupleStruct = Elements<'a>;
    type SerializeTupleVariant = Elements<'a>;
    type SerializeMap = Elements<'a>;
    type SerializeStruct = Elements<'a>;
    type SerializeStructVariant = Elements<'a>;

    unsupported!(encode serialize_i8 i8, serialize_i16 i16, serialize_i64 i64,
        serialize_f32 f32, serialize_f64 f64, serialize_char char, serialize_bytes &[u8]);

    fn serialize_bool(self, value: bool) -> Result<()> {
        self.serialize_u8(value.into())
    }
    fn serialize_u8(self, value: u8) -> Result<()> {
        self.0.push(value);
        Ok(())
    }
    fn serialize_u16(self, value: u16) -> Result<()> {
        self.serialize_u64(value.into())
    }
    fn serialize_u32(self, value: u32) -> Result<()> {
        self.serialize_u64(value.into())
    }
    fn serialize_i32(self, value: i32) -> Result<()> {
        self.serialize_u32(((value << 1) ^ (value >> 31)) as u32)
    }
    fn serialize_u64(self, value: u64) -> Result<()> {
        self.write_integer(value);
        Ok(())
    }
    fn serialize_str(self, value: &str) -> Result<()> {
        self.write_integer(value.len() as u64);
        self.0.extend_from_slice(value.as_bytes());
        Ok(())
    }
    fn serialize_none(self) -> Result<()> {
        self.serialize_u8(0)
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.0.push(1);
        value.serialize(self)
    }
    fn serialize_unit(self) -> Result<()> {
        Ok(())
    }
    fn serialize_unit_struct(self, _: &'static str) -> Result<()> {
        Ok(())
    }
    fn serialize_unit_variant(self, _: &'static str, index: u32, _: &'static str) -> Result<()> {
        self.serialize_u64(u64::from(index) * 2)
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<()> {
        value.serialize(self)
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        value: &T,
    ) -> Result<()> {
        let mut fields = self.start_variant(index);
        fields.add(value)?;
        fields.finish()
    }
    fn serialize_seq(self, length: Option<usize>) -> Result<Elements<'a>> {
        self.write_integer(length.ok_or(EncodingError)? as u64);
        self.serialize_tuple(0)
    }
    fn serialize_tuple(self, _: usize) -> Result<Elements<'a>> {
        Ok(Elements { encoder: self, fields_start: None })
    }
    fn serialize_tuple_struct(self, _: &'static str, length: usize) -> Result<Elements<'a>> {
        self.serialize_tuple(length)
    }
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Elements<'a>> {
        Ok(self.start_variant(index))
    }
    fn serialize_map(self, length: Option<usize>) -> Result<Elements<'a>> {
        self.serialize_seq(length)
    }
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Elements<'a>> {
        Ok(self.start_fields())
    }
    fn serialize_struct_variant(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Elements<'a>> {
        Ok(self.start_variant(index))
    }
    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements the traits for all values with elements, which differ only in the names of a method.
macro_rules! serialize_elements {
    ($($trait:ident $method:ident $($name:ident)?),*) => {
        $(impl ser::$trait for Elements<'_> {
            type Ok = ();
            type Error = EncodingError;
            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<()> {
                self.add(value)
            }
            fn end(self) -> Result<()> {
                self.finish()
            }
        })*
    };
}

serialize_elements!(SerializeSeq serialize_element, SerializeTuple serialize_element,
    SerializeTupleStruct serialize_field, SerializeTupleVariant serialize_field,
    SerializeStruct serialize_field _name, SerializeStructVariant serialize_field _name);

impl ser::SerializeMap for Elements<'_> {
    type Ok = ();
    type Error = EncodingError;
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.add(key)
    }
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.add(value)
    }
    fn end(self) -> Result<()> {
        self.finish()
    }
}

/// The bytes that haven't been decoded yet.
struct Decoder<'de>(&'de [u8]);

impl<'de> Decoder<'de> {
    fn read_byte(&mut self) -> Result<u8> {
        let (first, rest) = self.0.split_first().ok_or(EncodingError)?;
        self.0 = rest;
        Ok(*first)
    }

    fn read_integer(&mut self) -> Result<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.read_byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(EncodingError)
    }

    /// Reads the number of bytes or elements that follow. Each element has at least one byte, so a
    /// wrong number can't cause a long loop or a large allocation.
    fn read_count(&mut self) -> Result<usize> {
        let count = usize::try_from(self.read_integer()?).map_err(|_| EncodingError)?;
        if count <= self.0.len() { Ok(count) } else { Err(EncodingError) }
    }

    /// Reads bytes with their length in front.
    fn read_part(&mut self) -> Result<&'de [u8]> {
        let length = self.read_count()?;
        let (part, rest) = self.0.split_at_checked(length).ok_or(EncodingError)?;
        self.0 = rest;
        Ok(part)
    }

    fn read_fields<V: Visitor<'de>>(mut self, count: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Remaining { decoder: &mut self, count, may_be_missing: true })
    }
}

/// The elements of a value that haven't been decoded yet.
struct Remaining<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    count: usize,
    /// They are fields. An older program may have sent fewer of them.
    may_be_missing: bool,
}

impl<'de> de::SeqAccess<'de> for Remaining<'_, 'de> {
    type Error = EncodingError;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if self.count == 0 || self.may_be_missing && self.decoder.0.is_empty() {
            return Ok(None);
        }
        self.count -= 1;
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.count)
    }
}

impl<'de> de::MapAccess<'de> for Remaining<'_, 'de> {
    type Error = EncodingError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// One variant of an enum, with its fields.
struct Variant<'de> {
    index: u32,
    fields: Decoder<'de>,
}

impl<'de> de::EnumAccess<'de> for Variant<'de> {
    type Error = EncodingError;
    type Variant = Decoder<'de>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Decoder<'de>)> {
        Ok((seed.deserialize(self.index.into_deserializer())?, self.fields))
    }
}

impl<'de> de::VariantAccess<'de> for Decoder<'de> {
    type Error = EncodingError;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }
    fn newtype_variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Result<T::Value> {
        seed.deserialize(&mut self)
    }
    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value> {
        self.read_fields(length, visitor)
    }
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.read_fields(fields.len(), visitor)
    }
}

impl<'de> de::Deserializer<'de> for &mut Decoder<'de> {
    type Error = EncodingError;

    unsupported!(decode deserialize_any, deserialize_ignored_any, deserialize_identifier,
        deserialize_i8, deserialize_i16, deserialize_i64, deserialize_f32,
        deserialize_f64, deserialize_char, deserialize_bytes, deserialize_byte_buf);

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.read_byte()? {
            value @ 0..=1 => visitor.visit_bool(value == 1),
            _ => Err(EncodingError),
        }
    }
    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u8(self.read_byte()?)
    }
    // serde checks if the number fits into the smaller type
    fn deserialize_u16<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_u64(visitor)
    }
    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_u64(visitor)
    }
    fn deserialize_i32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let number = u32::try_from(self.read_integer()?).map_err(|_| EncodingError)?;
        visitor.visit_i32((number >> 1) as i32 ^ -((number & 1) as i32))
    }
    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u64(self.read_integer()?)
    }
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let text = std::str::from_utf8(self.read_part()?).map_err(|_| EncodingError)?;
        visitor.visit_borrowed_str(text)
    }
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_str(visitor)
    }
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.read_byte()? {
            0 => visitor.visit_none(),
            1 => visitor.visit_some(self),
            _ => Err(EncodingError),
        }
    }
    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }
    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_unit()
    }
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let count = self.read_count()?;
        self.deserialize_tuple(count, visitor)
    }
    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Remaining { decoder: self, count, may_be_missing: false })
    }
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(count, visitor)
    }
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let count = self.read_count()?;
        visitor.visit_map(Remaining { decoder: self, count, may_be_missing: false })
    }
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        Decoder(self.read_part()?).read_fields(fields.len(), visitor)
    }
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let tag = self.read_integer()?;
        let fields = Decoder(if tag % 2 == 1 { self.read_part()? } else { &[] });
        let index = u32::try_from(tag / 2).map_err(|_| EncodingError)?;
        visitor.visit_enum(Variant { index, fields })
    }
    fn is_human_readable(&self) -> bool {
        false
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        name: String,
        kind: OldKind,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OldKind {
        First,
        Second(u64),
        #[serde(other)]
        Unknown,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        name: String,
        kind: NewKind,
        #[serde(default)]
        size: u32,
        #[serde(default)]
        places: Vec<(u8, IpAddr)>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum NewKind {
        First,
        Second(u64, #[serde(default)] Option<bool>),
        Third {
            since: u64,
        },
        Fourth,
        #[serde(other)]
        Unknown,
    }

    fn new(kind: NewKind) -> New {
        New { name: "a".into(), kind, size: 300, places: vec![(7, [10, 0, 0, 1].into())] }
    }

    #[test]
    fn values_have_these_bytes() {
        let bytes = [
            [16, 1, b'a', 3, 3, 0xac, 2, 0].as_slice(), // second variant: 300, None
            &[0xac, 2],
            &[1, 7, 1, 4, 10, 0, 0, 1], // one place. IpAddr is an enum
        ]
        .concat();
        // the struct's length counts everything after it
        let value = new(NewKind::Second(300, None));
        let bytes = [&[bytes.len() as u8 - 1], &bytes[1..]].concat();
        assert_eq!(encode(&value), Ok(bytes.clone()));
        assert_eq!(decode(&bytes), Ok(value));
        assert_eq!(encode(&u64::MAX).unwrap(), [[0xff; 9].as_slice(), &[1]].concat());
        assert_eq!(encode(&BTreeMap::from([(1u8, true)])), Ok(vec![1, 1, 1]));
    }

    #[test]
    fn signed_numbers_survive() {
        for value in [i32::MIN, -1, 0, 1, i32::MAX] {
            assert_eq!(decode(&encode(&value).unwrap()), Ok(value));
        }
        assert_eq!(encode(&[-1, 1]), Ok(vec![1, 2]));
    }

    #[test]
    fn an_old_program_skips_what_it_does_not_know() {
        for (kind, expected) in [
            (NewKind::First, OldKind::First),
            (NewKind::Second(5, Some(true)), OldKind::Second(5)),
            (NewKind::Third { since: 1 << 40 }, OldKind::Unknown),
            (NewKind::Fourth, OldKind::Unknown),
        ] {
            let bytes = encode(&(new(kind), 42u8)).unwrap();
            let old = Old { name: "a".into(), kind: expected };
            assert_eq!(decode(&bytes), Ok((old, 42u8)));
        }
    }

    #[test]
    fn a_new_program_uses_defaults_for_what_is_missing() {
        let bytes = encode(&(Old { name: "a".into(), kind: OldKind::Second(5) }, 42u8)).unwrap();
        let kind = NewKind::Second(5, None);
        let expected = New { name: "a".into(), kind, size: 0, places: Vec::new() };
        assert_eq!(decode(&bytes), Ok((expected, 42u8)));
        assert_eq!(decode::<Old>(&[2, 1, b'a']), Err(EncodingError), "a field without a default");
    }

    #[test]
    fn damaged_bytes_are_rejected() {
        let good = encode(&new(NewKind::First)).unwrap();
        for length in 0..good.len() {
            assert_eq!(decode::<New>(&good[..length]), Err(EncodingError), "{length} bytes");
        }
        assert_eq!(decode::<New>(&[&good[..], &[0]].concat()), Err(EncodingError));
        assert_eq!(decode::<Vec<u8>>(&[0xff, 0xff, 3, 1]), Err(EncodingError), "too many elements");
        assert_eq!(decode::<u64>(&[0xff; 10]), Err(EncodingError), "too large");
        assert_eq!(decode::<u64>(&[[0xff; 9].as_slice(), &[2]].concat()), Err(EncodingError));
        assert_eq!(decode::<u32>(&[0xff, 0xff, 0xff, 0xff, 0x1f]), Err(EncodingError));
        assert_eq!(decode::<bool>(&[2]), Err(EncodingError));
        assert_eq!(decode::<String>(&[1, 0xff]), Err(EncodingError), "not UTF-8");
    }
}
