//! Writes `CONTROL.md`: each figure with both servers.

use super::FIGURES;
use crate::results::{Results, median};
use crate::table::number;
use std::fmt::Write as _;

const LEGEND: &str = "\
The first two items quote each program's `--version`; Mechi also prints the version of etcd with which it is compatible.
`benches/README.md` describes each scenario.

A figure that was measured more than once is the median, with the lowest and the highest value in brackets. A rate is
followed by the CPU time per pod: that of the store's members, plus that of all `mechi-control` processes.
";

/// The page, in Markdown.
pub fn page(results: &Results) -> String {
    let loads = || results.runs.iter().map(|run| run.load_average[0]);
    let (least, most) = (loads().fold(f64::INFINITY, f64::min), loads().fold(0.0, f64::max));
    let mut text = format!(
        "# The control plane on Mechi and on etcd\n\n`{}`, {}; {}; commit {}\n\n- etcd: {}\n- Mechi: {}\n\
         - load average before a run: {least:.1} to {most:.1}\n\n{LEGEND}\n\
         | figure | members | etcd | Mechi |\n| --- | --- | --- | --- |\n",
        results.command, results.date, results.machine, results.commit, results.etcd, results.mechi
    );
    for figure in FIGURES {
        for members in [1, 3] {
            let metric = format!("{}_{members}", figure.name);
            if results.samples(&metric, "mechi").is_empty() && results.samples(&metric, "etcd").is_empty() {
                continue;
            }
            let [etcd, mechi] = ["etcd", "mechi"].map(|server| cell(results, &metric, server));
            writeln!(text, "| {} | {members} | {etcd} | {mechi} |", figure.title)
                .expect("writing to a string cannot fail");
        }
    }
    text
}

fn cell(results: &Results, metric: &str, server: &str) -> String {
    let samples = results.samples(metric, server);
    let values = || samples.iter().map(|sample| sample.value);
    let Some(middle) = median(values()) else { return String::new() };
    let (least, most) = (values().fold(f64::INFINITY, f64::min), values().fold(0.0, f64::max));

    let mut text = number(middle);
    if samples.len() > 1 {
        write!(text, " ({} to {})", number(least), number(most)).expect("writing to a string cannot fail");
    }

    let cpu = [
        median(samples.iter().filter_map(|sample| sample.server_us)),
        median(samples.iter().filter_map(|sample| sample.client_us)),
    ];
    if let [Some(servers), Some(control)] = cpu {
        write!(text, "; {} + {} µs", number(servers), number(control)).expect("writing to a string cannot fail");
    }
    text
}
