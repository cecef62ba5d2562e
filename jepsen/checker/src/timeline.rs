//! Draws the operations in findings as an SVG file.
//!
//! Time runs to the right. Each client has a row with a bar for each operation, and each fault is a band across all
//! rows. Tooltips have the details, and the findings are listed below the chart.

use crate::edn::Edn;
use crate::history::file::{Form, value_to_edn};
use crate::history::{History, Kind, Op, Pair, Process};
use crate::limits::PICTURE_OPS_MAX;
use crate::verdict::Results;
use std::collections::{BTreeMap, BTreeSet};

// The layout, in pixels.
const WIDTH: u64 = 1_200;
const LEFT_MARGIN: u64 = 110;
const RIGHT_MARGIN: u64 = 6;
const TOP_MARGIN: u64 = 40;
const ROW_HEIGHT: u64 = 34;
const LINE_HEIGHT: u64 = 18;
const LETTER_WIDTH: u64 = 7;

/// The letters of a finding that fit into one line.
const FINDING_LETTERS: usize = 190;

/// Draws the operations in findings. If there are no findings, it draws the first operations.
pub fn svg(history: &History, results: &Results) -> String {
    let shown = select_operations(history, results);
    let chart = Chart::new(&shown);

    let mut findings = Vec::new();
    for (checker, verdict) in results.iter() {
        findings.extend(verdict.findings().iter().map(|finding| format!("{checker} {finding}")));
    }

    let height = chart.bottom + 40 + findings.len() as u64 * LINE_HEIGHT;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{WIDTH}\" height=\"{height}\" fill=\"#ffffff\"/>\n"
    );

    for band in bands(history).iter().filter(|band| chart.shows(band)) {
        svg += &chart.band(band);
    }
    for (process, top) in &chart.row_tops {
        svg += &row(*process, *top);
    }
    for pair in &shown {
        svg += &chart.bar(pair);
    }
    svg += &chart.time_axis();
    for (finding, line_number) in findings.iter().zip(1..) {
        let y = chart.bottom + 20 + line_number * LINE_HEIGHT;
        svg += &format!("<text x=\"6\" y=\"{y}\">{}</text>\n", escape(&shorten(finding, FINDING_LETTERS)));
    }

    svg + "</svg>\n"
}

fn select_operations<'a>(history: &'a History, results: &Results) -> Vec<Pair<'a>> {
    let involved = results.involved_ops();
    let mut pairs = history.pairs().unwrap_or_default();

    if pairs.iter().any(|pair| involved.contains(&pair.id())) {
        pairs.retain(|pair| involved.contains(&pair.id()));
    }
    pairs.truncate(PICTURE_OPS_MAX);
    pairs
}

/// Where times and clients lie in the picture.
struct Chart {
    start_ns: u64,
    end_ns: u64,
    row_tops: BTreeMap<Process, u64>,
    bottom: u64,
}

impl Chart {
    /// Creates a chart whose time span and rows fit these operations.
    fn new(pairs: &[Pair<'_>]) -> Self {
        let first_ns = pairs.iter().map(Pair::invoked_ns).min().unwrap_or(0);
        let last_ns = pairs.iter().map(|pair| pair.done.time_ns).max().unwrap_or(0).max(first_ns + 1);
        let margin_ns = (last_ns - first_ns) / 20 + 1;

        let processes: BTreeSet<Process> = pairs.iter().map(|pair| pair.invoke.process).collect();
        let mut row_tops = BTreeMap::new();
        let mut bottom = TOP_MARGIN;
        for process in processes {
            row_tops.insert(process, bottom);
            bottom += ROW_HEIGHT;
        }

        Self {
            start_ns: first_ns.saturating_sub(margin_ns),
            end_ns: last_ns.saturating_add(margin_ns),
            row_tops,
            bottom,
        }
    }

    /// The horizontal position of a time. A time outside the chart lies on its edge.
    fn x(&self, time_ns: u64) -> u64 {
        let offset_ns = u128::from(time_ns.clamp(self.start_ns, self.end_ns) - self.start_ns);
        let span_ns = u128::from(self.end_ns - self.start_ns);
        let width = u128::from(WIDTH - LEFT_MARGIN - RIGHT_MARGIN);
        LEFT_MARGIN + (offset_ns * width / span_ns) as u64
    }

    fn shows(&self, band: &Band) -> bool {
        band.end_ns >= self.start_ns && band.start_ns <= self.end_ns
    }

    fn band(&self, band: &Band) -> String {
        let Band { start_ns, end_ns, .. } = *band;
        let name = escape(&band.name);
        let x = self.x(start_ns);
        let width = self.x(end_ns).saturating_sub(x).max(2);

        format!(
            "<g><title>{name}: {start_ns} to {end_ns} ns</title>\
             <rect x=\"{x}\" y=\"{TOP_MARGIN}\" width=\"{width}\" height=\"{height}\" fill=\"#f6d5d5\"/>\
             <text x=\"{text_x}\" y=\"{text_y}\" fill=\"#a03030\">{name}</text></g>\n",
            height = self.bottom - TOP_MARGIN,
            text_x = x + 3,
            text_y = TOP_MARGIN - 6,
        )
    }

    /// The bar of an operation. If the outcome is unknown, the bar reaches the right edge, since the operation may take
    /// effect at any time.
    fn bar(&self, pair: &Pair<'_>) -> String {
        let fill = match pair.done.kind {
            Kind::Ok | Kind::Invoke => "#bfe3bf",
            Kind::Fail => "#d9d9d9",
            Kind::Info => "#f7e0a3",
        };
        let x = self.x(pair.invoked_ns());
        let width = self.x(pair.returned_ns()).saturating_sub(x).max(3);
        let top = self.row_tops[&pair.invoke.process];

        let description = describe(pair);
        let letters = (width / LETTER_WIDTH) as usize;
        let label = if letters < 3 { pair.id().to_string() } else { shorten(&description, letters) };

        let mut tooltip = description;
        if let Some(node) = &pair.done.node {
            tooltip += &format!(" on {node}");
        }
        if let Some(error) = &pair.done.error {
            tooltip += &format!(" ({error})");
        }

        format!(
            "<g><title>{tooltip}</title>\
             <rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" rx=\"3\" fill=\"{fill}\" \
             stroke=\"#888888\"/>\
             <text x=\"{text_x}\" y=\"{text_y}\">{label}</text></g>\n",
            tooltip = escape(&tooltip),
            y = top + 5,
            height = ROW_HEIGHT - 10,
            text_x = x + 4,
            text_y = top + 21,
            label = escape(&label),
        )
    }

    fn time_axis(&self) -> String {
        format!(
            "<text x=\"{LEFT_MARGIN}\" y=\"{y}\" fill=\"#666666\">{start} ms</text>\
             <text x=\"{right}\" y=\"{y}\" fill=\"#666666\" text-anchor=\"end\">{end} ms</text>\n",
            y = self.bottom + 16,
            right = WIDTH - RIGHT_MARGIN,
            start = milliseconds(self.start_ns),
            end = milliseconds(self.end_ns),
        )
    }
}

/// The line above a client's row, and its name.
fn row(process: Process, top: u64) -> String {
    format!(
        "<line x1=\"{LEFT_MARGIN}\" y1=\"{top}\" x2=\"{WIDTH}\" y2=\"{top}\" stroke=\"#dddddd\"/>\
         <text x=\"6\" y=\"{text_y}\">{process}</text>\n",
        text_y = top + 21,
    )
}

/// An operation in one line, such as `4 read -> 5` or `7 add 1 unknown`.
fn describe(pair: &Pair<'_>) -> String {
    let argument = value_to_edn(&pair.invoke.value, Form::Plain);
    let result = value_to_edn(&pair.done.value, Form::Plain);

    let mut text = format!("{} {}", pair.id(), pair.invoke.value.function());
    if argument != Edn::Nil {
        text += &format!(" {argument}");
    }
    if result != argument {
        text += &format!(" -> {result}");
    }
    match pair.done.kind {
        Kind::Fail => text + " refused",
        Kind::Info => text + " unknown",
        Kind::Ok | Kind::Invoke => text,
    }
}

/// The time during which one fault lasted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Band {
    /// When it was injected.
    pub start_ns: u64,
    /// When it was healed.
    pub end_ns: u64,
    /// Its function in the history.
    pub name: String,
}

/// The faults of a history.
///
/// A fault `x` lasts until the next `heal`, `heal-x` or `stop-x`. Jepsen records a fault in two lines in a row, before
/// and after it injects it. If nothing heals a fault, it ends with its last line.
pub fn bands(history: &History) -> Vec<Band> {
    let mut lines = history.faults().peekable();

    let mut bands = Vec::new();
    while let Some(first_line) = lines.next() {
        let name = first_line.value.function();
        if name == "heal" || healed_fault(name).is_some() {
            continue;
        }

        let last_line = lines.next_if(|next| next.value.function() == name).unwrap_or(first_line);
        let end = lines.clone().find(|later| heals(later, name)).unwrap_or(last_line);
        bands.push(Band { start_ns: first_line.time_ns, end_ns: end.time_ns, name: name.to_owned() });
    }
    bands
}

fn heals(line: &Op, fault: &str) -> bool {
    let function = line.value.function();
    function == "heal" || healed_fault(function) == Some(fault)
}

/// The `x` of `heal-x` or `stop-x`.
fn healed_fault(function: &str) -> Option<&str> {
    function.strip_prefix("heal-").or(function.strip_prefix("stop-"))
}

fn milliseconds(ns: u64) -> String {
    format!("{}.{:03}", ns / 1_000_000, ns / 1_000 % 1_000)
}

/// Shortens a text to at most `letters` characters. A shortened text ends with an ellipsis.
fn shorten(text: &str, letters: usize) -> String {
    if text.chars().count() <= letters {
        return text.to_owned();
    }
    text.chars().take(letters.saturating_sub(1)).chain(['…']).collect()
}

/// Escapes a text for XML. Control characters except line ends become spaces.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            letter if letter.is_control() && letter != '\n' => escaped.push(' '),
            letter => escaped.push(letter),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::value::{Set, Value};
    use crate::verdict::{Finding, Verdict};

    #[test]
    fn the_picture_shows_operations_in_findings_and_faults() {
        let mut history = History::default();
        let fault = |at, f: &str| {
            Op::new(at, Kind::Info, Process::Nemesis, Value::Other { function: f.into(), value: Edn::Nil })
        };
        let add = |element| Value::Set(Set::Add(element));
        history.push(Op::new(1_000_000, Kind::Invoke, Process::Client(0), add(1)));
        history.push(fault(2_000_000, "partition"));
        history.push(fault(2_100_000, "partition"));
        history.push(Op::new(3_000_000, Kind::Info, Process::Client(0), add(1)));
        history.push(Op::new(4_000_000, Kind::Invoke, Process::Client(1), add(2)));
        history.push(Op::new(5_000_000, Kind::Ok, Process::Client(1), add(2)));
        history.push(fault(6_000_000, "heal"));
        assert_eq!(bands(&history), [Band { start_ns: 2_000_000, end_ns: 6_000_000, name: "partition".into() }]);
        let mut results = Results::default();
        results.add("set", Verdict::of(vec![Finding::new("lost", "1 < 2 & gone", [0])]));
        let picture = svg(&history, &results);
        for wanted in ["0 add 1 unknown", "client 0", ">partition<", "set lost: 1 &lt; 2 &amp; gone", "</svg>"] {
            assert!(picture.contains(wanted), "{wanted} is missing:\n{picture}");
        }
        assert!(!picture.contains("client 1") && !picture.contains("<script"), "{picture}");
        assert_eq!(picture.matches('<').count(), picture.matches('>').count());
    }
}
