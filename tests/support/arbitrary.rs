//! Structure-aware fuzzing: a serde deserializer that generates a value of any type from arbitrary
//! bytes. It uses the newest protocol level, which covers new commands and messages.
//!
//! IDs and names come from a small set, so that values refer to each other. Other numbers are
//! biased toward small and boundary values.

use std::collections::BTreeSet;

use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;
use dfs_proto::level::Level;
use dfs_proto::posix::xattr::{ACCESS_ACL, CAPABILITY, DEFAULT_ACL};
use dfs_proto::types::SNAPSHOTS;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess,
    SeqAccess, VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

const FILE_NAMES: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"..", SNAPSHOTS];
const XATTR_NAMES: &[&[u8]] = &[b"user.a", CAPABILITY, ACCESS_ACL, DEFAULT_ACL, REPLICAS_ATTRIBUTE];
/// Boundaries of pages, slots (1 MiB sections of a file) and integer types. When the larger values
/// are used as slot indexes, the byte offset overflows a `u64`.
const BOUNDARIES: &[u64] = &[
    0,
    1,
    1 << 12,
    1 << 20,
    (1 << 20) - 1,
    3 << 20,
    (1 << 62) - 1,
    1 << 62,
    u32::MAX as u64,
    i64::MAX as u64,
    u64::MAX - 1,
    u64::MAX,
];

/// Generates values by consuming fuzzer input.
pub struct Source<'a> {
    bytes: &'a [u8],
    /// The newtype that wraps the next number or string, such as `InodeId`.
    type_name: &'static str,
    /// If not empty, generated inode numbers are limited to these.
    inodes: &'a [u64],
    /// The enums in the last value.
    choices: Vec<Choice>,
}

struct Choice {
    type_name: &'static str,
    variants: &'static [&'static str],
    chosen: usize,
}

/// Which variants a test has used, of all the enums that it has come across.
#[derive(Default)]
pub struct Coverage {
    offered: BTreeSet<(&'static str, &'static str)>,
    used: BTreeSet<(&'static str, &'static str)>,
}

impl Coverage {
    /// Counts the source's last value as used. Returns whether it has a new variant.
    pub fn add(&mut self, source: &Source) -> bool {
        let before = self.used.len();
        for &Choice { type_name, variants, chosen } in &source.choices {
            if self.used.insert((type_name, variants[chosen])) {
                self.offered.extend(variants.iter().map(|variant| (type_name, *variant)));
            }
        }
        self.used.len() > before
    }

    /// The unused variants, as `Type::Variant`.
    pub fn missing(&self) -> Vec<String> {
        assert!(!self.used.is_empty(), "no value was used");
        let missing = self.offered.difference(&self.used);
        missing.map(|(type_name, variant)| format!("{type_name}::{variant}")).collect()
    }
}

impl<'a> Source<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Source::with_inodes(bytes, &[])
    }

    /// A source that only generates the given inode numbers.
    pub fn with_inodes(bytes: &'a [u8], inodes: &'a [u64]) -> Self {
        Source { bytes, type_name: "", inodes, choices: Vec::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The next byte, or 0 if the input is exhausted.
    pub fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.bytes.split_first() else { return 0 };
        self.bytes = rest;
        *first
    }

    /// Generates a value. Returns `None` if the type's own validation rejects it.
    pub fn value<T: DeserializeOwned>(&mut self) -> Option<T> {
        self.choices.clear();
        Level::OWN.on_link(|| T::deserialize(self).ok())
    }

    fn number(&mut self) -> u64 {
        let type_name = std::mem::take(&mut self.type_name);
        let byte = u64::from(self.byte());
        let unconstrained = byte >= 250;
        match type_name {
            "InodeId" if !self.inodes.is_empty() => self.inodes[byte as usize % self.inodes.len()],
            // Client-allocated inode numbers identify the session in their upper half.
            "InodeId" if byte >= 192 && !unconstrained => {
                ((1 + byte % 3) << 32) | ((byte >> 2) % 8)
            }
            "InodeId" if !unconstrained => 1 + byte % 12,
            "SessionId" | "NodeId" if !unconstrained => 1 + byte % 3,
            _ if byte < 128 => byte % 16,
            _ if byte < 192 => (byte % 64) << 12,
            _ if byte < 240 => BOUNDARIES[byte as usize % BOUNDARIES.len()],
            _ => u64::from_le_bytes(std::array::from_fn(|_| self.byte())),
        }
    }

    fn string(&mut self) -> Vec<u8> {
        let byte = self.byte() as usize;
        match (std::mem::take(&mut self.type_name), byte) {
            ("Name", 0..250) => FILE_NAMES[byte % FILE_NAMES.len()].to_vec(),
            ("XattrName", 0..250) => XATTR_NAMES[byte % XATTR_NAMES.len()].to_vec(),
            (_, 0..128) => (0..byte % 48).map(|_| self.byte()).collect(),
            (_, 128..192) => vec![byte as u8; 1 + (byte - 128) * 100],
            _ => vec![byte as u8; BOUNDARIES[byte % 4] as usize],
        }
    }
}

/// Implements the `deserialize_*` methods for numeric types.
macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty),* $(,)?) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number() as $type)
        })*
    };
}

impl<'de> Deserializer<'de> for &mut Source<'_> {
    type Error = Error;

    numbers!(
        deserialize_u8 visit_u8 u8,
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64,
        deserialize_u128 visit_u128 u128,
        deserialize_i8 visit_i8 i8,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
        deserialize_f32 visit_f32 f32,
        deserialize_f64 visit_f64 f64,
    );

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.byte() & 1 == 1)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(String::from_utf8_lossy(&self.string()).into_owned())
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(self.string())
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_byte_buf(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.byte() & 1 == 0 { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.type_name = name;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = match self.byte() {
            byte @ 0..250 => byte as usize % 4,
            byte => (byte as usize - 249) * 12,
        };
        visitor.visit_seq(Elements { source: self, remaining })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = self.byte() as usize % 4;
        visitor.visit_map(Elements { source: self, remaining })
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if remaining == 32 {
            // A hash. Pick from a small set, so that values refer to the same chunks.
            let byte = self.byte() % 8;
            return visitor.visit_seq(Hash { byte, remaining });
        }
        visitor.visit_seq(Elements { source: self, remaining })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(remaining, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { source: self, remaining: fields.len() })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        type_name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let index = u32::from(self.byte()) % variants.len() as u32;
        self.choices.push(Choice { type_name, variants, chosen: index as usize });
        visitor.visit_enum(Variant { source: self, index })
    }

    forward_to_deserialize_any!(char unit unit_struct identifier ignored_any);
}

/// The elements of a list, or the fields of a struct.
struct Elements<'s, 'a> {
    source: &'s mut Source<'a>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(&mut *self.source).map(Some)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(&mut *self.source)
    }
}

/// A hash that consists of one repeated byte.
struct Hash {
    byte: u8,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Hash {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = remaining;
        seed.deserialize(self.byte.into_deserializer()).map(Some)
    }
}

struct Variant<'s, 'a> {
    source: &'s mut Source<'a>,
    index: u32,
}

impl<'de> EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Error> {
        let index: U32Deserializer<Error> = self.index.into_deserializer();
        Ok((seed.deserialize(index)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.source)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.source.deserialize_tuple(remaining, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.source.deserialize_struct("", fields, visitor)
    }
}
