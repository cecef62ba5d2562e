//! How much a randomised test does, and with which seeds.
//!
//! A test runs its first few seeds in `./test` and `./test --full`, and more of them in `./test --long`.
//! `MECHI_TEST_SEED` replaces them by one seed (`N`) or a range (`A..B`). The seed search (`tests/search`) sets that
//! variable, and a person sets it to repeat a failure.

use std::ops::Range;

/// The variable that chooses the seeds.
pub const SEED_VARIABLE: &str = "MECHI_TEST_SEED";

/// A test prints this when it uses the seeds from [`SEED_VARIABLE`]. The seed search looks for the text, so that it
/// does not count seeds which a test has ignored.
pub const SEEDS_TAKEN: &str = "the chosen seeds are";

/// The value of `--scale` in `./test --long`, and 0 in the other tiers.
fn scale() -> u64 {
    match std::env::var("MECHI_TEST_SCALE") {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("MECHI_TEST_SCALE=N, not {text:?}")),
        Err(_) => 0,
    }
}

/// Chooses a number of rounds or seconds: `long` times the scale in the long tier, and `short` otherwise.
pub fn scaled(short: u64, long: u64) -> u64 {
    if scale() == 0 { short } else { long * scale() }
}

/// Chooses an amount that must not be scaled, such as a data size: `long` in the long tier, and `short` otherwise.
pub fn fixed(short: u64, long: u64) -> u64 {
    if scale() == 0 { short } else { long }
}

/// The seeds in [`SEED_VARIABLE`] if it is set. Otherwise `0..scaled(short, long)`.
pub fn seeds(short: u64, long: u64) -> Range<u64> {
    chosen_seeds().unwrap_or(0..scaled(short, long))
}

/// Whether the test runs its default seeds. Only then may it assert that every kind of fault has occurred, since other
/// seeds may miss some kinds.
pub fn has_usual_seeds() -> bool {
    std::env::var_os(SEED_VARIABLE).is_none()
}

/// The chosen seed, if exactly one is chosen.
pub fn chosen_seed() -> Option<u64> {
    let seeds = chosen_seeds()?;
    (seeds.end - seeds.start == 1).then_some(seeds.start)
}

/// The seeds in [`SEED_VARIABLE`].
///
/// # Panics
///
/// Panics if the variable names no seed.
fn chosen_seeds() -> Option<Range<u64>> {
    let text = std::env::var(SEED_VARIABLE).ok()?;
    let Some(seeds) = parse_seeds(&text) else { panic!("{SEED_VARIABLE}=N or A..B with A below B, not {text:?}") };

    println!("{SEEDS_TAKEN} {seeds:?}");
    Some(seeds)
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    let seeds = match text.split_once("..") {
        Some((first, end)) => first.parse().ok()?..end.parse().ok()?,
        None => {
            let seed: u64 = text.parse().ok()?;
            seed..seed.checked_add(1)?
        }
    };
    (!seeds.is_empty()).then_some(seeds)
}
