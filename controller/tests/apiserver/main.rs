//! Tests of the API server, embedded in the test's process.

mod fixture;
mod access;
mod custom;
mod validation;
mod faults;
mod serving;
mod nodes;
