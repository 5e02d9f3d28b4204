//! Forward compatibility: reads enum variants and tuple elements that a later build may have added, without losing the
//! message or claim that carries them.
//!
//! An enum opts in with `#[serde(remote = "Self")]` and [`grows!`], which names the fallback for unknown variants. An
//! enum that users also deserialize implements [`Public`] instead. Structs need nothing, because they are encoded as
//! maps, and unknown fields are skipped.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::StrDeserializer;
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny,
    IntoDeserializer, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

/// Lets later builds extend an enum or a tuple struct. An unknown variant is read as `$unknown`, which must be a unit
/// variant or hold a string.
#[macro_export]
macro_rules! grows {
    ($type:ty) => {
        $crate::forward_compat::grows!($type, "");
    };
    ($type:ty, $unknown:literal) => {
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let unknown = $unknown;
                Self::deserialize($crate::forward_compat::Growing { deserializer, unknown })
            }
        }

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                Self::serialize(self, serializer)
            }
        }
    };
}
pub use grows;

/// An enum that users also deserialize, in any format. It keeps the derived `Deserialize`, which accepts numbers for
/// variants and rejects unknown ones. Fields of messages between nodes read it through [`known`].
#[doc(hidden)]
pub trait Public: DeserializeOwned {
    /// The fallback for unknown variants.
    const UNKNOWN: &'static str;
}

/// Deserializes a public enum, and replaces an unknown variant by its fallback.
pub fn known<'de, D: Deserializer<'de>, T: Public>(deserializer: D) -> Result<T, D::Error> {
    T::deserialize(Growing { deserializer, unknown: T::UNKNOWN })
}

/// Applies [`known`] to an element of a tuple.
#[derive(Debug)]
pub struct OrFallback<T>(pub T);

impl<'de, T: Public> Deserialize<'de> for OrFallback<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        known(deserializer).map(Self)
    }
}

/// A tuple to which later builds may add elements.
#[derive(Debug)]
pub struct GrowingTuple<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for GrowingTuple<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(Growing { deserializer, unknown: "" }).map(Self)
    }
}

/// A deserializer for one enum or tuple that tolerates unknown variants and extra elements.
#[derive(Debug)]
pub struct Growing<D> {
    pub deserializer: D,
    pub unknown: &'static str,
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Growing<D> {
    type Error = D::Error;

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let names = VariantNames { variants, unknown: self.unknown };
        self.deserializer.deserialize_any(VariantVisitor { names, visitor })
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.deserializer.deserialize_seq(TupleVisitor(visitor))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.deserializer.deserialize_seq(TupleVisitor(visitor))
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.deserializer.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq map struct identifier ignored_any
    }

    fn is_human_readable(&self) -> bool {
        self.deserializer.is_human_readable()
    }
}

/// Reads the tuple elements that this build knows, and skips the rest.
struct TupleVisitor<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for TupleVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<V::Value, A::Error> {
        let known = self.0.visit_seq(&mut elements)?;
        while elements.next_element::<IgnoredAny>()?.is_some() {}
        Ok(known)
    }
}

#[derive(Clone, Copy)]
struct VariantNames {
    variants: &'static [&'static str],
    unknown: &'static str,
}

/// The variant to read, and whether the input named it (`true`) or it is the fallback (`false`).
struct Variant(&'static str, bool);

impl<'de> DeserializeSeed<'de> for VariantNames {
    type Value = Variant;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Variant, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for VariantNames {
    type Value = Variant;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a variant")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Variant, E> {
        let known = self.variants.iter().find(|known| **known == name);
        Ok(known.map_or(Variant(self.unknown, false), |known| Variant(known, true)))
    }
}

/// A variant without a value is written as its name, any other as a map from its name to the value.
struct VariantVisitor<V> {
    names: VariantNames,
    visitor: V,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for VariantVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<V::Value, E> {
        let variant = self.names.visit_str(name)?;
        self.visitor.visit_enum(ChosenVariant { variant, value: NoValue(PhantomData) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<V::Value, A::Error> {
        let Some(variant) = map.next_key_seed(self.names)? else {
            return Err(Error::custom("a variant has no name"));
        };
        if variant.1 {
            return self.visitor.visit_enum(ChosenVariant { variant, value: KnownValue(map) });
        }
        map.next_value::<IgnoredAny>()?;
        self.visitor.visit_enum(ChosenVariant { variant, value: NoValue(PhantomData) })
    }
}

struct ChosenVariant<A> {
    variant: Variant,
    value: A,
}

impl<'de, A: VariantAccess<'de>> EnumAccess<'de> for ChosenVariant<A> {
    type Error = A::Error;
    type Variant = A;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, A), A::Error> {
        let name: StrDeserializer<'_, A::Error> = self.variant.0.into_deserializer();
        Ok((seed.deserialize(name)?, self.value))
    }
}

/// The content of an enum variant that came without a value. A string variant gets a text that says so.
struct NoValue<E>(PhantomData<E>);

impl<'de, E: Error> VariantAccess<'de> for NoValue<E> {
    type Error = E;

    fn unit_variant(self) -> Result<(), E> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, E> {
        let text: StrDeserializer<'_, E> =
            "a later build sent a value that this build does not know".into_deserializer();
        seed.deserialize(text)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, E> {
        Err(E::custom("a variant lacks its values"))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, E> {
        Err(E::custom("a variant lacks its fields"))
    }
}

struct KnownValue<A>(A);

impl<'de, A: MapAccess<'de>> VariantAccess<'de> for KnownValue<A> {
    type Error = A::Error;

    fn unit_variant(mut self) -> Result<(), A::Error> {
        self.0.next_value::<IgnoredAny>().map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        mut self,
        seed: S,
    ) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(
        mut self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(SequenceSeed(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        mut self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(FieldsSeed(fields, visitor))
    }
}

struct SequenceSeed<V>(V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for SequenceSeed<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        deserializer.deserialize_seq(TupleVisitor(self.0))
    }
}

struct FieldsSeed<V>(&'static [&'static str], V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for FieldsSeed<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        deserializer.deserialize_struct("", self.0, self.1)
    }
}
