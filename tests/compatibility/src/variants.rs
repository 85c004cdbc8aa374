//! Makes values of any type that serde can read, by answering whatever it asks for. So nobody has
//! to list variants, or can forget one.

use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Visitor};
use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Returns values that together contain each variant of each enum in `T`, however deep.
/// Each `Option` and each list has one element, and numbers and texts all differ.
pub fn variants<T: DeserializeOwned>() -> Vec<T> {
    variants_with_names().into_iter().map(|(value, _)| value).collect()
}

/// Returns the [`variants`], each with the names of the variants in it.
pub(crate) fn variants_with_names<T: DeserializeOwned>() -> Vec<(T, BTreeSet<Name>)> {
    let (mut values, mut known) = (Vec::new(), BTreeSet::new());
    let mut waiting = VecDeque::from([Choices::new()]);
    while let Some(choices) = waiting.pop_front() {
        let mut maker = Maker { choices, enums: Vec::new(), count: 0, is_fixed: false };
        let value = T::deserialize(&mut maker).expect("the type accepts any numbers and names");
        let chosen = maker.enums.iter().map(|(name, variants)| {
            variants[maker.choices.get(name).copied().unwrap_or(0) as usize]
        });
        values.push((value, chosen.collect()));

        for (name, variants) in maker.enums.into_iter().filter(|(name, _)| known.insert(*name)) {
            for index in 1..variants.len() as u32 {
                waiting
                    .push_back(maker.choices.clone().into_iter().chain([(name, index)]).collect());
            }
        }
    }
    values
}

/// The variant to take of each enum. That of any other enum is its first.
type Choices = BTreeMap<&'static str, u32>;

struct Maker {
    choices: Choices,
    /// The enums so far, with their variants.
    enums: Vec<(&'static str, &'static [&'static str])>,
    /// How many numbers and texts there are so far.
    count: u16,
    /// The next ones are all the same.
    is_fixed: bool,
}

impl Maker {
    fn next(&mut self) -> u16 {
        self.count += u16::from(!self.is_fixed);
        self.count
    }
}

/// This many more elements of a list, a map or a struct.
struct Elements<'a>(&'a mut Maker, usize);

/// Implements methods that only call the visitor.
macro_rules! answer {
    ($this:ident, $visitor:ident: $($method:ident($($name:ident: $type:ty),*) => $call:expr;)*) => {
        $(fn $method<V: Visitor<'de>>($this, $($name: $type,)* $visitor: V) -> Result<V::Value, Error> {
            $call
        })*
    };
}

type Name = &'static str;

impl<'de> de::Deserializer<'de> for &mut Maker {
    type Error = Error;

    // Each number is too large for the next smaller type.
    answer! { self, visitor:
        deserialize_bool() => visitor.visit_bool(self.next() % 2 == 1);
        deserialize_u8() => visitor.visit_u8(self.next() as u8 | 0x80);
        deserialize_u16() => visitor.visit_u16(1000 + self.next());
        deserialize_u32() => visitor.visit_u32(100_000 + u32::from(self.next()));
        deserialize_i32() => visitor.visit_i32(-i32::from(self.next()));
        deserialize_u64() => visitor.visit_u64(5_000_000_000 + u64::from(self.next()));
        deserialize_str() => visitor.visit_string(format!("t{}", self.next()));
        deserialize_string() => self.deserialize_str(visitor);
        deserialize_option() => visitor.visit_some(self);
        deserialize_unit() => visitor.visit_unit();
        deserialize_unit_struct(_name: Name) => visitor.visit_unit();
        deserialize_newtype_struct(_name: Name) => visitor.visit_newtype_struct(self);
        deserialize_seq() => visitor.visit_seq(Elements(self, 1));
        deserialize_map() => visitor.visit_map(Elements(self, 1));
        deserialize_tuple(count: usize) => visitor.visit_seq(Elements(self, count));
        deserialize_tuple_struct(_name: Name, count: usize) => self.deserialize_tuple(count, visitor);
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // openraft's list of members only accepts voters that are among its nodes.
        let was_fixed = self.is_fixed;
        self.is_fixed |= name.contains("Membership") && fields.contains(&"nodes");
        let value = self.deserialize_tuple(fields.len(), visitor);
        self.is_fixed = was_fixed;
        value
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let name = type_name::<V::Value>(); // tells one `Result` from another
        self.enums.push((name, variants));
        let index = self.choices.get(name).copied().unwrap_or(0);
        visitor.visit_enum(Variant(self, index))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom(format!("the encoding has no {}", type_name::<V::Value>())))
    }

    serde::forward_to_deserialize_any!(i8 i16 i64 f32 f64 char bytes byte_buf identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(left) = self.1.checked_sub(1) else { return Ok(None) };
        self.1 = left;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.0)
    }
}

/// The variant with this index.
struct Variant<'a>(&'a mut Maker, u32);

impl<'de> de::EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.1))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    answer! { self, visitor:
        tuple_variant(count: usize) => visitor.visit_seq(Elements(self.0, count));
        struct_variant(fields: &'static [Name]) => self.tuple_variant(fields.len(), visitor);
    }

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    enum Outer {
        Plain,
        Nested { inner: Vec<Result<u16, Result<String, ()>>> },
    }

    #[test]
    fn variants_are_found_at_any_depth() {
        let nested = |inner| Outer::Nested { inner: vec![inner] };
        let expected =
            [Outer::Plain, nested(Ok(1001)), nested(Err(Ok("t1".into()))), nested(Err(Err(())))];
        assert_eq!(variants::<Outer>(), expected);
    }
}
