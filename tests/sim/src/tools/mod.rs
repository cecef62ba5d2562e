//! The tools around a run: a campaign searches many seeds, and the shrinker and the page help to understand a failure.

pub mod campaign;
pub mod shrink;
pub mod page;
