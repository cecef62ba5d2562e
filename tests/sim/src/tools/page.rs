//! Renders a run as a self-contained HTML page: members over time, messages, findings, and operations of clients.

use crate::clients::operation::{Operation, Outcome};
use crate::config::plan::Plan;
use crate::recording::trace::{Message, Trace};
use crate::report::Report;
use serde_json::{Value, json};

/// The HTML page. Its placeholder is replaced with the run's data, which the page's script then draws.
const TEMPLATE: &str = include_str!("page.html");
const PLACEHOLDER: &str = "\"the run\"";

/// The number of messages to show. If there are more, those far from the failure are sampled.
const MESSAGES_MAX: usize = 9_000;

/// Messages within this many election timeouts before the failure are all drawn.
const CLOSE_UP_ELECTION_TIMEOUTS: u64 = 4;

/// The page shows this many characters of a request or an outcome.
const TEXT_CHARS_MAX: usize = 240;

/// Renders a run, with the `command` that repeats it. Returns `None` if the run was not traced.
pub fn page(report: &Report, plan: &Plan, command: &str) -> Option<String> {
    let trace = report.trace.as_ref()?;
    let data = script_data(report, trace, plan, command).to_string();

    // Escape `</`, so that text in the data cannot close the script element.
    Some(TEMPLATE.replace(PLACEHOLDER, &data.replace("</", "<\\/")))
}

/// The data of the page's script. Its records are arrays, which keeps the page small.
fn script_data(report: &Report, trace: &Trace, plan: &Plan, command: &str) -> Value {
    let end = report.stats.time_us;
    let failed_at = report.failure.as_ref().map_or(end, |failure| failure.at_us);
    let finding = report.failure.as_ref().map_or("", |failure| failure.message.as_str());
    let close_up_from = failed_at.saturating_sub(CLOSE_UP_ELECTION_TIMEOUTS * report.options.election_us());

    let messages = sample_messages(&trace.messages, close_up_from, failed_at);
    let mentioned = mentioned_operations(finding);
    let operations = (1..).zip(&trace.operations);

    json!({
        "seed": report.options.seed,
        "command": command,
        "whole": plan.omits_nothing(),
        "options": report.options.to_string(),
        "stats": report.stats.to_string(),
        "finding": finding,
        "at": failed_at,
        "close": close_up_from,
        "end": end,
        "election": report.options.election_us(),
        "members": report.options.members,
        "lives": rows(&trace.lives, |life| {
            json!([life.member, life.from, life.to, life.boot, life.replayed, life.end])
        }),
        "roles": rows(&trace.roles, |change| json!([change.at, change.member, change.term, change.role])),
        "pauses": rows(&trace.pauses, |change| json!([change.at, change.member, change.is_paused])),
        "faults": rows(&trace.faults, |fault| json!([fault.number, fault.kind, fault.victims, fault.from, fault.to])),
        "messages": rows(messages, message_row),
        "said": trace.messages.len(),
        "syncs": rows(&trace.fsyncs, |fsync| json!([fsync.from, fsync.to, fsync.member])),
        "disks": rows(&trace.disk_events, |event| json!([event.at, event.member, event.text])),
        "revisions": rows(&trace.applied, |step| json!([step.at, step.member, step.index, step.revision])),
        "ops": rows(operations, |(op, operation)| operation_row(op, operation, mentioned.contains(&op))),
    })
}

fn rows<T>(records: impl IntoIterator<Item = T>, to_row: impl Fn(T) -> Value) -> Value {
    records.into_iter().map(to_row).collect()
}

fn message_row(message: &Message) -> Value {
    let Message { sent_at, arrives_at, from, to, kind, term, index } = message;
    json!([sent_at, arrives_at, from, to, kind, term, index])
}

fn operation_row(op: u64, operation: &Operation, is_mentioned: bool) -> Value {
    let Operation { client, member, request, invoked_at, returned_at, outcome } = operation;
    // The client numbers of the operator and the probes do not fit into an `i64`. Both become -1, and share one row.
    let client = i64::try_from(*client).unwrap_or(-1);
    let class = match outcome {
        None | Some(Outcome::Unknown) => "unknown",
        Some(outcome) if outcome.is_ok() => "ok",
        Some(_) => "no",
    };

    let shorten = |text: String| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    let request = shorten(format!("{request:?}"));
    let outcome = outcome.as_ref().map_or("nothing yet".to_owned(), |outcome| shorten(format!("{outcome:?}")));
    json!([op, client, member, invoked_at, returned_at, request, outcome, class, is_mentioned])
}

/// Selects all messages that were in flight shortly before the failure, and an even sample of the others.
fn sample_messages(messages: &[Message], close_up_from: u64, failed_at: u64) -> Vec<&Message> {
    let is_close = |message: &Message| {
        message.arrives_at.unwrap_or(message.sent_at) >= close_up_from && message.sent_at <= failed_at
    };
    let close_count = messages.iter().filter(|message| is_close(message)).count();
    let room = MESSAGES_MAX.saturating_sub(close_count);
    let skips_per_sample = (messages.len() - close_count).checked_div(room).unwrap_or(usize::MAX);

    let mut sample = Vec::new();
    let mut skipped = 0;
    for message in messages {
        if is_close(message) {
            sample.push(message);
        } else if skipped == skips_per_sample {
            sample.push(message);
            skipped = 0;
        } else {
            skipped += 1;
        }
    }
    sample
}

/// The numbers of the operations that a finding mentions.
fn mentioned_operations(finding: &str) -> Vec<u64> {
    let words = finding.split(|letter: char| !letter.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();

    let mentions = words.windows(2).filter(|pair| matches!(pair[0], "operation" | "op" | "read" | "question"));
    mentions.filter_map(|pair| pair[1].parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Keep, run_with_plan};

    #[test]
    fn a_finding_names_its_operations() {
        let text = "K1: operation 12 stands at index 9 and was answered at 5, before operation 7 was asked";
        assert_eq!(mentioned_operations(text), [12, 7]);
        assert_eq!(mentioned_operations("L1: lease 3 was renewed by operation 8 at 4"), [8]);
    }

    #[test]
    fn a_trace_keeps_the_messages_near_the_finding() {
        let message = |sent_at| Message {
            sent_at,
            arrives_at: Some(sent_at + 1),
            from: 1,
            to: 2,
            kind: "append",
            term: 1,
            index: 1,
        };
        let all: Vec<Message> = (0..100_000).map(message).collect();
        let kept = sample_messages(&all, 99_000, 100_000);
        assert!(kept.len() <= MESSAGES_MAX && kept.len() > MESSAGES_MAX / 2, "{}", kept.len());
        assert_eq!(kept.iter().filter(|message| message.sent_at >= 99_000).count(), 1_000);
    }

    #[test]
    fn a_run_is_drawn_on_one_page() {
        let plan = Plan { until_ms: Some(300), ..Plan::default() };
        let report = run_with_plan(3, &plan, Keep::Nothing, true);
        let html = page(&report, &plan, "cargo sim --seed 3").expect("it was traced");
        assert!(html.contains("cargo sim --seed 3") && html.contains("\"lives\":[["), "{html}");
        // Nothing is fetched from anywhere.
        assert!(!html.contains("src=") && !html.contains("@import") && !html.contains("href=\"http"));
        assert!(run_with_plan(3, &plan, Keep::Nothing, false).trace.is_none());
    }
}
