//! Kubernetes' dialect of the Common Expression Language (CEL).
//!
//! The crate `cel` provides the parser and the functions on numbers, strings and times. But its interpreter cannot be
//! interrupted, and it has no type checker. So this module evaluates and type-checks expressions itself, and charges
//! each step to a cost budget.
//!
//! In reading order:
//!
//! | module | content |
//! | --- | --- |
//! | `field_names` | how a rule escapes the name of a field |
//! | `value` | the values |
//! | `kubernetes` | the functions of the types that Kubernetes adds |
//! | `signatures` | the names and types of all functions, from `signatures.txt` |
//! | `types` | the types of expressions |
//! | `library` | calls of the crate `cel` |
//! | `syntax` | the parsed expression |
//! | `functions` | operators and all other functions |
//! | `evaluate` | the evaluation of an expression on an object |
//! | `check` | the check of an expression against a schema, before any object exists |
//!
//! Operators have the parser's names, such as `_+_`, `_[_]` and `@in`. The name of a method begins with a dot, and its
//! target is the first argument.

mod field_names;
mod value;
mod kubernetes;
mod signatures;
mod types;
mod library;
mod syntax;
mod functions;
mod evaluate;
mod check;

pub(super) use check::check;
pub(super) use evaluate::evaluate;
pub(super) use syntax::{Program, compile};
pub(super) use types::{BODY_BYTES, Type, size_min};
pub(super) use value::Value;

/// An error is the message for the client.
type Result<T> = std::result::Result<T, String>;
