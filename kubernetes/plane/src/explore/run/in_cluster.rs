//! Runs the operator with a pod's configuration, for `--in-cluster`.
//!
//! Clients read that configuration from a fixed path below `/var/run`. The operator therefore gets a mount namespace
//! with a `/var/run` of its own, which links to the machine's other entries there. Nothing changes outside of it.

use super::bed::Account;
use crate::local::files::write_new;
use anyhow::{Context as _, Result, ensure};
use std::ffi::OsStr;
use std::path::Path;
use tokio::process::Command;

/// The shell script that sets up the namespace. `$1` is the folder with the service account's files, and `$2` is the
/// operator's script.
const PRELUDE: &str = r#"set -e
new=$1/run
mkdir -p "$new"
mount -n -t tmpfs tmpfs "$new"
mkdir -p "$new/.host" "$new/secrets/kubernetes.io"
ln -s "$1" "$new/secrets/kubernetes.io/serviceaccount"
for path in /var/run/*; do
  name=${path##*/}
  [ "$name" = secrets ] || ln -s ".host/$name" "$new/$name"
done
mount -n --rbind /var/run "$new/.host"
mount -n --move "$new" /var/run
exec sh -c "$2""#;

/// Checks that this machine allows the namespace.
pub(crate) async fn check() -> Result<()> {
    const NEEDS: &str = "--in-cluster needs Linux with the program unshare, and root or user namespaces";

    let folder = tempfile::tempdir().context("make a temporary folder")?;
    let output = unshared(folder.path(), OsStr::new("true")).output().await.context(NEEDS)?;
    ensure!(output.status.success(), "{NEEDS}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Writes the account's files into a new folder, and returns the command that runs the script with them.
pub(super) fn shell(script: &OsStr, folder: &Path, account: &Account, authority: &str) -> Result<Command> {
    std::fs::create_dir(folder).with_context(|| format!("create {}", folder.display()))?;
    write_new(&folder.join("token"), &account.token)?;
    write_new(&folder.join("ca.crt"), authority)?;
    write_new(&folder.join("namespace"), "default")?;

    let mut command = unshared(folder, script);
    command.env("KUBERNETES_SERVICE_HOST", account.address.ip().to_string());
    command.env("KUBERNETES_SERVICE_PORT", account.address.port().to_string());
    Ok(command)
}

fn unshared(folder: &Path, script: &OsStr) -> Command {
    let mut command = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.args(["--mount", "--propagation=private", "sh", "-c", PRELUDE, "sh"]).arg(folder).arg(script);
    command
}
