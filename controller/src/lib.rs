//! Controllers and schedulers for types of your own, on Mechi or etcd.
//!
//! A reconcile is a plain function. What it reads through its [`Step`] guards its writes and decides when it runs
//! again, so it cannot act on a stale cache. `docs/controllers/` in the repository leads from an empty crate to three
//! replicas.
//!
//! ```
//! use mechi_controller::{ControlPlane, Object, Result, Step, resource, simulate};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Serialize, Deserialize)]
//! struct Pool { size: usize }
//! resource!(Pool, "pools");
//!
//! #[derive(Clone, Serialize, Deserialize)]
//! struct Worker {}
//! resource!(Worker, "workers");
//!
//! fn keep_size(step: &mut Step, pool: &Object<Pool>) -> Result {
//!     let workers = step.owned::<Worker>(pool)?;
//!     for _ in workers.len()..pool.spec.size {
//!         step.create_owned(pool, Worker {})?;
//!         step.checkpoint()?;
//!     }
//!     for surplus in workers.iter().skip(pool.spec.size) {
//!         step.delete(surplus)?;
//!         step.checkpoint()?;
//!     }
//!     Ok(())
//! }
//!
//! // A program calls `plane.run(client).await`. A test runs the same code under faults:
//! simulate(0..100, |simulation| {
//!     simulation.start(ControlPlane::new("/shop/").controller(keep_size));
//!     simulation.always("no surplus", |state| state.list::<Worker>().len() <= 3);
//!     simulation.create(&Object::new("web", Pool { size: 3 }))?;
//!     simulation.settle();
//!     assert_eq!(simulation.state().list::<Worker>().len(), 3);
//!     Ok(())
//! });
//! ```
//!
//! | job | begin at |
//! | --- | --- |
//! | define a kind | [`Resource`], [`Object`] |
//! | reconcile it | [`Step`], [`ControlPlane::controller`] |
//! | place jobs on workers | [`Scheduler`] |
//! | act in the outside world | [`ControlPlane::effect`] |
//! | run it | [`ControlPlane::run`] |
//! | read and write objects from other programs | [`Objects`] |
//! | test it under faults | [`simulate`] |
//!
//! # Kubernetes' kinds
//!
//! The feature `kubernetes` adds the objects of `mechi-control`, with its controllers and its scheduler of pods.
//!
//! | job | modules |
//! | --- | --- |
//! | read and write those objects | `api`, `types`, `keys` |
//! | write a controller for them; `cache` has an example | `cache`, [`queue`], [`elect`], `events` |
//! | run the built-in controllers and the scheduler | `controllers`, `scheduler` |
//! | test with simulated nodes, and check every revision | `simulated_nodes`, `audit` |
//! | check and migrate the stored data | `format`, `migrate` |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

// Objects, and how they are stored.
pub mod limits;
mod error;
mod object;
mod document;
mod layout;
mod snapshot;

// Reconciles.
mod record;
mod step;
mod controller;
mod collector;
mod effect;
mod placement;

// What runs them.
mod leader;
mod plane;
mod objects;
mod simulation;

pub use effect::Attempt;
pub use error::{Error, Result};
#[doc(no_inline)]
pub use mechi_client::{Client, Config};
pub use object::{Desired, Object, Owner, Resource, Unread};
pub use objects::{Event, Objects, Watch};
pub use placement::Scheduler;
pub use plane::ControlPlane;
pub use simulation::{Failure, Simulation, State, find_failure, simulate};
pub use step::{Select, Step};

#[doc(inline)]
pub use mechi_runtime::{elect, kv, queue};

#[cfg(feature = "kubernetes")]
#[doc(inline)]
pub use mechi_builtin::{audit, controllers, events, scheduler, simulated_nodes};
#[cfg(feature = "kubernetes")]
#[doc(hidden)]
pub use mechi_model::json;
#[cfg(feature = "kubernetes")]
#[doc(inline)]
pub use mechi_model::{api, cache, format, identity, keys, migrate, types};
