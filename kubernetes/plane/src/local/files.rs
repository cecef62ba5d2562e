//! The files of `up` and `test`: kubeconfigs, and the folder of `--data-dir`.
//!
//! The user names these paths, and a mistake must not destroy a real cluster's kubeconfig or fill a foreign folder. So
//! an existing file or folder is only changed if its content shows that a control plane wrote it.

use super::members::STORE_MARKER;
use crate::limits::NODES_MAX;
use anyhow::{Context as _, Result, bail, ensure};
use mechi_kubernetes::yaml;
use mechi_model::json::Json;
use mechi_node::files::{replace, try_lock};
use serde_json::Value;
use std::ffi::OsString;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// Marks a folder as a control plane's, and keeps a second `up` out of it.
const LOCK: &str = "mechi-control.lock";

/// Holds the API's address. It is written once the store serves, so it also proves that the folder had a store.
const ADDRESS: &str = "address";

/// Holds the number of simulated nodes.
const NODE_COUNT: &str = "nodes";

/// Writes a file that only its owner can read. Fails if the file exists, since it may be the user's own kubeconfig.
pub(crate) fn write_new(path: &Path, text: &str) -> Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    if file.as_ref().is_err_and(|error| error.kind() == ErrorKind::AlreadyExists) {
        bail!(
            "{} exists: name another file, or delete it if a control plane that was killed has left it",
            path.display()
        );
    }
    file.and_then(|mut file| file.write_all(text.as_bytes())).with_context(|| format!("create {}", path.display()))
}

/// Writes a kubeconfig that outlives this process.
///
/// If an earlier start wrote the file, only the cluster's entry is updated, so the user's additions stay. Any other
/// existing file is an error, unless `may_replace` is set.
pub(super) fn keep_kubeconfig(path: &Path, text: &str, may_replace: bool) -> Result<()> {
    let old_bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return replace(path, text),
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    let mut old = yaml::to_json(&old_bytes).unwrap_or_default();
    let new: Value = serde_json::from_str(text)?;

    // The administrator's token persists in the store, so it identifies this control plane.
    let token = new["users"][0].at("user.token");
    let has_token = old.items("users").iter().any(|user| user.at("user.token") == token);
    let new_cluster = &new["clusters"][0];
    let old_cluster = old.items_mut("clusters").iter_mut().find(|cluster| cluster["name"] == new_cluster["name"]);

    match old_cluster.filter(|_| has_token) {
        Some(old_cluster) if old_cluster == new_cluster => Ok(()),
        Some(old_cluster) => {
            new_cluster.clone_into(old_cluster);
            replace(path, &format!("{old:#}\n"))
        }
        None if may_replace => replace(path, text),
        None => bail!("{} exists, and is not this control plane's kubeconfig: name another file", path.display()),
    }
}

/// The locked folder of `--data-dir`.
pub(super) struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Creates the folder if necessary, and locks it.
    ///
    /// # Errors
    ///
    /// The folder holds another program's files, is in use, or has lost its store.
    pub(super) fn open(given: &Path) -> Result<Self> {
        let shown = given.display();
        let path = std::path::absolute(given)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&path).with_context(|| format!("create {shown}"))?;

        let names = file_names(&path).with_context(|| format!("list {shown}"))?;
        let store = path.join("store");
        let has_store = store.join(STORE_MARKER).exists();
        let is_own = has_store || names.iter().any(|name| name == LOCK);
        let is_empty = names.iter().all(|name| name == "lost+found");
        ensure!(
            is_own || is_empty,
            "{shown} is not empty, and not the --data-dir of a control plane: name another folder"
        );

        let lock = try_lock(&path.join(LOCK))?.with_context(|| {
            format!("another `mechi-control up` uses {shown}; a second API server takes its --endpoints instead")
        })?;

        // Creating a new store here would silently replace the cluster with an empty one.
        let had_store = path.join(ADDRESS).try_exists()?;
        if had_store && !has_store {
            let missing = if store.exists() { store.join(STORE_MARKER) } else { store };
            bail!(
                "{} is missing: put it back, or name a new --data-dir, with --restore for a backup",
                missing.display()
            );
        }
        Ok(Self { path, _lock: lock })
    }

    pub(super) fn store(&self) -> PathBuf {
        self.path.join("store")
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.path.join("kubeconfig")
    }

    /// Returns the API's address at the last start.
    pub(super) fn address(&self) -> Result<Option<SocketAddr>> {
        self.read_setting(ADDRESS, "--listen", |text| Ok(text.parse()?))
    }

    /// Returns the number of simulated nodes at the last start.
    pub(super) fn node_count(&self) -> Result<Option<u32>> {
        self.read_setting(NODE_COUNT, "--nodes", |text| {
            let count: u32 = text.parse()?;
            ensure!(count as usize <= NODES_MAX, "{count} is more than {NODES_MAX}");
            Ok(count)
        })
    }

    /// Reads the file that keeps the value of a flag; `None` if it is missing.
    fn read_setting<T>(&self, name: &str, flag: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Option<T>> {
        let path = self.path.join(name);
        let context = || format!("read {}; {flag} replaces it", path.display());
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(context)?,
        };
        Ok(Some(parse(text.trim()).with_context(context)?))
    }

    /// Records how clients reach the API and the store, and the number of simulated nodes.
    pub(super) fn record(&self, address: SocketAddr, endpoints: &[String], node_count: u32) -> Result<()> {
        replace(&self.path.join(NODE_COUNT), &format!("{node_count}\n"))?;
        replace(&self.path.join(ADDRESS), &format!("{address}\n"))?;
        replace(&self.path.join("endpoints"), &format!("{}\n", endpoints.join(",")))
    }
}

fn file_names(folder: &Path) -> std::io::Result<Vec<OsString>> {
    std::fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect()
}
