//! Reads one member's raft log from the output of `mechi dump`.
//!
//! The dump has one JSON object on each line, in the order of the files: a summary of the log, and then the segments,
//! their batches, the entries of each batch, and the commands of each entry.

use anyhow::{Context, Result, bail};
use mechi_checker::history::codec::decode_hex;
use mechi_proto::mechipb;
use prost::Message;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

/// A member's raft log.
#[derive(Clone, Debug, PartialEq, Default)]
pub(super) struct MemberLog {
    pub(super) name: String,
    /// The entries by their index. Those after `commit_index` may have been replaced on other members.
    pub(super) entries: BTreeMap<u64, Entry>,
    /// The last index that the member knew to be committed.
    pub(super) commit_index: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) term: u64,
    /// The proposal that the entry holds. Raft's own entries have none.
    pub(super) batch: Option<BatchId>,
    pub(super) commands: Vec<mechipb::command::Request>,
}

/// Identifies a batch of commands. A member proposes a batch until it is committed, so the log may contain it twice.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct BatchId {
    pub(super) member: String,
    /// The member's boot number when it proposed the batch. It increases with every restart.
    pub(super) boot: u64,
    pub(super) number: u64,
}

/// Runs `mechi dump` and reads its output. Damaged parts of the WAL are missing, as they are for the member itself.
pub(super) fn read(mechi: &Path, name: &str, data_dir: &Path) -> Result<MemberLog> {
    let mut child = Command::new(mechi)
        .args(["dump", "--wal", "--values", "-w", "json", "--data-dir"])
        .arg(data_dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("run {}", mechi.display()))?;
    let stdout = child.stdout.take().expect("the output is piped");

    let mut parser = Parser::new(name);
    let mut has_output = false;
    for line in BufReader::new(stdout).lines() {
        let line: Value = serde_json::from_str(&line?).context("a line of the dump is not an object")?;
        parser.add_line(&line)?;
        has_output = true;
    }

    // Ignore the exit code if there is output: the dump of a damaged WAL exits with 1, but its intact part is usable.
    let output = child.wait_with_output()?;
    if !has_output {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!("the dump of {} ended with {}: {}", data_dir.display(), output.status, errors.trim());
    }
    Ok(parser.log)
}

/// The state between two lines of a dump.
pub(super) struct Parser {
    pub(super) log: MemberLog,
    /// Whether the current segment is no longer part of the log.
    is_segment_discarded: bool,
    /// Whether the current batch of the WAL is no longer part of the log.
    is_batch_discarded: bool,
}

impl Parser {
    pub(super) fn new(name: &str) -> Self {
        let log = MemberLog { name: name.to_owned(), ..MemberLog::default() };
        Self { log, is_segment_discarded: false, is_batch_discarded: false }
    }

    pub(super) fn add_line(&mut self, line: &Value) -> Result<()> {
        let is_discarded = self.is_segment_discarded || self.is_batch_discarded;
        match line["kind"].as_str().unwrap_or_default() {
            "log" => {
                let recorded = line["commit"].as_u64().unwrap_or(0);
                let at_clean_stop = line["closed_cleanly_at"].as_u64().unwrap_or(0);
                self.log.commit_index = recorded.max(at_clean_stop);
            }
            "segment" => {
                // The dump adds a note to a segment that is not part of the log.
                self.is_segment_discarded = line["note"].is_string();
                self.is_batch_discarded = false;
            }
            "batch" => self.is_batch_discarded = line["note"] == "given up",
            "entry" if !is_discarded => self.add_entry(line)?,
            "command" if !is_discarded => self.add_command(line)?,
            _ => {}
        }
        Ok(())
    }

    fn add_entry(&mut self, line: &Value) -> Result<()> {
        let index = line["index"].as_u64().context("an entry without an index")?;
        let entry = Entry { term: line["term"].as_u64().unwrap_or(0), batch: batch_id(line), commands: vec![] };

        // An entry of a new leader replaces the one at its index, and all later ones.
        self.log.entries.split_off(&index);
        self.log.entries.insert(index, entry);
        Ok(())
    }

    fn add_command(&mut self, line: &Value) -> Result<()> {
        let index = line["index"].as_u64().context("a command without an index")?;
        let hex = line["message"].as_str().context("this mechi's dump does not show whole commands")?;
        let command = mechipb::Command::decode(decode_hex(hex).context("no hexadecimal digits")?)?;

        let entry = self.log.entries.get_mut(&index).context("a command without its entry")?;
        if let Some(request) = command.request {
            entry.commands.push(request);
        }
        Ok(())
    }
}

fn batch_id(entry: &Value) -> Option<BatchId> {
    Some(BatchId {
        member: entry["member"].as_str()?.to_owned(),
        boot: entry["its_boot"].as_u64()?,
        number: entry["number"].as_u64()?,
    })
}
