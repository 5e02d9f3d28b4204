//! Writes hash sets and hash maps in a fixed order, so that values can be compared
//! without their types. Once encoded, a set looks like a list, whose order counts.

use std::any::type_name;

use serde::ser::{self, Serialize, Serializer};

/// Wraps a value, a serializer, or a serializer's open container.
pub(crate) struct Sorted<X>(pub(crate) X);

impl<T: Serialize> Serialize for Sorted<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Sorted(to))
    }
}

/// serde tells a serializer only the collection's type.
fn is_hashed(collection: &str) -> bool {
    let outer = collection.split('<').next().unwrap_or_default();
    outer.ends_with("HashSet") || outer.ends_with("HashMap")
}

fn sort_key(item: &impl Serialize) -> Option<Vec<u8>> {
    rmp_serde::to_vec(item).ok()
}

macro_rules! scalars {
    ($($method:ident($($arg:ident: $type:ty),*))*) => {$(
        fn $method(self, $($arg: $type),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($arg),*)
        }
    )*};
}

macro_rules! newtypes {
    ($($method:ident($($arg:ident: $type:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $($arg: $type,)* it: &T) -> Result<S::Ok, S::Error> {
            self.0.$method($($arg,)* &Sorted(it))
        }
    )*};
}

macro_rules! containers {
    ($($open:ident $method:ident($($arg:ident: $type:ty),*))*) => {$(
        type $open = Sorted<S::$open>;

        fn $method(self, $($arg: $type),*) -> Result<Self::$open, S::Error> {
            self.0.$method($($arg),*).map(Sorted)
        }
    )*};
}

type Name = &'static str;

impl<S: Serializer> Serializer for Sorted<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    scalars! {
        serialize_i8(it: i8) serialize_i16(it: i16) serialize_i32(it: i32) serialize_i64(it: i64)
        serialize_u8(it: u8) serialize_u16(it: u16) serialize_u32(it: u32) serialize_u64(it: u64)
        serialize_i128(it: i128) serialize_u128(it: u128) serialize_f32(it: f32) serialize_f64(it: f64)
        serialize_bool(it: bool) serialize_char(it: char) serialize_str(it: &str) serialize_bytes(it: &[u8])
        serialize_none() serialize_unit() serialize_unit_struct(name: Name)
        serialize_unit_variant(name: Name, index: u32, variant: Name)
    }

    newtypes! {
        serialize_some() serialize_newtype_struct(name: Name)
        serialize_newtype_variant(name: Name, index: u32, variant: Name)
    }

    containers! {
        SerializeSeq serialize_seq(len: Option<usize>)
        SerializeMap serialize_map(len: Option<usize>)
        SerializeTuple serialize_tuple(len: usize)
        SerializeStruct serialize_struct(name: Name, len: usize)
        SerializeTupleStruct serialize_tuple_struct(name: Name, len: usize)
        SerializeTupleVariant serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
        SerializeStructVariant serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        if !is_hashed(type_name::<I>()) {
            return self.0.collect_seq(items.into_iter().map(Sorted));
        }
        let mut items = Vec::from_iter(items);
        items.sort_by_cached_key(sort_key);
        self.0.collect_seq(items)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<S::Ok, S::Error> {
        let mut entries = Vec::from_iter(entries);
        if is_hashed(type_name::<I>()) {
            entries.sort_by_cached_key(|(key, _)| sort_key(key));
        }
        self.0.collect_map(entries.iter().map(|(key, value)| (key, Sorted(value))))
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

macro_rules! parts {
    ($($open:ident: $($method:ident($($key:ident)?))*;)*) => {$(
        impl<S: ser::$open> ser::$open for Sorted<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: Name,)? it: &T) -> Result<(), S::Error> {
                self.0.$method($($key,)? &Sorted(it))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeMap: serialize_key() serialize_value();
    SerializeTuple: serialize_element();
    SerializeStruct: serialize_field(key);
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStructVariant: serialize_field(key);
}
