//! Finds and runs the machine's programs.

use super::limits::COMMAND_MAX;
use crate::files::program_folders;
use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// Where distributions put the CNI plugins.
const PLUGIN_FOLDERS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

fn folders() -> Vec<PathBuf> {
    let all = program_folders().into_iter().chain(["/usr/sbin".into(), "/sbin".into()]);
    // Root must not run what happens to be in the current folder.
    all.filter(|folder| folder.is_absolute() && !folder.to_string_lossy().contains(':')).collect()
}

/// The value of PATH for the programs that the node starts.
pub(super) fn search_path() -> OsString {
    std::env::join_paths(folders()).expect("no folder has a colon")
}

fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

pub(super) fn find(name: &str) -> Option<PathBuf> {
    folders().iter().map(|folder| folder.join(name)).find(|path| is_program(path))
}

/// The folder with all CNI plugins that the node uses.
pub(super) fn plugin_folder() -> Option<PathBuf> {
    let has_all = |folder: &PathBuf| ["ptp", "host-local", "loopback"].iter().all(|one| is_program(&folder.join(one)));
    PLUGIN_FOLDERS.map(PathBuf::from).into_iter().chain(folders()).find(has_all)
}

pub(super) fn command(name: &str) -> Command {
    let mut command = Command::new(name);
    // In a group of its own it misses Ctrl-C, which would leave a change half undone.
    command.env("PATH", search_path()).process_group(0);
    command
}

/// Runs a command to its end, whatever its exit code is.
pub(super) async fn output(command: &mut Command, input: &str) -> Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().expect("it is piped");
    // A program that does not read its input says why in its output.
    let ended =
        async { tokio::join!(async move { stdin.write_all(input.as_bytes()).await }, child.wait_with_output()).1 };
    Ok(tokio::time::timeout(COMMAND_MAX, ended)
        .await
        .with_context(|| format!("it takes more than {COMMAND_MAX:?}"))??)
}

/// Runs a command that must succeed, and returns its standard output.
pub(super) async fn succeed(command: &mut Command, input: &str) -> Result<String> {
    let words = [command.as_std().get_program()].into_iter().chain(command.as_std().get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let ran = async {
        let Output { status, stdout, stderr } = output(command, input).await?;
        let said = String::from_utf8_lossy(&stderr);
        ensure!(status.success(), "{} ({status})", said.split_whitespace().collect::<Vec<_>>().join(" "));
        Ok(String::from_utf8_lossy(&stdout).into_owned())
    };
    ran.await.with_context(|| format!("run `{line}`"))
}

/// The command of a line whose words have no spaces.
pub(super) fn parse(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = command(words.next().unwrap_or_default());
    command.args(words);
    command
}

pub(super) async fn run(line: &str) -> Result<String> {
    succeed(&mut parse(line), "").await
}

/// Applies a script to the nftables, completely or not at all.
pub(super) async fn nft(script: &str) -> Result<()> {
    succeed(&mut parse("nft -f -"), script).await.map(drop)
}

/// What `ip` lists.
pub(super) async fn ip(words: &str) -> Result<Vec<Value>> {
    serde_json::from_str(&run(&format!("ip -json {words}")).await?).with_context(|| format!("read `ip {words}`"))
}
