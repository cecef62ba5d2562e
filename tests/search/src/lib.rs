//! The search for new bugs: `./test --search MINUTES`.
//!
//! The tiers of tests always run the same first seeds, so they guard against regressions and find little that is new.
//! The search runs the same tests, in the same programs, with seeds from a far starting point. It has no checks of its
//! own. It starts a test with a batch of seeds in `MECHI_TEST_SEED`, and reads the test's verdict.

pub mod table;
pub mod programs;
pub mod batch;
pub mod schedule;
pub mod search;
