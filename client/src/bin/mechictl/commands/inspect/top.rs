//! `top`: the heaviest clients, prefixes and keys of all members, refreshed every two seconds.

use super::cluster::Cluster;
use super::load::{Measure, WINDOW};
use super::{number, wants_json};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::{LOAD_WINDOW_MAX, TOP_ROWS_MAX};
use crate::output::{out, say, say_json};
use crate::printers::humanize;
use crate::quoting::one_line;
use crate::style::{self, BOLD, paint};
use rustix::termios::tcgetwinsize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// On a terminal narrower than this, the lists show only the measure by which they are sorted.
const WIDE_COLUMNS: u16 = 64;

/// The names of the lists under `load` in a *view*, the JSON result of one poll of the cluster.
const LISTS: [&str; 5] = ["clients", "connections", "prefixes", "keys", "watchers"];

struct Options {
    sort: Measure,
    /// The maximum number of rows in each list.
    limit: usize,
    window: Duration,
    is_once: bool,
}

impl Options {
    fn from_flags(call: &Call) -> Result<Self, Exit> {
        let sort = match call.flags.text("sort") {
            "requests" => Measure::Requests,
            "bytes" => Measure::Bytes,
            "time" => Measure::Time,
            other => return Err(bad_args(format!("--sort must be requests, bytes or time, not {other:?}"))),
        };
        let limit = number(call, "limit", 1, TOP_ROWS_MAX)? as usize;

        let window = call.flags.duration("window");
        if !(WINDOW..=LOAD_WINDOW_MAX).contains(&window) {
            return Err(bad_args(format!("--window must be from {WINDOW:?} to {LOAD_WINDOW_MAX:?}")));
        }
        Ok(Self { sort, limit, window, is_once: call.flags.on("once") })
    }
}

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("top takes no arguments"));
    }
    let options = Options::from_flags(call)?;

    let cluster = Cluster::open(call).await?;
    let is_json = wants_json(call)?;
    let mut view = cluster.poll(options.window).await;
    require_load(&view)?;

    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + WINDOW, WINDOW);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    if options.is_once {
        // Members report only their last window, so a longer one takes several polls.
        let poll_count = options.window.div_duration_f64(WINDOW).round() as u32;
        for _ in 1..poll_count {
            ticks.tick().await;
            view = cluster.poll(options.window).await;
        }

        require_load(&view)?;
        show(view, &options, is_json);
        return Ok(());
    }

    loop {
        show(view, &options, is_json);
        ticks.tick().await;
        view = cluster.poll(options.window).await;
    }
}

fn require_load(view: &Value) -> Result<(), Exit> {
    match view["error"].as_str() {
        Some(why) => Err(Exit::new(ERROR, why)),
        None => Ok(()),
    }
}

/// Prints the heaviest rows of a view: as JSON, in place on a terminal, or else as plain lines.
fn show(mut view: Value, options: &Options, is_json: bool) {
    for list in LISTS {
        let Some(Value::Array(rows)) = view["load"].get_mut(list) else { continue };
        rows.sort_by(|one, other| rate(other, options.sort).total_cmp(&rate(one, options.sort)));
        rows.truncate(options.limit);
    }
    if is_json {
        say_json(&view);
        return;
    }

    let may_redraw = !options.is_once && std::env::var_os("TERM").is_some_and(|term| term != "dumb");
    match tcgetwinsize(std::io::stdout()) {
        Ok(size) if may_redraw && size.ws_row > 0 => {
            let only_sorted = [options.sort];
            let columns: &[Measure] = if size.ws_col < WIDE_COLUMNS { &only_sorted } else { &Measure::ALL };
            draw(&mut view, columns, size.ws_row.into());
        }
        _ => say!("{}\n", lines(&view, &Measure::ALL, false).join("\n")),
    }
}

/// Replaces the screen, with as many rows of each list as fit. Long lines are clipped. It leaves the terminal in its
/// usual mode, so no signal handler is needed to restore it.
fn draw(view: &mut Value, columns: &[Measure], height: usize) {
    const CURSOR_HOME: &str = "\x1b[H";
    const WRAP_OFF: &str = "\x1b[?7l";
    const WRAP_ON: &str = "\x1b[?7h";
    const CLEAR_LINE: &str = "\x1b[2K";
    const CLEAR_BELOW: &str = "\x1b[J";

    // Shorten the longest list until all fit, or each has one row.
    while lines(view, columns, false).len() >= height {
        let lists = view["load"].as_object_mut().into_iter().flat_map(|load| load.values_mut());
        let longest = lists.filter_map(Value::as_array_mut).max_by_key(|rows| rows.len());
        let Some(rows) = longest.filter(|rows| rows.len() > 1) else { break };
        rows.pop();
    }

    let mut screen = String::new();
    for line in lines(view, columns, style::allowed(&std::io::stdout())).iter().take(height - 1) {
        screen.push_str(&format!("{CLEAR_LINE}{line}\n"));
    }
    out(format!("{CURSOR_HOME}{WRAP_OFF}{screen}{WRAP_ON}{CLEAR_BELOW}"));
}

/// One list as text.
struct Section {
    title: String,
    lines: Vec<String>,
}

/// The lines of one view. Its lists of requests have a column for each measure in `columns`.
fn lines(view: &Value, columns: &[Measure], has_styles: bool) -> Vec<String> {
    let load = &view["load"];
    let members = rows(&view["members"]);
    let failed: Vec<_> = members.iter().filter(|member| member["error"].is_string()).collect();

    let counted = format!("{} of {} members", members.len() - failed.len(), members.len());
    let mut lines = vec![format!("{counted}: {}", totals(load)), versions(members)];
    for member in failed {
        lines.push(format!("without {}: {}", field(member, "name"), one_line(field(member, "error"))));
    }

    let sections = [
        requests_section(&load["clients"], columns, "CLIENT", "MOSTLY"),
        requests_section(&load["connections"], columns, "CONNECTION", "MOSTLY"),
        requests_section(&load["prefixes"], columns, "PREFIX", ""),
        keys_section(&load["keys"]),
        watchers_section(&load["watchers"]),
    ];
    for section in sections.into_iter().filter(|section| !section.lines.is_empty()) {
        lines.push(String::new());
        lines.push(if has_styles { paint(BOLD, &section.title) } else { section.title });
        lines.extend(section.lines);
    }
    lines
}

/// The rates and latencies of all requests.
fn totals(load: &Value) -> String {
    let Some(window_seconds) = load["window_seconds"].as_u64() else { return "the load is unknown".to_owned() };

    let figures = format!(
        "{:.0} requests/s, {}/s, p50 {:.1} ms, p99 {:.1} ms",
        rate(&load["total"], Measure::Requests),
        humanize::bytes(rate(&load["total"], Measure::Bytes) as u64),
        load["p50_ms"].as_f64().unwrap_or(0.0),
        load["p99_ms"].as_f64().unwrap_or(0.0),
    );
    if window_seconds >= 2 * WINDOW.as_secs() { format!("{figures}, over {window_seconds} s") } else { figures }
}

/// A list of clients, connections or prefixes. After the figures, each line has a name and its most used prefix.
fn requests_section(list: &Value, columns: &[Measure], name_title: &str, prefix_title: &str) -> Section {
    // The figures are aligned to the right, so they share a cell with the name.
    let cells = |figures: Vec<String>, name: &str, prefix: &str| {
        let figures: String = figures.iter().map(|figure| format!("{figure:>8} ")).collect();
        [format!("{figures} {name}"), prefix.to_owned()]
    };

    let titles = columns.iter().map(|measure| column_title(*measure).to_owned()).collect();
    let mut table = vec![cells(titles, name_title, prefix_title)];
    for row in rows(list) {
        let figures = columns.iter().map(|measure| figure(row, *measure)).collect();
        table.push(cells(figures, field(row, "name"), field(row, "prefix")));
    }

    let mut lines = mechi_text::table::lines(table);
    Section { title: lines.remove(0), lines }
}

fn column_title(measure: Measure) -> &'static str {
    match measure {
        Measure::Requests => "REQ/S",
        Measure::Bytes => "BYTES/S",
        Measure::Time => "MS/S",
    }
}

fn figure(row: &Value, measure: Measure) -> String {
    match measure {
        Measure::Bytes => humanize::bytes(rate(row, measure) as u64),
        Measure::Requests | Measure::Time => decimal(rate(row, measure)),
    }
}

fn keys_section(list: &Value) -> Section {
    let line = |row: &Value| format!("{:>8}  {}", figure(row, Measure::Requests), field(row, "name"));
    Section { title: "WRITES/S  KEY".to_owned(), lines: rows(list).iter().map(line).collect() }
}

fn watchers_section(list: &Value) -> Section {
    let line = |row: &Value| {
        let revisions_behind = row["revisions"].to_string();
        format!("{revisions_behind:>8}  {}  {}", field(row, "connection"), field(row, "key"))
    };
    Section { title: "  BEHIND  WATCHER".to_owned(), lines: rows(list).iter().map(line).collect() }
}

/// A line that lists each version with the members that run it.
fn versions(members: &[Value]) -> String {
    let mut names = BTreeMap::<&str, Vec<&str>>::new();
    for member in members {
        names.entry(member["version"].as_str().unwrap_or("unknown")).or_default().push(field(member, "name"));
    }
    let parts = Vec::from_iter(names.iter().map(|(version, names)| format!("{version} on {}", names.join(", "))));
    format!("version {}", parts.join("; "))
}

/// Formats a rate with one decimal place, or with two if it is below 0.1, which happens with long windows.
fn decimal(rate: f64) -> String {
    if rate > 0.0 && rate < 0.1 { format!("{rate:.2}") } else { format!("{rate:.1}") }
}

fn rows(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn field<'a>(row: &'a Value, name: &str) -> &'a str {
    row[name].as_str().unwrap_or_default()
}

fn rate(row: &Value, measure: Measure) -> f64 {
    row[measure.field()].as_f64().unwrap_or(0.0)
}
