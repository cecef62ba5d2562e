//! Finds and merges kubeconfigs by kubectl's rules.

use anyhow::{Context as _, Error, Result, bail, ensure};
use mechi_kubernetes::yaml;
use mechi_model::json::Json;
use serde_json::Value;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The fields that hold file paths. A relative path is resolved against the kubeconfig file that contains it.
const FILE_FIELDS: [&str; 4] = ["certificate-authority", "client-certificate", "client-key", "tokenFile"];

/// One or more kubeconfig files. If several define the same setting or entry, the first wins. Missing files are
/// skipped.
pub struct Kubeconfig {
    paths: Vec<PathBuf>,
}

/// The cluster and the user that a context names. The paths in them are resolved.
pub(crate) struct Context {
    pub(crate) cluster: Value,
    pub(crate) user: Value,
}

/// One parsed file.
struct File<'a> {
    path: &'a Path,
    config: Value,
}

impl Kubeconfig {
    /// A single file.
    pub fn at(path: impl Into<PathBuf>) -> Self {
        Self { paths: vec![path.into()] }
    }

    /// Returns the file given with `--kubeconfig`, or else the files listed in the variable KUBECONFIG.
    pub fn named(flag: Option<PathBuf>) -> Option<Self> {
        if let Some(path) = flag {
            return Some(Self::at(path));
        }
        let variable = std::env::var_os("KUBECONFIG")?;
        let paths: Vec<_> = std::env::split_paths(&variable).filter(|path| !path.as_os_str().is_empty()).collect();
        if paths.is_empty() { None } else { Some(Self { paths }) }
    }

    /// The default file, if it exists.
    pub fn in_home() -> Option<Self> {
        let path = Path::new(&std::env::var_os("HOME")?).join(".kube/config");
        path.exists().then(|| Self::at(path))
    }

    /// Reads the files, and looks up the current context.
    pub(crate) fn current_context(&self) -> Result<Context> {
        let mut files = Vec::new();
        for path in &self.paths {
            if let Some(config) = read(path).with_context(|| path.display().to_string())? {
                files.push(File { path, config });
            }
        }
        ensure!(!files.is_empty(), "there is no such file");

        let name = files.iter().map(|file| file.config.text("current-context")).find(|name| !name.is_empty());
        let context = find_section(&files, "context", name.context("it has no current-context")?)?;
        Ok(Context {
            cluster: find_section(&files, "cluster", context.text("cluster"))?,
            user: find_section(&files, "user", context.text("user"))?,
        })
    }
}

/// Parses a file in UTF-8 or UTF-16; `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Value>> {
    match std::fs::read(path) {
        Ok(bytes) => yaml::to_json(bytes).map(Some).map_err(Error::msg),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Finds the first context, cluster or user of this name.
fn find_section(files: &[File<'_>], kind: &str, name: &str) -> Result<Value> {
    for file in files {
        let entries = file.config.items(&format!("{kind}s"));
        if let Some(entry) = entries.iter().find(|entry| entry.text("name") == name) {
            return Ok(with_resolved_paths(entry[kind].clone(), file.path));
        }
    }
    bail!("it has no {kind} {name:?}")
}

fn with_resolved_paths(mut section: Value, kubeconfig: &Path) -> Value {
    let folder = kubeconfig.with_file_name("");
    for field in FILE_FIELDS {
        let path = section.text(field);
        if !path.is_empty() {
            section.set(field, folder.join(path).display().to_string());
        }
    }
    section
}

/// Shows the paths separated by colons, as in KUBECONFIG.
impl std::fmt::Display for Kubeconfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let paths: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
        f.write_str(&paths.join(":"))
    }
}
