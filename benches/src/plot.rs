//! Writes SVG: plots of lines over time, and the shapes of all plots.

use crate::table::number;
use std::fmt::Write;

pub(crate) const WIDTH: f64 = 960.0;
const TOP: f64 = 50.0;
const FONT: &str = "font-family=\"sans-serif\" font-size=\"12\"";
pub(crate) const COLOURS: [&str; 6] = ["#1f6f8b", "#d1603d", "#4a7c3a", "#7a4a8c", "#b8860b", "#555555"];

/// A line of a plot over time.
pub struct Series {
    /// Its name in the legend.
    pub name: String,
    /// Seconds and values, sorted by time.
    pub points: Vec<(f64, f64)>,
}

/// Plots lines over time with a value axis from zero, and optionally a horizontal line at `bound`.
pub fn lines(title: &str, unit: &str, series: &[Series], bound: Option<f64>) -> String {
    const HEIGHT: f64 = 320.0;
    const AXIS: f64 = 70.0;
    let points = || series.iter().flat_map(|series| series.points.iter());
    let seconds = points().map(|point| point.0).fold(1.0, f64::max);
    let most = points().map(|point| point.1).chain(bound).fold(f64::MIN_POSITIVE, f64::max) * 1.1;
    let x = |at: f64| AXIS + at / seconds * (WIDTH - AXIS - 20.0);
    let y = |value: f64| HEIGHT - 40.0 - value / most * (HEIGHT - 40.0 - TOP);
    let mut svg = begin(title, HEIGHT);
    for part in 0..=4 {
        let part = f64::from(part) / 4.0;
        line(&mut svg, (AXIS, y(most * part)), (WIDTH - 20.0, y(most * part)), "#ddd", "");
        text(&mut svg, AXIS - 6.0, y(most * part) + 4.0, "end", &number(most * part));
        text(&mut svg, x(seconds * part), HEIGHT - 22.0, "middle", &format!("{:.1} min", seconds * part / 60.0));
    }
    text(&mut svg, AXIS, TOP - 6.0, "start", unit);
    if let Some(bound) = bound {
        line(&mut svg, (AXIS, y(bound)), (WIDTH - 20.0, y(bound)), "#000", "stroke-dasharray=\"4 3\"");
    }
    let mut at = AXIS;
    for (series, colour) in series.iter().zip(COLOURS.iter().cycle()) {
        let path: Vec<String> = series.points.iter().map(|(t, v)| format!("{:.1},{:.1}", x(*t), y(*v))).collect();
        let _ = write!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"/>\
             <rect x=\"{at:.1}\" y=\"{:.1}\" width=\"10\" height=\"10\" fill=\"{colour}\"/>",
            path.join(" "),
            HEIGHT - 14.0
        );
        text(&mut svg, at + 14.0, HEIGHT - 5.0, "start", &series.name);
        at += 30.0 + 7.0 * series.name.len() as f64;
    }
    svg + "</svg>\n"
}

pub(crate) fn begin(title: &str, height: f64) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" \
         height=\"{height}\" {FONT}>\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>"
    );
    let _ = write!(svg, "<text x=\"10\" y=\"22\" font-size=\"15\">{}</text>", escape(title));
    svg
}

pub(crate) fn line(svg: &mut String, from: (f64, f64), to: (f64, f64), colour: &str, more: &str) {
    // Writing into a string cannot fail.
    let _ = writeln!(
        svg,
        "<line x1=\"{:.1}\" y1=\"{:.1}\" x2=\"{:.1}\" y2=\"{:.1}\" stroke=\"{colour}\" {more}/>",
        from.0, from.1, to.0, to.1
    );
}

pub(crate) fn text(svg: &mut String, x: f64, y: f64, anchor: &str, text: &str) {
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>", escape(text));
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_stay_within_their_plot() {
        let series = |name: &str, points: &[(f64, f64)]| Series { name: name.into(), points: points.into() };
        let all = [series("a & b", &[(0.0, 1.0), (60.0, 3.0)]), series("none", &[])];
        let svg = lines("memory", "MB", &all, Some(4.0));
        assert!(svg.contains("a &amp; b") && svg.contains("1.0 min") && svg.contains("stroke-dasharray"));
        assert!(!lines("empty", "MB", &[], None).contains("NaN"));
    }
}
