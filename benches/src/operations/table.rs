//! The table of the operations: one row for each, and one column for each size.

use super::{Size, Timing};
use crate::results::{BASELINE, Results, median};
use crate::scenario::Sample;
use crate::table::number;
use std::fmt::Write;

/// Separates the size from the title in the name of a figure.
const SEPARATOR: &str = ": ";

/// The figure of an operation. Its value is the time in ms.
pub fn sample(size: Size, timing: &Timing) -> Sample {
    Sample {
        metric: format!("{size}{SEPARATOR}{}", timing.title),
        value: timing.time.as_secs_f64() * 1e3,
        server_us: Some(timing.cpu.as_secs_f64() * 1e6),
        client_us: None,
    }
}

/// Whether a figure is that of an operation.
pub fn is_operation(sample: &Sample) -> bool {
    sample.metric.contains(SEPARATOR)
}

/// Appends a table for each server that Mechi's operations were compared with.
pub fn sections(page: &mut String, results: &Results) -> std::fmt::Result {
    let (mut sizes, mut titles) = (Vec::new(), Vec::new());
    let samples = results.runs.iter().flat_map(|run| &run.samples);
    for (size, title) in samples.filter_map(|sample| sample.metric.split_once(SEPARATOR)) {
        for (names, name) in [(&mut sizes, size), (&mut titles, title)] {
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }

    for rival in ["etcd", BASELINE] {
        if !results.runs.iter().any(|run| run.server == rival && run.samples.iter().any(is_operation)) {
            continue;
        }
        writeln!(page, "\n## Every operation, beside {rival}\n")?;
        writeln!(
            page,
            "How many times less CPU Mechi takes, and in brackets how many times less time. A column gives the"
        )?;
        writeln!(page, "number of keys and the mean bytes of a value.\n")?;
        writeln!(page, "| operation | {} |", sizes.join(" | "))?;
        writeln!(page, "| --- |{}", " ---: |".repeat(sizes.len()))?;
        for title in &titles {
            let cell = |size| cell(results, &format!("{size}{SEPARATOR}{title}"), rival).unwrap_or_default();
            writeln!(page, "| {title} | {} |", sizes.iter().map(cell).collect::<Vec<_>>().join(" | "))?;
        }
    }
    Ok(())
}

fn cell(results: &Results, metric: &str, rival: &str) -> Option<String> {
    let ratio = |of: fn(&Sample) -> Option<f64>| {
        let middle = |server| median(results.samples(metric, server).into_iter().filter_map(of));
        Some(number(middle(rival)? / middle("mechi")?))
    };
    Some(format!("{} ({})", ratio(|sample| sample.server_us)?, ratio(|sample| Some(sample.value))?))
}
