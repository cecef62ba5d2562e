//! A copy of `mechi-core` with known bugs, each behind a switch that is off until a test sets it.
//!
//! The build script copies the core and patches the bugs of [`mutants::TABLE`] into the copy. The original contains none of
//! them, and one build has all.
// The original is linted; a bug may leave a variable unused.
#![allow(warnings, clippy::all)]

pub mod mutants;
mod patch;
mod table;

include!(concat!(env!("OUT_DIR"), "/core/lib.rs"));
