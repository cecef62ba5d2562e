//! Finds and runs external programs, such as `ip` and `nft`.

use super::limits::COMMAND_TIMEOUT;
use crate::files::program_folders;
use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

/// An empty standard input.
pub(super) const NO_INPUT: &str = "";

/// Where distributions put the CNI plugins.
const PLUGIN_FOLDERS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

fn folders() -> Vec<PathBuf> {
    let all = program_folders().into_iter().chain(["/usr/sbin".into(), "/sbin".into()]);
    // Skip relative folders, so that root does not run whatever happens to be in the current folder. A folder with a
    // colon cannot be listed in PATH.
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
    let mut candidates = PLUGIN_FOLDERS.map(PathBuf::from).into_iter().chain(folders());
    candidates.find(|folder| ["ptp", "host-local", "loopback"].iter().all(|plugin| is_program(&folder.join(plugin))))
}

pub(super) fn command(name: &str) -> Command {
    let mut command = Command::new(name);
    // Use a separate process group, so that Ctrl-C does not interrupt the command halfway through a change.
    command.env("PATH", search_path()).process_group(0);
    command
}

/// Runs a command with `input` as its standard input, and waits for it. A non-zero exit code is not an error.
pub(super) async fn output(command: &mut Command, input: &str) -> Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let mut stdin = child.stdin.take().expect("the input is piped");

    // Ignore a failed write: if the program exits without reading its input, its own error message is more useful.
    let write_input = async move { stdin.write_all(input.as_bytes()).await };
    let run_to_end = async { tokio::join!(write_input, child.wait_with_output()) };
    let (_written, output) = timeout(COMMAND_TIMEOUT, run_to_end)
        .await
        .with_context(|| format!("it takes more than {COMMAND_TIMEOUT:?}"))?;
    Ok(output?)
}

/// Runs a command that must succeed, and returns its standard output.
pub(super) async fn run_checked(command: &mut Command, input: &str) -> Result<String> {
    let context = format!("run `{}`", command_line(command));
    output(command, input).await.and_then(successful_stdout).context(context)
}

fn command_line(command: &Command) -> String {
    let command = command.as_std();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// Returns a command's standard output if it succeeded. Otherwise fails with its standard error, joined into one line.
fn successful_stdout(Output { status, stdout, stderr }: Output) -> Result<String> {
    let stderr = String::from_utf8_lossy(&stderr);
    ensure!(status.success(), "{} ({status})", stderr.split_whitespace().collect::<Vec<_>>().join(" "));
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Splits a command line at its spaces. No shell reads it, and it has no quoting.
pub(super) fn parse(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = command(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// Runs a command line that must succeed, and returns its standard output.
pub(super) async fn run(line: &str) -> Result<String> {
    run_checked(&mut parse(line), NO_INPUT).await
}

/// Applies an nftables script atomically.
pub(super) async fn nft(script: &str) -> Result<()> {
    run_checked(&mut parse("nft -f -"), script).await.map(drop)
}

/// Runs `ip` with these arguments, and returns the objects that it lists.
pub(super) async fn ip(words: &str) -> Result<Vec<Value>> {
    serde_json::from_str(&run(&format!("ip -json {words}")).await?).with_context(|| format!("read `ip {words}`"))
}
