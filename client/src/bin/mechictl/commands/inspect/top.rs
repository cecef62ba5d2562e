//! `top`: the heaviest clients, prefixes and keys of all members, again and again.

use super::cluster::Cluster;
use super::load::{RATES, WINDOW};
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
use tokio::time::MissedTickBehavior;

/// The values of `--sort` and the titles of their columns, in the order of [`RATES`].
const MEASURES: [(&str, &str); 3] = [("requests", "REQ/S"), ("bytes", "BYTES/S"), ("time", "MS/S")];

/// A terminal with fewer columns gets only the figure that is sorted by.
const WIDE_COLUMNS: u16 = 64;

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("top takes no arguments"));
    }
    let sort = call.flags.text("sort");
    let unknown = || bad_args(format!("--sort must be requests, bytes or time, not {sort:?}"));
    let sort = MEASURES.iter().position(|(name, _)| *name == sort).ok_or_else(unknown)?;
    let limit = number(call, "limit", 1, TOP_ROWS_MAX)? as usize;
    let window = call.flags.duration("window");
    if !(WINDOW..=LOAD_WINDOW_MAX).contains(&window) {
        return Err(bad_args(format!("--window must be from {WINDOW:?} to {LOAD_WINDOW_MAX:?}")));
    }
    let cluster = Cluster::open(call).await?;
    let (is_json, is_once) = (wants_json(call)?, call.flags.on("once"));
    let mut view = cluster.poll(window).await;
    if let Some(why) = view["error"].as_str() {
        return Err(Exit::new(ERROR, why));
    }
    let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + WINDOW, WINDOW);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    if is_once {
        for _ in 1..window.div_duration_f64(WINDOW).round() as u32 {
            ticks.tick().await;
            view = cluster.poll(window).await;
        }
        if let Some(why) = view["error"].as_str() {
            return Err(Exit::new(ERROR, why));
        }
    }
    loop {
        for list in ["clients", "connections", "prefixes", "keys", "watchers"] {
            let Some(Value::Array(rows)) = view["load"].get_mut(list) else { continue };
            rows.sort_by(|one, other| rate(other, sort).total_cmp(&rate(one, sort)));
            rows.truncate(limit);
        }
        let has_screen = !is_once && std::env::var_os("TERM").is_some_and(|term| term != "dumb");
        match tcgetwinsize(std::io::stdout()).ok().filter(|size| has_screen && size.ws_row > 0) {
            _ if is_json => say_json(&view),
            None => say!("{}\n", lines(&view, None, false).join("\n")),
            Some(size) => draw(&mut view, (size.ws_col < WIDE_COLUMNS).then_some(sort), size.ws_row.into()),
        }
        if is_once {
            return Ok(());
        }
        ticks.tick().await;
        view = cluster.poll(window).await;
    }
}

/// Replaces the screen, with as many rows of each list as fit. Long lines are clipped. It leaves the terminal in its
/// usual mode, so that a signal needs no handler.
fn draw(view: &mut Value, only: Option<usize>, height: usize) {
    let has_styles = style::allowed(&std::io::stdout());
    while lines(view, only, false).len() >= height {
        let lists = view["load"].as_object_mut().into_iter().flat_map(|load| load.values_mut());
        let longest = lists.filter_map(Value::as_array_mut).max_by_key(|rows| rows.len());
        if longest.filter(|rows| rows.len() > 1).and_then(Vec::pop).is_none() {
            break;
        }
    }
    let shown: String =
        lines(view, only, has_styles).iter().take(height - 1).map(|line| format!("\x1b[2K{line}\n")).collect();
    out(format!("\x1b[H\x1b[?7l{shown}\x1b[?7h\x1b[J"));
}

/// The lines of one view; with `only`, they have that measure alone.
fn lines(view: &Value, only: Option<usize>, has_styles: bool) -> Vec<String> {
    let (load, members) = (&view["load"], rows(&view["members"]));
    let failed: Vec<_> = members.iter().filter(|member| member["error"].is_string()).collect();
    let figures = format!(
        "{:.0} requests/s, {}/s, p50 {:.1} ms, p99 {:.1} ms",
        rate(&load["total"], 0),
        humanize::bytes(rate(&load["total"], 1) as u64),
        load["p50_ms"].as_f64().unwrap_or(0.0),
        load["p99_ms"].as_f64().unwrap_or(0.0),
    );
    let figures = match load["window_seconds"].as_u64() {
        None => "the load is unknown".to_owned(),
        Some(seconds) if seconds >= 2 * WINDOW.as_secs() => format!("{figures}, over {seconds} s"),
        Some(_) => figures,
    };
    let counted = format!("{} of {} members", members.len() - failed.len(), members.len());
    let mut lines = vec![format!("{counted}: {figures}"), versions(members)];
    for member in failed {
        lines.push(format!("without {}: {}", field(member, "name"), one_line(field(member, "error"))));
    }
    let mut section = |title: String, rows: Vec<String>| {
        if !rows.is_empty() {
            lines.extend([String::new(), if has_styles { paint(BOLD, &title) } else { title }]);
            lines.extend(rows);
        }
    };
    let cells = |cell: &dyn Fn(usize) -> String| -> String {
        only.map_or(0..MEASURES.len(), |only| only..only + 1).map(|measure| format!("{:>8} ", cell(measure))).collect()
    };
    for (list, title) in [("clients", "CLIENT"), ("connections", "CONNECTION"), ("prefixes", "PREFIX")] {
        let rows = rows(&load[list]);
        let width = rows.iter().map(|row| field(row, "name").chars().count()).fold(title.len(), usize::max);
        let line = |row: &Value| {
            let figures = cells(&|measure| match measure {
                1 => humanize::bytes(rate(row, measure) as u64),
                _ => decimal(rate(row, measure)),
            });
            format!("{figures} {:width$}  {}", field(row, "name"), field(row, "prefix")).trim_end().to_owned()
        };
        let titles = cells(&|measure| MEASURES[measure].1.to_owned());
        let last = if list == "prefixes" { "" } else { "MOSTLY" };
        section(format!("{titles} {title:width$}  {last}").trim_end().to_owned(), rows.iter().map(line).collect());
    }
    let key = |row: &Value| format!("{:>8}  {}", decimal(rate(row, 0)), field(row, "name"));
    section("WRITES/S  KEY".to_owned(), rows(&load["keys"]).iter().map(key).collect());
    let watcher = |row: &Value| {
        format!("{:>8}  {}  {}", row["revisions"].to_string(), field(row, "connection"), field(row, "key"))
    };
    section("  BEHIND  WATCHER".to_owned(), rows(&load["watchers"]).iter().map(watcher).collect());
    lines
}

/// Each version with its members.
fn versions(members: &[Value]) -> String {
    let mut names = BTreeMap::<&str, Vec<&str>>::new();
    for member in members {
        names.entry(member["version"].as_str().unwrap_or("unknown")).or_default().push(field(member, "name"));
    }
    let parts = Vec::from_iter(names.iter().map(|(version, names)| format!("{version} on {}", names.join(", "))));
    format!("version {}", parts.join("; "))
}

/// With one decimal, or two for a rate that a long window has made small.
fn decimal(rate: f64) -> String {
    if rate > 0.0 && rate < 0.1 { format!("{rate:.2}") } else { format!("{rate:.1}") }
}

fn rows(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn field<'a>(row: &'a Value, name: &str) -> &'a str {
    row[name].as_str().unwrap_or_default()
}

fn rate(row: &Value, measure: usize) -> f64 {
    row[RATES[measure]].as_f64().unwrap_or(0.0)
}
