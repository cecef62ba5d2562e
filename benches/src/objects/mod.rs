//! The writes that kube-apiserver makes while a cluster grows to a number of pods.
//!
//! `template` has the keys and values, `generator` decides what is written when, and `writer` sends that to a store.

mod template;
mod generator;
mod writer;
mod inventory;
#[cfg(test)]
mod tests;

pub use inventory::Inventory;
pub use writer::populate;

/// The prefix of all objects.
pub const REGISTRY: &str = "/registry/";

/// The prefix of the pods.
pub const PODS: &str = "/registry/pods/";

const EVENTS: &str = "/registry/events/";
