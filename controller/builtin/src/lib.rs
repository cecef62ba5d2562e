//! The controllers and the scheduler, with the simulated nodes and the auditor that test them.
//!
//! Nothing here does I/O, and no decision reads a clock: each part reads a cache, and returns transactions.
//!
//! | module | job |
//! | --- | --- |
//! | [`controllers`] | bring the actual state of workloads, Services, volumes and nodes to the desired one |
//! | [`events`] | records what the controllers and the scheduler report, as Kubernetes events |
//! | [`scheduler`] | chooses a node for each pod, and binds the pod to it |
//! | [`simulated_nodes`] | act as kubelets that run no containers |
//! | [`audit`] | checks the safety rules at every revision of the history |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod limits;
pub mod controllers;
pub mod events;
pub mod scheduler;
pub mod simulated_nodes;
pub mod audit;
