//! A copy of `mechi-core` with known bugs, each behind a switch that is off until a test sets it.
//!
//! A checker that finds nothing may be blind. So the tests put known bugs back, the *mutants*, and each checker must
//! report the violation that [`mutants::TABLE`] names for the bug.
//!
//! The build script copies the core, and patches all mutants into the copy. The product thus contains none of them, and
//! one build serves all tests. A patch names the exact text that it changes, and fails the build once that text is
//! gone.

// The original is linted; a bug may leave a variable unused.
#![allow(warnings, clippy::all)]

pub mod mutants;
mod patch;
mod table;

include!(concat!(env!("OUT_DIR"), "/core/lib.rs"));
