//! Tests of the API server, embedded in the test's process.
#![allow(clippy::unwrap_used)] // A failed call is a failed test.

mod fixture;
mod access;
mod custom;
mod validation;
mod pod_security;
mod faults;
mod serving;
mod clients;
mod nodes;
mod workloads;
