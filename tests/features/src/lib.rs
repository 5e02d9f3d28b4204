//! Only the manifest of this crate matters.
//!
//! Cargo enables the features that the selected packages need, and compiles the library again if one
//! of its dependencies gains a feature. This crate enables each feature in which `cargo test` and
//! `cargo test --workspace` would differ. `.ci/run` names any that is missing.
