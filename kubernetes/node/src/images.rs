//! Provides container images without a registry: builds two images from the machine's busybox, and loads the user's
//! image archives.

use super::layout::RUNTIME_FOLDER;
use super::limits::{CONTAINERD_START_TIMEOUT, POLL_INTERVAL};
use super::{host, programs};
use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

/// The image of the container that holds a pod's namespaces.
pub(super) const PAUSE: &str = "localhost/mechi/pause:1";

/// An image with which users can try a first pod.
const BUSYBOX: &str = "localhost/mechi/busybox:1";

/// The archive of both images, in the node's folder.
pub(super) const ARCHIVE: &str = "images.tar";

/// Builds the archive unless it exists. A rebuilt archive would have different digests, so every start would add
/// another copy of the images to containerd's store.
pub(super) async fn make_archive(folder: &Path) -> Result<()> {
    if folder.join(ARCHIVE).try_exists()? {
        return Ok(());
    }

    // Build in a temporary folder and then rename, so that a killed node leaves no partial archive.
    let temporary = tempfile::tempdir_in(folder)?;
    let work = temporary.path();
    let layer_digest = make_layer(work).await?;

    let mut manifest = Vec::new();
    // The pause image runs as an unprivileged user. An empty user means root.
    for (name, file, user) in [(PAUSE, "pause.json", "65535:65535"), (BUSYBOX, "busybox.json", "")] {
        fs::write(work.join(file), image_config(user, &layer_digest).to_string())?;
        manifest.push(json!({"Config": file, "RepoTags": [name], "Layers": ["layer.tar"]}));
    }
    fs::write(work.join("manifest.json"), json!(manifest).to_string())?;

    let mut pack = programs::parse("busybox tar -cf all.tar manifest.json pause.json busybox.json layer.tar");
    programs::run_checked(pack.current_dir(work), programs::NO_INPUT).await?;
    Ok(fs::rename(work.join("all.tar"), folder.join(ARCHIVE))?)
}

/// Writes `layer.tar`, a root file system with busybox and its commands. Returns its SHA-256 in hex.
async fn make_layer(work: &Path) -> Result<String> {
    let busybox = programs::find("busybox").context("busybox is gone")?;
    fs::create_dir_all(work.join("root/bin"))?;
    fs::create_dir(work.join("root/tmp"))?;
    fs::copy(&busybox, work.join("root/bin/busybox"))?;
    for name in programs::run("busybox --list").await?.lines().filter(|name| *name != "busybox") {
        symlink("busybox", work.join("root/bin").join(name))?;
    }
    for (path, mode) in [("root", 0o755), ("root/bin", 0o755), ("root/bin/busybox", 0o755), ("root/tmp", 0o1777)] {
        fs::set_permissions(work.join(path), Permissions::from_mode(mode))?;
    }

    programs::run_checked(programs::parse("busybox tar -C root -cf layer.tar .").current_dir(work), programs::NO_INPUT)
        .await?;
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &fs::read(work.join("layer.tar"))?);
    Ok(data_encoding::HEXLOWER.encode(digest.as_ref()))
}

/// The configuration of an image whose default command sleeps until it gets a signal.
fn image_config(user: &str, layer_digest: &str) -> Value {
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    // The shell reaps the orphans of a pod that shares its PID namespace.
    let command = ["sh", "-c", "trap exit TERM INT; while :; do sleep 1000000 & wait; done"];

    json!({
        "architecture": architecture, "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": command, "User": user},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer_digest}")]},
    })
}

fn ctr(words: &str) -> Command {
    programs::parse(&format!("ctr --address {RUNTIME_FOLDER}/containerd.sock --namespace k8s.io {words}"))
}

/// The command that imports an archive. It unpacks nothing: containerd does so when a container first needs an image.
pub(super) fn import(archive: &Path) -> Command {
    let mut command = ctr("images import --no-unpack");
    command.arg(archive);
    command
}

/// The command `node load`.
pub(super) async fn load(archives: &[PathBuf]) -> Result<()> {
    let open = |path: &PathBuf| File::open(path).with_context(|| format!("open {}", path.display()));
    let files = archives.iter().map(open).collect::<Result<Vec<_>>>()?;
    ensure!(rustix::process::geteuid().is_root(), "only root can load images: run this command with sudo");
    wait_for_containerd().await?;

    for (path, file) in archives.iter().zip(files) {
        let status = import(Path::new("-")).stdin(file).kill_on_drop(true).status().await.context("run ctr")?;
        let path = path.display();
        ensure!(status.success(), "{path} was not loaded; it must be an OCI or Docker archive (`docker save`)");
    }

    let names = programs::run_checked(&mut ctr("images list --quiet"), programs::NO_INPUT).await?;
    for name in names.lines().filter(|name| !name.starts_with("sha256:")) {
        println!("{name}");
    }
    Ok(())
}

/// Waits for containerd's socket. Also checks that a node is running, since a killed node may have left a stale socket.
async fn wait_for_containerd() -> Result<()> {
    let socket = Path::new(RUNTIME_FOLDER).join("containerd.sock");
    let deadline = Instant::now() + CONTAINERD_START_TIMEOUT;
    loop {
        ensure!(host::is_running()?, "no node runs on this machine: start `mechi-control node` first");
        if socket.try_exists()? {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the node's containerd has not started after {CONTAINERD_START_TIMEOUT:?}");
        sleep(POLL_INTERVAL).await;
    }
}
