//! Tests real processes under faults: starts a cluster, runs clients, injects faults, heals them, and judges the run.
//!
//! One run is a [`cell`]. Read that module first, and then its parts:
//!
//! | part | modules |
//! | --- | --- |
//! | the servers | [`cluster`] |
//! | the clients | [`workload`] drives [`client`] and [`watcher`], and [`recorder`] writes down what they see |
//! | the faults | [`nemesis`] |
//! | the verdict | [`judge`] reads the [`run_files`], among them the [`merged_log`], and runs the checkers |
//!
//! [`matrix`] runs many cells, and [`report`] shows them on one page. [`control`] and [`jobs`] test two control
//! planes, with the faults and the recorder of [`plane`].

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
pub mod run_files;
pub mod cluster;
mod starvation;
pub mod recorder;
pub mod client;
pub mod watcher;
pub mod workload;
pub mod nemesis;
pub mod merged_log;
pub mod judge;
pub mod cell;
pub mod report;
pub mod matrix;
pub mod plane;
pub mod control;
pub mod jobs;
