//! Draws one run: bars for the successful requests per second, lines for their latency, and bands for the faults.

use super::load::{Load, MEDIAN, P99};
use mechi_checker::history::SECOND_NS;
use mechi_checker::timeline::{Band, escape};

// The picture's width, and the edges of the plot within it, in pixels.
const WIDTH: u64 = 900;
const LEFT: u64 = 60;
const RIGHT: u64 = WIDTH - 60;
const TOP: u64 = 22;
const HEIGHT: u64 = 150;
const BOTTOM: u64 = TOP + HEIGHT;

/// The latency axis is logarithmic, starts at 1 ms, and spans this many powers of ten.
const DECADES: u64 = 4;

pub(super) fn svg(load: &Load) -> String {
    let chart = Chart::new(load);
    let height = BOTTOM + 24;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"11\">\n\
         <rect width=\"{WIDTH}\" height=\"{height}\" fill=\"#ffffff\"/>\n"
    );

    // The names of the faults alternate between two rows, so that neighbours do not cover each other.
    for (band, name_y) in load.faults.iter().zip([9, 18].into_iter().cycle()) {
        svg += &chart.band(band, name_y);
    }
    for (second, count) in (0..).zip(&chart.successes_by_second) {
        svg += &chart.bar(second, *count);
    }
    svg += &chart.latency_line(MEDIAN, "#205080");
    svg += &chart.latency_line(P99, "#c07000");
    for decade in 0..=DECADES {
        svg += &grid_line(decade);
    }
    svg += &chart.labels();

    svg + "</svg>\n"
}

struct Chart<'a> {
    load: &'a Load,
    successes_by_second: Vec<u64>,
    /// The time at the right edge.
    end_ns: u64,
    /// The successes per second at the top edge.
    peak: u64,
}

impl<'a> Chart<'a> {
    fn new(load: &'a Load) -> Self {
        let successes_by_second = load.successes_by_second();
        let peak = successes_by_second.iter().copied().max().unwrap_or(0).max(1);
        Self { load, successes_by_second, end_ns: load.end_ns().max(SECOND_NS), peak }
    }

    fn x(&self, time_ns: u64) -> u64 {
        let offset = u128::from(time_ns.min(self.end_ns)) * u128::from(RIGHT - LEFT) / u128::from(self.end_ns);
        LEFT + offset as u64
    }

    fn band(&self, band: &Band, name_y: u64) -> String {
        let x = self.x(band.start_ns);
        let width = self.x(band.end_ns).saturating_sub(x).max(2);
        format!(
            "<g><title>{name}: {start_ms} to {end_ms} ms</title>\
             <rect x=\"{x}\" y=\"{TOP}\" width=\"{width}\" height=\"{HEIGHT}\" fill=\"#d03030\" fill-opacity=\"0.14\"/>\
             <text x=\"{x}\" y=\"{name_y}\" fill=\"#a03030\" font-size=\"9\">{name}</text></g>\n",
            name = escape(&band.name),
            start_ms = band.start_ns / 1_000_000,
            end_ms = band.end_ns / 1_000_000,
        )
    }

    fn bar(&self, second: u64, successes: u64) -> String {
        let x = self.x(second * SECOND_NS);
        let width = self.x((second + 1) * SECOND_NS).saturating_sub(x + 1).max(1);
        let height = HEIGHT * successes / self.peak;
        format!(
            "<g><title>second {second}: {successes} succeeded</title>\
             <rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"#9cc4e4\" fill-opacity=\"0.8\"/>\
             </g>\n",
            y = BOTTOM - height,
        )
    }

    /// One quantile of the latency, with a point in the middle of each second that has a success.
    fn latency_line(&self, per_mille: usize, color: &str) -> String {
        let mut points = Vec::new();
        for second in 0..self.successes_by_second.len() as u64 {
            let start_ns = second * SECOND_NS;
            if let Some(latency_ns) = self.load.latency_ns(start_ns..start_ns + SECOND_NS, per_mille) {
                points.push(format!("{},{}", self.x(start_ns + SECOND_NS / 2), BOTTOM - latency_height(latency_ns)));
            }
        }
        format!("<polyline points=\"{}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"1.5\"/>\n", points.join(" "))
    }

    /// The ends of the axes of throughput and time, and the legend.
    fn labels(&self) -> String {
        format!(
            "<text x=\"4\" y=\"{peak_y}\" fill=\"#205080\">{peak}/s</text>\
             <text x=\"4\" y=\"{BOTTOM}\" fill=\"#205080\">0</text>\
             <text x=\"{LEFT}\" y=\"{y}\" fill=\"#666666\">0 s</text>\
             <text x=\"{RIGHT}\" y=\"{y}\" fill=\"#666666\" text-anchor=\"end\">{seconds} s</text>\
             <text x=\"{middle}\" y=\"{y}\" fill=\"#444444\" text-anchor=\"middle\">bars: successes per second; \
             dark line: median latency; orange line: 99 %; red: faults</text>\n",
            peak = self.peak,
            peak_y = TOP + 10,
            y = BOTTOM + 16,
            seconds = self.end_ns / SECOND_NS,
            middle = WIDTH / 2,
        )
    }
}

/// The horizontal line at one power of ten of the latency, with its label.
fn grid_line(decade: u64) -> String {
    let y = BOTTOM - HEIGHT * decade / DECADES;
    format!(
        "<line x1=\"{LEFT}\" y1=\"{y}\" x2=\"{RIGHT}\" y2=\"{y}\" stroke=\"#e0e0e0\"/>\
         <text x=\"{text_x}\" y=\"{text_y}\" fill=\"#666666\">{latency_ms} ms</text>\n",
        text_x = RIGHT + 4,
        text_y = y + 4,
        latency_ms = 10_u64.pow(decade as u32),
    )
}

/// The height of a latency on its logarithmic axis.
fn latency_height(latency_ns: u64) -> u64 {
    /// The decimal logarithms of 1 to 10, in thousandths.
    const LOG10: [u64; 10] = [0, 301, 477, 602, 699, 778, 845, 903, 954, 1_000];

    // Split the milliseconds into a power of ten and a mantissa from 1.000 to 9.999, in thousandths.
    let latency_us = (latency_ns / 1_000).max(1_000);
    let exponent = latency_us.ilog10() - 3;
    let mantissa = latency_us / 10_u64.pow(exponent);

    // Interpolate the mantissa's logarithm between those of the two nearest whole numbers.
    let whole = (mantissa / 1_000) as usize;
    let below = LOG10[whole - 1];
    let above = LOG10[whole];
    let logarithm = u64::from(exponent) * 1_000 + below + (above - below) * (mantissa % 1_000) / 1_000;

    (HEIGHT * logarithm / (DECADES * 1_000)).min(HEIGHT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_latencies_are_drawn_higher() {
        let heights: Vec<u64> =
            [0, 1, 5, 20, 99, 100, 900, 9_000, 90_000].map(|ms| latency_height(ms * 1_000_000)).into();
        assert!(heights.windows(2).all(|pair| pair[0] <= pair[1]), "{heights:?}");
        assert_eq!((heights[0], heights[5], heights[8]), (0, HEIGHT / 2, HEIGHT));
    }
}
