//! Steal time: the share of the cores that a hypervisor has given to other machines.
//!
//! It slows a run down without a trace in the load average, so a comparison repeats a measurement that had much of it.

use anyhow::{Context, Result, bail};

/// A measurement with more steal time is disturbed.
pub const STEAL_PERCENT_MAX: f64 = 3.0;

/// After this many disturbed attempts at one measurement, the comparison stops.
const ATTEMPTS_MAX: usize = 5;

/// The position of steal time in a line of `/proc/stat`. The later fields repeat parts of the earlier ones.
const STEAL_FIELD: usize = 7;

/// The time of all cores since the machine's boot.
#[derive(Clone, Copy, Debug)]
pub struct CpuTicks {
    total: u64,
    stolen: u64,
}

impl CpuTicks {
    /// Reads the kernel's counters.
    pub fn now() -> Result<Self> {
        let stat = std::fs::read_to_string("/proc/stat").context("read /proc/stat")?;
        Self::parse(&stat).context("an unknown form of /proc/stat")
    }

    fn parse(stat: &str) -> Option<Self> {
        let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        let ticks: Vec<u64> = fields.take(STEAL_FIELD + 1).map(|field| field.parse().ok()).collect::<Option<_>>()?;
        Some(Self { total: ticks.iter().sum(), stolen: *ticks.get(STEAL_FIELD)? })
    }

    /// The steal time between `earlier` and this reading.
    pub fn steal_percent_since(self, earlier: Self) -> f64 {
        let stolen = self.stolen.saturating_sub(earlier.stolen);
        let total = self.total.saturating_sub(earlier.total);
        100.0 * stolen as f64 / total.max(1) as f64
    }
}

/// Calls `measure` until its result has a `steal_percent` of at most `percent_max`.
///
/// # Errors
///
/// If `measure` fails, or if every attempt is disturbed.
pub fn repeat_until_undisturbed<T>(
    percent_max: f64,
    mut measure: impl FnMut() -> Result<T>,
    steal_percent: impl Fn(&T) -> f64,
) -> Result<T> {
    for _ in 0..ATTEMPTS_MAX {
        let result = measure()?;
        let percent = steal_percent(&result);
        if percent <= percent_max {
            return Ok(result);
        }
        println!("    discarded: {percent:.1} % of steal time");
    }
    bail!("{ATTEMPTS_MAX} attempts had more than {percent_max} % of steal time; continue later with --resume")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_guests_does_not_count_twice() {
        let before = CpuTicks::parse("cpu  100 0 50 800 0 0 0 50 40 0\ncpu0 1 2 3").expect("Linux's form");
        let after = CpuTicks::parse("cpu  200 0 80 850 0 0 0 70 90 0").expect("Linux's form");
        assert_eq!(after.steal_percent_since(before), 10.0);
        assert_eq!(after.steal_percent_since(after), 0.0);
        assert!(CpuTicks::parse("cpu  1 2 3 4").is_none(), "a missing field is not a steal time of 0");
    }

    #[test]
    fn a_disturbed_measurement_is_repeated_and_never_kept() {
        let mut percents = [40.0, 3.1, 0.5, 0.0].into_iter();
        let kept = repeat_until_undisturbed(3.0, || percents.next().context("one is left"), |percent| *percent);
        assert_eq!(kept.expect("the third attempt is quiet"), 0.5);

        let error = repeat_until_undisturbed(3.0, || Ok(40.0), |percent| *percent).expect_err("none is quiet");
        assert!(error.to_string().contains("--resume"));
    }
}
