//! A program written against the public API that 62782459 (0.4.0) added. It is a module of
//! `second_api`, and the test `releases` builds and runs it with 62782459 too.
//! Functions whose names begin with `_` are only compiled.
//!
//! **Never change this program to make a change of the API pass.**

mod actors;
mod flows;
mod operating;
