//! Macros that state the shape of a type. They are checked at compile time, and run nothing.
//! Variants are written with braces: `None {}`, `Some { 0: u8 }`.

/// Each type has these traits, and threads may share it.
macro_rules! implement {
    ($($type:ty: $($bound:path),+;)*) => {
        $(const _: fn() = || {
            fn check<T: $($bound +)+ Send + Sync + Unpin>() {}
            check::<$type>();
        };)*
    };
}

/// Each struct has at least these fields.
macro_rules! structs_with {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {
        $(const _: fn($name) = |value| { $(let _: $type = value.$field;)* };)*
    };
}

/// Users can build each struct from these fields.
macro_rules! structs_of_exactly {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {
        $(const _: fn($($type),*) -> $name = |$($field),*| $name { $($field),* };)*
    };
}

/// Users can build each of these variants.
macro_rules! enums_with {
    ($($name:ident { $($variant:ident { $($field:tt: $type:ty),* }),* })*) => {
        $($(#[allow(clippy::init_numbered_fields)]
        const _: fn() -> $name = || $name::$variant { $($field: crate::shapes::any::<$type>()),* };)*)*
    };
}

/// As `enums_with`, and a `match` of these variants needs no wildcard.
macro_rules! enums_of_exactly {
    ($($name:ident { $($variant:ident $fields:tt),* })*) => {
        enums_with! { $($name { $($variant $fields),* })* }
        $(const _: fn($name) = |value| match value { $($name::$variant { .. } => {})* };)*
    };
}

/// Each variant has at least these fields.
macro_rules! variants_with {
    ($($name:ident::$variant:ident { $($field:ident: $type:ty),* })*) => {
        $(const _: fn($name) = |value| {
            if let $name::$variant { $($field,)* .. } = value { $(let _: $type = $field;)* }
        };)*
    };
}

pub(crate) fn any<T>() -> T {
    unreachable!("shapes are only compiled")
}
