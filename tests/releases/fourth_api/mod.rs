//! A program written against the public API that 91730a90 (0.3.0) added. It is a module of
//! `second_api`, and the test `releases` builds and runs it with 91730a90 too.
//! Functions whose names begin with `_` are only compiled.
//!
//! **Never change this program to make a change of the API pass.**

mod flows;
mod ledger;
mod operating;
mod rooms;
