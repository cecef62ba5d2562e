//! CRDs and custom resources.
//!
//! In reading order: `rules` (CEL), `validate` (a custom resource against its schema), `crd` (the CRD itself).

pub(crate) mod rules;
pub(crate) mod validate;
pub(crate) mod crd;
