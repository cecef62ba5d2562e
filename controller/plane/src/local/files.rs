//! The files of `up` and `test`: kubeconfigs, and the folder of `--data-dir`.

use anyhow::{Context as _, Result, bail, ensure};
use mechi_kubernetes::yaml;
use mechi_model::json::Json;
use mechi_node::files::{replace, try_lock};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Marks a folder as a control plane's, and keeps a second `up` out of it.
const LOCK: &str = "mechi-control.lock";

/// Writes a file that only its owner can read. It never replaces one, which may be the user's own kubeconfig.
pub(super) fn write_new(path: &Path, text: &str) -> Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    if file.as_ref().is_err_and(|error| error.kind() == ErrorKind::AlreadyExists) {
        bail!(
            "{} exists: name another file, or delete it if a control plane that was killed has left it",
            path.display()
        );
    }
    file.and_then(|mut file| file.write_all(text.as_bytes())).with_context(|| format!("create {}", path.display()))
}

/// Writes a kubeconfig that outlives this process. An existing one is only updated, and only if an earlier start wrote
/// it, so that what the user has added stays. With `is_own`, any other file is replaced.
pub(super) fn keep_kubeconfig(path: &Path, text: &str, is_own: bool) -> Result<()> {
    let old = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return replace(path, text),
        old => old.with_context(|| format!("read {}", path.display()))?,
    };
    let (mut old, new) = (yaml::to_json(&old).unwrap_or_default(), serde_json::from_str::<serde_json::Value>(text)?);
    let (cluster, user) = (&new["clusters"][0], &new["users"][0]);
    let is_earlier = old.items("users").iter().any(|one| one.at("user.token") == user.at("user.token"));
    match old.items_mut("clusters").iter_mut().find(|one| is_earlier && one["name"] == cluster["name"]) {
        Some(same) if same == cluster => Ok(()),
        Some(moved) => {
            cluster.clone_into(moved);
            replace(path, &format!("{old:#}\n"))
        }
        None if is_own => replace(path, text),
        None => bail!("{} exists, and is not this control plane's kubeconfig: name another file", path.display()),
    }
}

/// The folder of `--data-dir`.
pub(super) struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the folder if necessary, and locks it.
    ///
    /// - Errors: it holds something else, or is in use.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let (path, shown) = (std::path::absolute(path)?, path.display());
        DirBuilder::new().recursive(true).mode(0o700).create(&path).with_context(|| format!("create {shown}"))?;
        let names = std::fs::read_dir(&path).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
        let names: Vec<_> = names.with_context(|| format!("list {shown}"))?;
        let has_store = path.join("store").join(super::members::PLAN).exists();
        let is_own =
            has_store || names.iter().any(|name| name == LOCK) || names.iter().all(|name| name == "lost+found");
        ensure!(is_own, "{shown} is not empty, and not the --data-dir of a control plane: name another folder");
        let lock = try_lock(&path.join(LOCK))?.with_context(|| {
            format!("another `mechi-control up` uses {shown}; a second API server takes its --endpoints instead")
        })?;
        let folder = Self { path, _lock: lock };
        // A new store would silently be another cluster.
        ensure!(
            !folder.path.join("address").try_exists()? || has_store,
            "{} is missing: put it back, or name a new --data-dir, with --restore for a backup",
            if folder.store().exists() { folder.store().join(super::members::PLAN) } else { folder.store() }.display()
        );
        Ok(folder)
    }

    pub(super) fn store(&self) -> PathBuf {
        self.path.join("store")
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.path.join("kubeconfig")
    }

    /// The API's address at the last start.
    pub(super) fn address(&self) -> Result<Option<SocketAddr>> {
        let path = self.path.join("address");
        let read = || match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => anyhow::Ok(None),
            text => Ok(Some(text?.trim().parse()?)),
        };
        read().with_context(|| format!("read {}; --listen replaces it", path.display()))
    }

    /// Records how clients reach the API and the store.
    pub(super) fn record(&self, address: SocketAddr, endpoints: &[String]) -> Result<()> {
        replace(&self.path.join("address"), &format!("{address}\n"))?;
        replace(&self.path.join("endpoints"), &format!("{}\n", endpoints.join(",")))
    }
}
