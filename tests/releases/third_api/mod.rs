//! A program written against the public API that 5d8bce0 (0.2.0) added. It is a module of
//! `second_api`, which saves a test binary. The test `releases` builds and runs it with 5d8bce0 too.
//! Functions whose names begin with `_` are only compiled.
//!
//! **Never change this program to make a change of the API pass.**

mod crates;
mod flows;
mod ledger;
mod operating;
mod paths;
mod testing;
