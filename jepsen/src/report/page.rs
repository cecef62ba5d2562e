//! The page: totals, the matrix, the service under faults, and then each run with its findings, chart and command.

use super::chart;
use super::load::{MEDIAN, P99};
use super::run::{Run, Status};
use crate::nemesis::Nemesis;
use crate::workload::Workload;
use mechi_checker::history::SECOND_NS;
use mechi_checker::timeline::escape;
use std::collections::BTreeMap;

const STYLE: &str = "\
body { font-family: sans-serif; margin: 1.5em; color: #222; max-width: 1200px }
table { border-collapse: collapse; font-size: 85% } \
th, td { border: 1px solid #ddd; padding: 3px 6px; text-align: center }
th { background: #f4f4f4; font-weight: normal } td.left { text-align: left }
.valid { background: #d9f0d3 } .invalid { background: #f4b6b6 } .unknown { background: #f9e3a2 } \
.missing { background: #ddd }
code { background: #f4f4f4; padding: 1px 4px } section { border-top: 1px solid #ccc; margin-top: 1.5em }
.finding { font-family: monospace; font-size: 90%; white-space: pre-wrap; margin: 2px 0 }";

const SERVICE_HEADING: &str = "\
<h2>Service under fault</h2>
<p>Over all clients, six of which use one member only: the longest time without a successful request, and the latency \
of successful requests before the first fault and with faults. The timeout of a request is 200 ms.</p>
<table><tr><th>run</th><th>longest outage</th><th>no fault, median</th><th>no fault, 99 %</th><th>faults, median</th>\
<th>faults, 99 %</th><th>successes per second, no fault</th><th>with faults</th></tr>
";

/// The placeholder for a missing figure in a table.
const NO_FIGURE: &str = "–";

pub(super) fn html(runs: &[Run]) -> String {
    let mut html = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>Mechi under faults</title>\
         <style>{STYLE}</style></head><body>\n<h1>Mechi under faults</h1>\n"
    );

    html += &totals(runs);
    html += &setups(runs);
    html += &matrix(runs);
    html += &service_table(runs);
    for run in runs {
        html += &section(run);
    }

    html + "</body></html>\n"
}

fn totals(runs: &[Run]) -> String {
    let count = |status: Status| runs.iter().filter(|run| run.status == status).count();
    let requests: u64 = runs.iter().map(Run::requests).map(|counts| counts.ok + counts.fail + counts.info).sum();
    let unknown_requests: u64 = runs.iter().map(|run| run.requests().info).sum();
    let effects: u64 = runs.iter().map(Run::effects).sum();
    let events: u64 = runs.iter().map(Run::watch_events).sum();

    format!(
        "<p>{} runs: <b>{} valid</b>, {} with findings, {} unknown, {} without a verdict. {requests} requests, \
         {unknown_requests} of them of unknown outcome; {effects} faults with an effect; {events} watch events.</p>\n",
        runs.len(),
        count(Status::Valid),
        count(Status::Invalid),
        count(Status::Unknown),
        count(Status::Missing),
    )
}

/// How many runs had each combination of server, cluster size, commit and machine.
fn setups(runs: &[Run]) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for run in runs {
        let setup = format!(
            "server {}, members {}, commit {}, nproc {}",
            run.option("server"),
            run.member_count(),
            run.option("commit"),
            run.option("nproc")
        );
        *counts.entry(setup).or_default() += 1;
    }

    counts.iter().map(|(setup, count)| format!("<p>{count} of them: {}.</p>\n", escape(setup))).collect()
}

/// A table with a row for each workload, and a column for each nemesis that has a run.
fn matrix(runs: &[Run]) -> String {
    let has_run = |nemesis: &Nemesis| runs.iter().any(|run| run.option("nemesis") == nemesis.name());
    let nemeses: Vec<Nemesis> = Nemesis::ALL.into_iter().filter(has_run).collect();

    let mut html = "<table><tr><th></th>".to_owned();
    for nemesis in &nemeses {
        html += &format!("<th>{nemesis}</th>");
    }
    html += "</tr>\n";

    for workload in Workload::ALL {
        html += &format!("<tr><th>{workload}</th>");
        for nemesis in &nemeses {
            let is_of_cell =
                |run: &&Run| run.option("workload") == workload.name() && run.option("nemesis") == nemesis.name();
            html += &matrix_cell(&runs.iter().filter(is_of_cell).collect::<Vec<_>>());
        }
        html += "</tr>\n";
    }
    html + "</table>\n"
}

/// One cell of the matrix. The run with the worst verdict determines the colour and the link.
fn matrix_cell(runs: &[&Run]) -> String {
    let rank = |run: &&&Run| match run.status {
        Status::Invalid => 0,
        Status::Unknown | Status::Missing => 1,
        Status::Valid => 2,
    };
    let Some(worst) = runs.iter().min_by_key(rank) else { return "<td></td>".to_owned() };

    let status = worst.status.name();
    let valid_count = runs.iter().filter(|run| run.status == Status::Valid).count();
    let text = if runs.len() == 1 { status.to_owned() } else { format!("{valid_count}/{}", runs.len()) };
    format!("<td class=\"{status}\"><a href=\"#{}\">{text}</a></td>", worst.anchor)
}

/// Renders a table of each run's availability and latency, without faults and with them.
fn service_table(runs: &[Run]) -> String {
    let rows: String = runs.iter().filter(|run| !run.load.is_empty()).map(service_row).collect();
    format!("{SERVICE_HEADING}{rows}</table>\n")
}

fn service_row(run: &Run) -> String {
    let load = &run.load;
    let first_fault_ns = load.faults.first().map_or(load.end_ns(), |fault| fault.start_ns);
    let healed_ns = run.healed_ns().unwrap_or(load.end_ns());
    let periods_ns = [0..first_fault_ns, first_fault_ns..healed_ns];

    let outage = load.longest_outage();
    let mut figures = vec![Some(format!("{} at {} s", milliseconds(outage.length_ns), outage.start_ns / SECOND_NS))];
    for period_ns in &periods_ns {
        figures.extend([MEDIAN, P99].map(|quantile| load.latency_ns(period_ns.clone(), quantile).map(milliseconds)));
    }
    for period_ns in periods_ns {
        figures.push(load.throughput(period_ns).map(|per_second| per_second.to_string()));
    }

    let mut html = format!(
        "<tr><td class=\"left\"><a href=\"#{}\">{} / {}</a></td>",
        run.anchor,
        escape(&run.option("workload")),
        escape(&run.option("nemesis"))
    );
    for figure in figures {
        html += &format!("<td>{}</td>", figure.as_deref().unwrap_or(NO_FIGURE));
    }
    html + "</tr>\n"
}

fn milliseconds(ns: u64) -> String {
    format!("{}.{} ms", ns / 1_000_000, ns / 100_000 % 10)
}

/// Everything about one run.
fn section(run: &Run) -> String {
    let mut html = format!(
        "<section id=\"{anchor}\"><h3>{workload} under {nemesis} <span class=\"{status}\">{status}</span></h3>\n\
         <p><code>{command}</code></p>\n",
        anchor = run.anchor,
        workload = escape(&run.option("workload")),
        nemesis = escape(&run.option("nemesis")),
        status = run.status.name(),
        command = escape(&run.option("command")),
    );
    if let Some(error) = &run.error {
        html += &finding(error);
    }

    html += &counts(run);
    html += &verdicts(run);
    if !run.load.is_empty() {
        html += &chart::svg(&run.load);
    }
    for picture in &run.pictures {
        html += &format!("<details><summary>The operations involved</summary>\n{picture}</details>\n");
    }

    html + "</section>\n"
}

fn counts(run: &Run) -> String {
    let [operations, requests] = [run.operations(), run.requests()]
        .map(|counts| format!("{} succeeded, {} failed, {} unknown", counts.ok, counts.fail, counts.info));
    format!(
        "<p>Operations: {operations}. Requests: {requests}. {} faults with an effect; {} watch events.</p>\n",
        run.effects(),
        run.watch_events()
    )
}

/// The findings of each checker, and then the names of the checkers without any.
fn verdicts(run: &Run) -> String {
    let mut html = String::new();
    let mut valid_checkers = Vec::new();
    for verdict in run.checker_verdicts() {
        if verdict.status == Status::Valid {
            valid_checkers.push(verdict.checker);
            continue;
        }

        html += &format!("<p><b class=\"{}\">{}</b></p>\n", verdict.status.name(), escape(&verdict.checker));
        for detail in &verdict.details {
            html += &finding(detail);
        }
    }

    if !valid_checkers.is_empty() {
        html += &format!("<p>Nothing found by: {}.</p>\n", escape(&valid_checkers.join(", ")));
    }
    html
}

fn finding(text: &str) -> String {
    format!("<p class=\"finding\">{}</p>\n", escape(text))
}
