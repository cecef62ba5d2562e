//! Calculates from the scenario `threads` how many guarded writes a leader with more cores could take.

use crate::results::{BASELINE, Results, median};
use crate::table::number;
use std::fmt::{self, Write};

const CORES: [f64; 2] = [8.0, 32.0];

const INTRODUCTION: &str = "
## Ceiling with more cores: a calculation

These guarded writes per second are **calculated, not measured**. A leader on a machine of its own is limited by its
cores, and by its busiest single thread. Disk, network, locks and changing batch sizes are left out. The threads for
connections also run most turns of the driver, which never overlap. The last column therefore assumes that none of
their work runs in parallel.

| server | cores | limit of the cores | limit of the busiest thread | ceiling | if connections do not scale |
| --- | --- | --- | --- | --- | --- |";

/// A leader's CPU time per write, in microseconds.
struct Costs {
    all: f64,
    busiest: f64,
    /// The threads for connections, together with the driver's.
    connections: f64,
}

impl Costs {
    fn measured(results: &Results, server: &str) -> Option<Self> {
        let cost = |metric| median(results.samples(metric, server).iter().map(|sample| sample.value));
        let connections = cost("thread_connections")? + cost("thread_driver")?;
        Some(Self { all: cost("thread_all")?, busiest: cost("thread_busiest")?, connections })
    }

    /// The four rates of a row.
    fn rates(&self, cores: f64) -> [f64; 4] {
        let by_cores = cores * 1e6 / self.all;
        let by_thread = 1e6 / self.busiest;
        let ceiling = by_cores.min(by_thread);
        [by_cores, by_thread, ceiling, ceiling.min(1e6 / self.connections)]
    }
}

/// Appends the calculation, if the scenario has run.
pub(crate) fn section(page: &mut String, results: &Results) -> fmt::Result {
    let mut rows = String::new();
    for server in [BASELINE, "mechi"] {
        let Some(costs) = Costs::measured(results, server) else { continue };
        for cores in CORES {
            let thousands = costs.rates(cores).map(|rate| format!("{} k", number(rate / 1e3)));
            writeln!(rows, "| {server} | {cores} | {} |", thousands.join(" | "))?;
        }
    }

    if rows.is_empty() { Ok(()) } else { write!(page, "{INTRODUCTION}\n{rows}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_cores_limit_a_leader_and_with_many_its_busiest_thread_does() {
        let costs = Costs { all: 40.0, busiest: 4.0, connections: 20.0 };
        assert_eq!(costs.rates(8.0), [200e3, 250e3, 200e3, 50e3]);
        assert_eq!(costs.rates(32.0), [800e3, 250e3, 250e3, 50e3]);
    }
}
