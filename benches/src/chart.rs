//! The README's chart: how many times better Mechi is than etcd, in a dozen figures.

use crate::metrics;
use crate::plot::{COLOURS, WIDTH, begin, line, text};
use crate::results::Results;
use crate::table::{Row, number};

/// The rows under one heading.
struct Group {
    heading: &'static str,
    /// The name of each metric, and its label.
    figures: [(&'static str, &'static str); 4],
}

/// The common loads, and the figures in which Mechi is weakest.
const GROUPS: [Group; 3] = [
    Group {
        heading: "Speed",
        figures: [
            ("put_3", "Writes per second"),
            ("get_3", "Reads per second"),
            ("watch", "Watch events per second"),
            ("list_1m", "Listing a million keys"),
        ],
    },
    Group {
        heading: "Latency",
        figures: [
            ("lone_put_3_p50", "A single write, median"),
            ("half_load_p99", "A write under load, p99"),
            ("restart_1g", "Restart with 1 GiB"),
            ("objects_cold_list", "First list of all pods after a restart"),
        ],
    },
    Group {
        heading: "Footprint",
        figures: [
            ("rate_1000_cpu", "CPU at 1,000 writes per second"),
            ("steady_anonymous", "Peak memory at 1,000 writes per second"),
            ("rss_1m", "Memory for a million keys"),
            ("disk_1m", "Disk for a million keys"),
        ],
    },
];

const AXIS_LEFT: f64 = 390.0;
const AXIS_RIGHT: f64 = WIDTH - 70.0;
const TOP: f64 = 44.0;
const ROW_HEIGHT: f64 = 24.0;
const GROUP_GAP: f64 = 14.0;
const CAPTION_HEIGHT: f64 = 46.0;

struct Bar {
    /// Only the first bar of a group has one.
    heading: Option<&'static str>,
    label: &'static str,
    ratio: f64,
    top: f64,
}

/// A logarithmic axis between two powers of two. It always includes the ratio 1.
struct Axis {
    exponent_min: i32,
    exponent_max: i32,
}

/// Draws a bar for each figure that was measured with both servers.
pub fn ratios(results: &Results) -> String {
    let bars = lay_out(results);
    let axis = Axis::around(&bars);
    let bottom = bars.last().map_or(TOP, |bar| bar.top + ROW_HEIGHT);

    let mut svg = begin("Mechi beside etcd: further right is better", bottom + CAPTION_HEIGHT);
    axis.draw(&mut svg, bottom);
    for bar in &bars {
        bar.draw(&mut svg, &axis);
    }
    svg + "</svg>\n"
}

fn lay_out(results: &Results) -> Vec<Bar> {
    let mut bars = Vec::new();
    let mut top = TOP;

    for group in GROUPS {
        let mut heading = Some(group.heading);
        for (name, label) in group.figures {
            let metric = metrics::find(name).expect("the chart names known metrics");
            let ratio = Row::of(results, metric).and_then(|row| row.ratio);
            let Some(ratio) = ratio.filter(|ratio| *ratio > 0.0) else { continue };

            bars.push(Bar { heading: heading.take(), label, ratio, top });
            top += ROW_HEIGHT;
        }
        top += GROUP_GAP;
    }
    bars
}

impl Axis {
    fn around(bars: &[Bar]) -> Self {
        let exponents = || bars.iter().map(|bar| bar.ratio.log2());
        Self {
            exponent_min: exponents().fold(0.0, f64::min).floor() as i32,
            exponent_max: exponents().fold(1.0, f64::max).ceil() as i32,
        }
    }

    fn x(&self, ratio: f64) -> f64 {
        let share = (ratio.log2() - f64::from(self.exponent_min)) / f64::from(self.exponent_max - self.exponent_min);
        AXIS_LEFT + share * (AXIS_RIGHT - AXIS_LEFT)
    }

    fn draw(&self, svg: &mut String, bottom: f64) {
        for exponent in self.exponent_min..=self.exponent_max {
            let ratio = f64::from(exponent).exp2();
            let x = self.x(ratio);
            let colour = if exponent == 0 { "#333" } else { "#ddd" };
            let label = if exponent == 0 { "same as etcd".to_owned() } else { format!("{ratio}×") };
            line(svg, (x, TOP - 6.0), (x, bottom), colour, "");
            text(svg, x, bottom + 14.0, "middle", &label);
        }

        let caption = "times better than etcd (ratio of the medians, logarithmic scale)";
        text(svg, f64::midpoint(AXIS_LEFT, AXIS_RIGHT), bottom + 36.0, "middle", caption);
    }
}

impl Bar {
    fn draw(&self, svg: &mut String, axis: &Axis) {
        let top = self.top;
        let baseline = top + 13.0;
        if let Some(heading) = self.heading {
            *svg += &format!("<text x=\"10\" y=\"{baseline}\" font-size=\"14\" font-weight=\"bold\">{heading}</text>");
        }
        text(svg, AXIS_LEFT - 12.0, baseline, "end", self.label);

        let left = axis.x(self.ratio.min(1.0));
        let right = axis.x(self.ratio.max(1.0));
        let width = (right - left).max(1.0);
        let is_behind = self.ratio < 1.0;
        let colour = if is_behind { COLOURS[1] } else { COLOURS[0] };
        *svg += &format!("<rect x=\"{left:.1}\" y=\"{top}\" width=\"{width:.1}\" height=\"17\" fill=\"{colour}\"/>");

        let remark = if is_behind { " (etcd is better)" } else { "" };
        text(svg, right + 6.0, baseline, "start", &format!("{}×{remark}", number(self.ratio)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn published() -> Results {
        serde_json::from_str(include_str!("../results/comparison.json")).expect("the results of a comparison")
    }

    #[test]
    fn the_published_chart_shows_the_published_results() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("ratios.svg");
        let svg = ratios(&published());
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            std::fs::write(&path, &svg).expect("the chart is writable");
        }

        assert_eq!(lay_out(&published()).len(), 12);
        assert!(std::fs::read_to_string(path).expect("the chart exists") == svg, "UPDATE_GOLDENFILES=1 draws it again");
    }

    #[test]
    fn a_figure_of_one_server_has_no_bar() {
        let mut results = published();
        results.runs.retain(|run| run.server == "mechi" || run.scenario == "get_3");

        let bars = lay_out(&results);
        let rows = Vec::from_iter(bars.iter().map(|bar| (bar.heading, bar.label)));
        assert_eq!(rows, [(Some("Speed"), "Reads per second")]);

        results.runs.clear();
        assert!(!ratios(&results).contains("NaN"));
    }
}
