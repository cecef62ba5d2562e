//! CRDs and custom resources.
//!
//! In reading order: `budget` (the bound on a check's cost), `pattern`, `url` and `formats` (forms of strings), `cel`,
//! `rules` (where CEL is used), `validate` (a custom resource against its schema), `structural` (the schema itself),
//! `crd` (the rest of a CRD), `establish` (its status).

mod budget;
mod pattern;
mod url;
mod formats;
mod cel;
pub(crate) mod rules;
pub(crate) mod validate;
mod structural;
pub(crate) mod crd;
mod establish;
