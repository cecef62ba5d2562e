//! Kubernetes' objects, with the fields that have an effect here.
//!
//! In reading order: `object` (the macro that defines them), the types of values, the objects, `inert` (fields without
//! effect), and `fields` (parses objects and finds wrong, unknown and ineffective fields).

pub mod object;
pub mod quantity;
pub mod percent;
pub mod time;
pub mod selector;
pub mod meta;
pub mod pod;
pub mod node;
#[doc(hidden)]
pub mod placement;
pub mod workload;
pub mod event;
pub mod resource;
pub mod inert;
pub mod fields;
