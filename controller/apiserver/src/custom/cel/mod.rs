//! CEL as Kubernetes has it.
//!
//! The crate `cel` parses, and has the functions of numbers, strings and times. Its interpreter cannot be stopped and
//! it checks no types, so the rest is here.
//!
//! In reading order: `syntax`, `value`, `evaluate`, `functions`, `kubernetes` (the types that Kubernetes adds),
//! `library` (calls of the crate), `types` with `signatures.txt`, `check` (of a rule, before any object exists).

mod syntax;
mod value;
mod evaluate;
mod functions;
mod kubernetes;
mod library;
mod types;
mod check;

pub(super) use check::check;
pub(super) use evaluate::evaluate;
pub(super) use syntax::{Program, compile};
pub(super) use types::{BODY_BYTES, Type, size_min};
pub(super) use value::Value;

type Result<T> = std::result::Result<T, String>;
