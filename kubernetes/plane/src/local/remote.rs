//! The commands that talk to a control plane of `up` or `test`: `failing`, `advance` and `kill-node`.
//!
//! Each is one request to a route under `/mechi/`, which the API server has beside those of Kubernetes.

use crate::limits::{REASON_COLUMNS_MAX, REMOTE_ANSWER_MAX, REMOTE_BYTES_MAX};
use anyhow::{Context as _, Result};
use mechi_apiserver::shown_duration;
use mechi_model::json::Json;
use mechi_node::{Client, Kubeconfig};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::io::Write as _;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
pub struct Remote {
    /// The file that `up` printed [default: KUBECONFIG, or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    Table,
    Json,
}

impl Remote {
    pub(crate) fn of(kubeconfig: PathBuf) -> Self {
        Self { kubeconfig: Some(kubeconfig) }
    }

    /// Returns the table that `failing` prints.
    pub(crate) async fn failing_table(&self) -> Result<String> {
        Ok(table(self.send("GET", "failing").await?.items("items")))
    }

    /// Prints the objects that are not in their desired state. Returns whether there are any.
    pub async fn failing(&self, output: Output) -> Result<bool> {
        let answer = self.send("GET", "failing").await?;
        let objects = answer.items("items");

        let text = match output {
            Output::Json => format!("{answer:#}\n"),
            Output::Table => table(objects),
        };
        std::io::stdout().write_all(text.as_bytes())?;
        Ok(!objects.is_empty())
    }

    /// Moves the control plane's clock forward, and prints its new time.
    pub async fn advance(&self, seconds: u64) -> Result<()> {
        let answer = self.send("POST", &format!("clock?seconds={seconds}")).await?;
        Ok(writeln!(std::io::stdout(), "{}", answer.text("now"))?)
    }

    /// Stops the heartbeat of a simulated node.
    pub async fn kill_node(&self, name: &str) -> Result<()> {
        self.send("POST", &format!("dead-nodes/{}", utf8_percent_encode(name, NON_ALPHANUMERIC))).await?;
        Ok(())
    }

    async fn send(&self, method: &str, path: &str) -> Result<Value> {
        let kubeconfig = Kubeconfig::named(self.kubeconfig.clone())
            .or_else(Kubeconfig::in_home)
            .context("set KUBECONFIG or --kubeconfig to the path that `mechi-control up` printed")?;
        Client::read(&kubeconfig)?
            .fetch_json_within(method, &format!("/mechi/{path}"), REMOTE_ANSWER_MAX, REMOTE_BYTES_MAX)
            .await
    }
}

/// A line of the table of `failing`.
struct Row {
    cells: [String; 5],
    /// The last log lines of a crashing pod, which are printed below the cells.
    log: Vec<String>,
}

impl Row {
    fn header() -> Self {
        Self { cells: ["NAMESPACE", "OBJECT", "FOR", "REASON", "NEXT STEP"].map(str::to_owned), log: Vec::new() }
    }

    /// The cells to align. A long reason shares the last cell with the next step, so that it widens no other row.
    fn columns(&self) -> Vec<String> {
        let [front @ .., reason, next] = &self.cells;
        if reason.chars().count() <= REASON_COLUMNS_MAX {
            return self.cells.to_vec();
        }
        [&front[..], &[format!("{reason}  {next}")]].concat()
    }

    fn from_object(object: &Value) -> Self {
        let namespace = match object.text("namespace") {
            "" => "-",
            name => name,
        };
        let duration = shown_duration(object.int("seconds"));
        Self {
            cells: [namespace, object.text("object"), &duration, object.text("reason"), object.text("next")]
                .map(printable),
            log: object.texts("log").into_iter().map(printable).collect(),
        }
    }
}

fn table(objects: &[Value]) -> String {
    if objects.is_empty() {
        return "All objects are in their desired state.\n".to_owned();
    }
    let mut rows = vec![Row::header()];
    rows.extend(objects.iter().map(Row::from_object));

    let mut text = String::new();
    for (row, line) in rows.iter().zip(mechi_text::table::lines(rows.iter().map(Row::columns))) {
        text += &format!("{line}\n");
        for log_line in &row.log {
            text += &format!("    | {log_line}\n");
        }
    }
    text
}

/// Replaces control characters, so that a controller's message or a pod's log cannot inject terminal escape sequences.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Parses a duration such as `90s` or `1h30m` into whole seconds.
pub fn seconds(text: &str) -> Result<u64, String> {
    let duration = mechi_text::span::parse(text).filter(|duration| duration.subsec_nanos() == 0);
    duration
        .map(|duration| duration.as_secs())
        .ok_or_else(|| "expected whole seconds, such as 90s, 1h30m or 7d".to_owned())
}
