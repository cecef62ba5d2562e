//! How much a randomised test does: a slice in `./test`, and a campaign in `./test --long`.

use std::ops::Range;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}=N, not {text:?}")))
}

/// 0 in `./test`, and the value of `--scale` in `./test --long`.
fn scale() -> u64 {
    variable("MECHI_TEST_SCALE").unwrap_or(0)
}

/// A number of rounds or seconds: `short`, or in the long tier `long` times its scale.
pub fn scaled(short: u64, long: u64) -> u64 {
    if scale() == 0 { short } else { long * scale() }
}

/// An amount that the scale does not multiply, such as a size of data: `short`, or in the long tier `long`.
pub fn fixed(short: u64, long: u64) -> u64 {
    if scale() == 0 { short } else { long }
}

/// The seed in `MECHI_TEST_SEED`, which repeats one run of a test.
pub fn chosen_seed() -> Option<u64> {
    variable("MECHI_TEST_SEED")
}

/// The first [`scaled`] seeds, or only the chosen one.
pub fn seeds(short: u64, long: u64) -> Range<u64> {
    chosen_seed().map_or(0..scaled(short, long), |seed| seed..seed + 1)
}
