//! Finds the compiled test programs in the messages of `cargo test --no-run --message-format=json`.

use anyhow::{Context, Result};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// A compiled test program.
#[derive(Clone, Debug)]
pub struct Program {
    /// The name of its Cargo target.
    pub target: String,
    /// Its file.
    pub executable: PathBuf,
    /// The folder of its package, in which Cargo would run it.
    pub folder: PathBuf,
}

/// The test programs that Cargo's messages name.
///
/// # Errors
///
/// If a line is no such message.
pub fn parse(messages: &str) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line).with_context(|| format!("read Cargo's message {line:?}"))?;
        if message["profile"]["test"] != true {
            continue;
        }

        let text = |value: &Value| value.as_str().map(str::to_owned).with_context(|| format!("{line:?} lacks a field"));
        let manifest = text(&message["manifest_path"])?;
        programs.push(Program {
            target: text(&message["target"]["name"])?,
            executable: text(&message["executable"])?.into(),
            folder: Path::new(&manifest).with_file_name(""),
        });
    }
    Ok(programs)
}
