//! Follows a deserializer into a value, to know where the decoding stops.
//!
//! `serde_path_to_error` does the same, but its paths contain the keys of maps, which are data.
//!
//! serde compiles a type's decoder once for each type of deserializer. So the first attempt to decode
//! a value uses [`Followed`] too, but records no steps.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::fmt;

use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::buffered::{Buffers, Plan};
use super::tree::Tree;

/// The way from the whole value to the part that is being decoded.
#[derive(Default)]
pub(super) struct Trail {
    /// Each step's text, such as `.price` or `[2]`, and the type that is decoded there.
    steps: RefCell<Vec<(String, &'static str)>>,
    /// The name of the field or the variant whose value comes next. A name that the type does not
    /// know is in no path, because skipping its value cannot fail.
    name: Cell<Option<String>>,
    is_recording: bool,
    /// A buffer is being filled with a value that is converted already.
    is_replaying: Cell<bool>,
    /// No step has begun since serde last filled a buffer.
    follows_buffer: Cell<bool>,
    pub(super) buffers: Buffers,
    /// The address of the last name of a field or a variant. Only compared, and never read.
    last_text: Cell<Option<usize>>,
    /// If they are wanted: the addresses of the keys whose values the type has skipped.
    pub(super) skipped: Option<RefCell<Vec<usize>>>,
}

impl Trail {
    pub(super) fn recording(plan: Option<Plan>) -> Self {
        Self { is_recording: true, buffers: Buffers::new(plan), ..Self::default() }
    }

    pub(super) fn watching() -> Self {
        Self { skipped: Some(RefCell::default()), ..Self::default() }
    }

    fn note_skipped(&self) {
        self.skipped.iter().for_each(|keys| keys.borrow_mut().extend(self.last_text.take()));
    }

    /// Makes only the conversions that need no field's name.
    pub(super) fn converting() -> Self {
        Self { buffers: Buffers::new(Some(Plan::default())), ..Self::default() }
    }

    pub(super) fn ends_in_buffer(&self) -> bool {
        self.follows_buffer.get()
    }

    /// Counts a visitor that fills one of serde's buffers, which only its name reveals.
    fn begins_buffer(&self, visitor: &str) -> bool {
        let is_buffer = !self.is_replaying.get()
            && visitor.starts_with("serde")
            && visitor.contains("ContentVisitor");
        self.buffers.count.set(self.buffers.count.get() + usize::from(is_buffer));
        is_buffer
    }

    fn convert(&self, tree: &mut Tree) {
        let steps = self.steps.borrow();
        let field = steps.iter().rev().find_map(|(text, _)| text.strip_prefix('.'));
        self.buffers.convert(tree, field.unwrap_or_default());
    }

    pub(super) fn path(&self) -> String {
        let path: String = self.steps.borrow().iter().map(|(text, _)| text.as_str()).collect();
        path.trim_start_matches('.').to_owned()
    }

    /// The type of the innermost part.
    pub(super) fn type_name(&self) -> Option<&'static str> {
        self.steps.borrow().last().map(|(_, name)| *name)
    }

    /// Adds the step to an element of a list, or else to the field or variant that was named last.
    /// Returns the number of steps before it.
    #[cold]
    fn push(&self, index: Option<usize>, type_name: &'static str) -> usize {
        self.follows_buffer.set(false);
        let text = match index {
            Some(index) => format!("[{index}]"),
            None => format!(".{}", self.name.take().as_deref().unwrap_or("*")),
        };
        let mut steps = self.steps.borrow_mut();
        steps.push((text, type_name));
        steps.len() - 1
    }

    #[cold]
    fn truncate(&self, depth: usize) {
        self.steps.borrow_mut().truncate(depth);
    }

    #[cold]
    fn set_name(&self, name: Option<&str>) {
        self.name.set(name.map(String::from));
    }
}

/// Writes to a trail, if that is recording. Its work is not generic, so that it is compiled once.
#[derive(Clone, Copy)]
pub(super) struct Recorder<'a>(pub(super) &'a Trail);

impl<'a> Recorder<'a> {
    pub(super) const fn follow<X>(self, inner: X) -> Followed<'a, X> {
        Followed { inner, trail: self, is_name: false }
    }

    /// Begins a part, and returns the depth for [`Self::leave`].
    #[inline]
    fn enter(self, index: Option<usize>, type_name: &'static str) -> usize {
        if self.0.is_recording { self.0.push(index, type_name) } else { 0 }
    }

    /// Ends a part. A part that failed stays on the trail.
    #[inline]
    fn leave(self, depth: usize, is_decoded: bool) {
        if self.0.is_recording && is_decoded {
            self.0.truncate(depth);
        }
    }

    #[inline]
    fn set_name(self, name: Option<&str>) {
        if self.0.is_recording {
            self.0.set_name(name);
        }
    }
}

/// Passes every call on to one of serde's objects, and wraps the objects that the call involves.
pub(super) struct Followed<'a, X> {
    inner: X,
    trail: Recorder<'a>,
    /// For a visitor: whether it reads the name of a field or a variant.
    is_name: bool,
}

/// Decodes a part of a value. A function with a closure would be compiled again for each type.
macro_rules! part {
    ($trail:expr, $index:expr, $type:ty, $decode:expr) => {{
        let depth = $trail.enter($index, type_name::<$type>());
        let decoded = $decode;
        $trail.leave(depth, decoded.is_ok());
        decoded
    }};
}

macro_rules! deserialize {
    ($($method:ident($($arg:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, $($arg: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method($($arg,)* self.trail.follow(visitor))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Followed<'_, D> {
    type Error = D::Error;

    deserialize! {
        deserialize_bool() deserialize_char()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_str() deserialize_string()
        deserialize_bytes() deserialize_byte_buf() deserialize_option() deserialize_unit()
        deserialize_seq() deserialize_map() deserialize_tuple(len: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let trail = self.trail.0;
        let is_buffer = trail.begins_buffer(type_name::<V>());
        let value = if is_buffer && trail.buffers.plan.is_some() {
            let mut tree = Tree::deserialize(self.inner)?;
            trail.convert(&mut tree);
            trail.is_replaying.set(true);
            let value = tree.deserialize_any(self.trail.follow(visitor));
            trail.is_replaying.set(false);
            value.map_err(Error::custom)
        } else {
            self.inner.deserialize_any(self.trail.follow(visitor))
        };
        trail.follows_buffer.set(is_buffer && value.is_ok());
        value
    }

    #[inline]
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.trail.0.note_skipped();
        self.inner.deserialize_ignored_any(visitor)
    }

    #[inline]
    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_identifier(Followed { is_name: true, ..self.trail.follow(visitor) })
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! visit {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        #[inline]
        fn $method<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

macro_rules! visit_text {
    ($($method:ident($type:ty))*) => {$(
        #[inline]
        fn $method<E: Error>(self, text: $type) -> Result<V::Value, E> {
            if self.is_name {
                self.trail.set_name(Some(&text));
                self.trail.0.last_text.set(Some(text.as_ptr().addr()));
            }
            self.inner.$method(text)
        }
    )*};
}

macro_rules! visit_parts {
    ($($method:ident($parts:ident))*) => {$(
        #[inline]
        fn $method<P: $parts<'de>>(self, parts: P) -> Result<V::Value, P::Error> {
            self.inner.$method(self.trail.follow(parts))
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Followed<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visit! {
        visit_none() visit_unit() visit_bool(it: bool) visit_char(it: char)
        visit_i8(it: i8) visit_i16(it: i16) visit_i32(it: i32) visit_i64(it: i64) visit_i128(it: i128)
        visit_u8(it: u8) visit_u16(it: u16) visit_u32(it: u32) visit_u64(it: u64) visit_u128(it: u128)
        visit_f32(it: f32) visit_f64(it: f64)
        visit_bytes(it: &[u8]) visit_borrowed_bytes(it: &'de [u8]) visit_byte_buf(it: Vec<u8>)
    }

    visit_text! { visit_str(&str) visit_borrowed_str(&'de str) visit_string(String) }

    visit_parts! {
        visit_some(Deserializer) visit_newtype_struct(Deserializer)
        visit_map(MapAccess) visit_enum(EnumAccess)
    }

    #[inline]
    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(FollowedList { inner: list, trail: self.trail, index: 0 })
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Followed<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<S::Value, D::Error> {
        self.inner.deserialize(self.trail.follow(from))
    }
}

/// Without the index, [`Followed`] is small enough to be passed in registers.
struct FollowedList<'a, A> {
    inner: A,
    trail: Recorder<'a>,
    /// The index of the next element.
    index: usize,
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for FollowedList<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let (trail, index) = (self.trail, Some(self.index));
        self.index += 1;
        part!(trail, index, S::Value, self.inner.next_element_seed(trail.follow(seed)))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Followed<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.trail.set_name(None);
        self.inner.next_key_seed(self.trail.follow(seed))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let trail = self.trail;
        part!(trail, None, S::Value, self.inner.next_value_seed(trail.follow(seed)))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Followed<'a, A> {
    type Error = A::Error;
    type Variant = Followed<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        self.trail.set_name(None);
        let (name, variant) = self.inner.variant_seed(self.trail.follow(seed))?;
        Ok((name, self.trail.follow(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Followed<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        let trail = self.trail;
        part!(trail, None, S::Value, self.inner.newtype_variant_seed(trail.follow(seed)))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        let trail = self.trail;
        part!(trail, None, V::Value, self.inner.tuple_variant(len, trail.follow(visitor)))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        let trail = self.trail;
        part!(trail, None, V::Value, self.inner.struct_variant(fields, trail.follow(visitor)))
    }
}
