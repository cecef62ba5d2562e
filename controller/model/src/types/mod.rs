//! Kubernetes' objects as Rust structs. The structs declare only the fields that the control plane uses.
//!
//! | modules | content |
//! | --- | --- |
//! | [`pod`], [`node`], [`workload`], [`event`] | the kinds |
//! | [`meta`], [`resource`] | what all kinds share: metadata, conditions, and the stored form |
//! | [`quantity`], [`percent`], [`time`], [`selector`] | the types of values |
//! | [`object`](mod@object), [`inert`], [`fields`] | how a struct is defined and parsed |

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
