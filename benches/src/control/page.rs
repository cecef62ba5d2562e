//! Writes `CONTROL.md`: the goals, and each figure with each contender.

use super::{FIGURES, KUBE_RS, Scale};
use crate::results::{BASELINE, Results, median};
use crate::table::number;
use std::fmt::Write as _;

const LEGEND: &str = "\
The first items quote each program's `--version`; Mechi also prints the version of etcd with which it is compatible.
`benches/README.md` describes each scenario.

A figure that was measured more than once is the median, with the lowest and the highest value in brackets. A rate may
be followed by the CPU time per object: that of the servers, which include kube-apiserver, plus that of the controllers.
";

/// The contenders' names in the results, and the titles of their columns.
const COLUMNS: [(&str, &str); 4] = [
    ("mechi", "on Mechi"),
    ("etcd", "on etcd"),
    (KUBE_RS, "kube-rs on kube-apiserver and etcd"),
    (BASELINE, "baseline on Mechi"),
];

/// A ratio of two figures that the project has a goal for.
struct Goal {
    title: &'static str,
    /// The figure and the contender above the line, and those below it.
    fraction: [(&'static str, &'static str); 2],
    /// Whether the ratio is that of the CPU times, and so should be low.
    is_cpu: bool,
    goal: f64,
    floor: f64,
}

const fn times(title: &'static str, fraction: [(&'static str, &'static str); 2], goal: f64, floor: f64) -> Goal {
    Goal { title, fraction, is_cpu: false, goal, floor }
}

const GOALS: [Goal; 6] = [
    times("reconciles of {N} objects, times kube-rs", [("reconcile", "mechi"), ("reconcile", KUBE_RS)], 20.0, 5.0),
    times(
        "reconciles of {10N} objects, times kube-rs",
        [("reconcile_large", "mechi"), ("reconcile_large", KUBE_RS)],
        20.0,
        5.0,
    ),
    times(
        "p99 with {N} objects, times better than kube-rs",
        [("react_p99", KUBE_RS), ("react_p99", "mechi")],
        5.0,
        2.0,
    ),
    times(
        "p99 with {10N} objects, times better than kube-rs",
        [("react_large_p99", KUBE_RS), ("react_large_p99", "mechi")],
        5.0,
        2.0,
    ),
    Goal {
        title: "CPU of controller and store per reconcile with {10N} objects, times that with {N}",
        fraction: [("reconcile_large", "mechi"), ("reconcile", "mechi")],
        is_cpu: true,
        goal: 1.0,
        floor: 1.3,
    },
    times("pods bound, times the baseline", [("bound", "mechi"), ("bound", BASELINE)], 2.0, 1.0),
];

impl Goal {
    /// The ratio of the medians; `None` unless both figures were measured.
    fn ratio(&self, results: &Results, members: usize) -> Option<f64> {
        let [above, below] = self.fraction.map(|(figure, contender)| {
            let samples = results.samples(&format!("{figure}_{members}"), contender).into_iter();
            median(
                samples.filter_map(|it| if self.is_cpu { Some(it.server_us? + it.client_us?) } else { Some(it.value) }),
            )
        });
        Some(above? / below?)
    }

    fn verdict(&self, ratio: f64) -> &'static str {
        let reaches = |bound: f64| if self.is_cpu { ratio <= bound } else { ratio >= bound };
        match (reaches(self.goal), reaches(self.floor)) {
            (true, _) => "meets the goal",
            (false, true) => "**misses the goal**, meets the floor",
            (false, false) => "**misses the floor**",
        }
    }
}

/// The page, in Markdown. `others` has the names and versions of further programs.
pub fn page(results: &Results, scale: &Scale, others: &[String]) -> String {
    let loads = || results.runs.iter().map(|run| run.load_average[0]);
    let (least, most) = (loads().fold(f64::INFINITY, f64::min), loads().fold(0.0, f64::max));
    let others: String = others.iter().map(|other| format!("- {other}\n")).collect();
    let text = format!(
        "# Controllers and the control plane\n\n```sh\n{}\n```\n\n{}; {}; commit {}\n\n\
         - etcd: {}\n- Mechi: {}\n{others}\
         - load average before a run: {least:.1} to {most:.1}\n\n{LEGEND}{}{}",
        results.command,
        results.date,
        results.machine,
        results.commit,
        results.etcd,
        results.mechi,
        goals(results),
        figures(results)
    );
    text.replace("{N}", &number(scale.objects as f64)).replace("{10N}", &number(scale.large_objects() as f64))
}

fn goals(results: &Results) -> String {
    let mut rows = String::new();
    for goal in &GOALS {
        for members in [1, 3] {
            let Some(ratio) = goal.ratio(results, members) else { continue };
            let (Goal { title, goal, floor, .. }, verdict) = (goal, goal.verdict(ratio));
            writeln!(rows, "| {title} | {members} | {} | {goal} ({floor}) | {verdict} |", number(ratio))
                .expect("writing to a string cannot fail");
        }
    }
    if rows.is_empty() {
        return rows;
    }
    format!("\n| on Mechi | members | ratio | goal (floor) | verdict |\n| --- | --- | --- | --- | --- |\n{rows}")
}

fn figures(results: &Results) -> String {
    let has_run = |(contender, _): &(&str, &str)| results.runs.iter().any(|run| run.server == *contender);
    let (contenders, titles): (Vec<&str>, Vec<&str>) = COLUMNS.into_iter().filter(has_run).unzip();

    let mut text = format!("\n| figure | members | {} |\n|{}\n", titles.join(" | "), " --- |".repeat(titles.len() + 2));
    for figure in FIGURES {
        for members in [1, 3] {
            let metric = format!("{}_{members}", figure.name);
            let cells: Vec<String> = contenders.iter().map(|contender| cell(results, &metric, contender)).collect();
            if cells.iter().any(|cell| !cell.is_empty()) {
                writeln!(text, "| {} | {members} | {} |", figure.title, cells.join(" | "))
                    .expect("writing to a string cannot fail");
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_miss_is_called_a_miss_in_both_directions() {
        let [rate, .., cpu, _] = &GOALS;
        for (goal, [met, between, missed]) in [(rate, [20.0, 19.9, 4.9]), (cpu, [1.0, 1.01, 1.31])] {
            assert_eq!(goal.verdict(met), "meets the goal");
            assert_eq!(goal.verdict(between), "**misses the goal**, meets the floor");
            assert_eq!(goal.verdict(missed), "**misses the floor**");
        }
    }
}
