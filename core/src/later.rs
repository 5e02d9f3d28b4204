//! Reads what a later build may have added: another variant of an enum, further elements of a tuple. Neither may cost
//! the message or the claim that carries them. An enum takes part by `#[serde(remote = "Self")]` and [`grows!`], which
//! names the variant that stands for all unknown ones; one that users read as well is [`Public`]. Structs need nothing:
//! they are maps, and what is not known there is skipped.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::StrDeserializer;
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny,
    IntoDeserializer, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

/// Makes an enum, or a tuple struct, one that later builds may extend. A variant that is not known is read as `$unknown`,
/// which has no value or a text.
#[macro_export]
macro_rules! grows {
    ($type:ty) => {
        $crate::later::grows!($type, "");
    };
    ($type:ty, $unknown:literal) => {
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let unknown = $unknown;
                Self::deserialize($crate::later::Growing { deserializer, unknown })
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

/// An enum that users read as well, in whatever format: its `Deserialize` stays the plain one, which takes numbers for
/// names and knows no other variants. Where nodes say it, [`known`] reads it.
#[doc(hidden)]
pub trait Public: DeserializeOwned {
    /// The variant that stands for all that are not known.
    const UNKNOWN: &'static str;
}

/// Reads what any build may have said.
pub fn known<'de, D: Deserializer<'de>, T: Public>(deserializer: D) -> Result<T, D::Error> {
    T::deserialize(Growing { deserializer, unknown: T::UNKNOWN })
}

/// The same within a tuple.
#[derive(Debug)]
pub struct Known<T>(pub T);

impl<'de, T: Public> Deserialize<'de> for Known<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        known(deserializer).map(Self)
    }
}

/// A tuple to which later builds may add elements.
#[derive(Debug)]
pub struct Row<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Row<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(Growing { deserializer, unknown: "" }).map(Self)
    }
}

/// Reads one enum or tuple.
#[derive(Debug)]
pub struct Growing<D> {
    pub deserializer: D,
    /// The variant that stands for all that are not known.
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
        let names = Names { variants, unknown: self.unknown };
        self.deserializer.deserialize_any(Variants { names, visitor })
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.deserializer.deserialize_seq(Tuple(visitor))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.deserializer.deserialize_seq(Tuple(visitor))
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

/// Passes on the elements that are known, and skips the rest.
struct Tuple<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for Tuple<V> {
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
struct Names {
    variants: &'static [&'static str],
    unknown: &'static str,
}

/// The variant that a name stands for, and whether it is that name's own.
struct Variant(&'static str, bool);

impl<'de> DeserializeSeed<'de> for Names {
    type Value = Variant;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Variant, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Names {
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
struct Variants<V> {
    names: Names,
    visitor: V,
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Variants<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<V::Value, E> {
        let variant = self.names.visit_str(name)?;
        self.visitor.visit_enum(Chosen { variant, value: NoValue(PhantomData) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<V::Value, A::Error> {
        let Some(variant) = map.next_key_seed(self.names)? else {
            return Err(Error::custom("a variant has no name"));
        };
        if variant.1 {
            return self.visitor.visit_enum(Chosen { variant, value: Value(map) });
        }
        map.next_value::<IgnoredAny>()?;
        self.visitor.visit_enum(Chosen { variant, value: NoValue(PhantomData) })
    }
}

struct Chosen<A> {
    variant: Variant,
    value: A,
}

impl<'de, A: VariantAccess<'de>> EnumAccess<'de> for Chosen<A> {
    type Error = A::Error;
    type Variant = A;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, A), A::Error> {
        let name: StrDeserializer<'_, A::Error> = self.variant.0.into_deserializer();
        Ok((seed.deserialize(name)?, self.value))
    }
}

/// That of a variant without a value; as a text it says why there is none.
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

/// The value of a variant that is known.
struct Value<A>(A);

impl<'de, A: MapAccess<'de>> VariantAccess<'de> for Value<A> {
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
        self.0.next_value_seed(Sequence(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        mut self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(Fields(fields, visitor))
    }
}

struct Sequence<V>(V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for Sequence<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        deserializer.deserialize_seq(Tuple(self.0))
    }
}

struct Fields<V>(&'static [&'static str], V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for Fields<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        deserializer.deserialize_struct("", self.0, self.1)
    }
}
