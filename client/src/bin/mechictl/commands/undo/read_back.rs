//! Reads objects through kube-apiserver, for what the stored bytes cannot tell.
//!
//! It runs `kubectl`, so that every kubeconfig works as it does for the user, with its plugins for credentials.

use super::layout::{NAMESPACES, Place};
use super::objects;
use super::source::retried;
use crate::call::Call;
use crate::limits::{UNDO_API_BYTES_MAX, UNDO_API_TIMEOUT};
use crate::output::complain;
use crate::quoting::{one_line, shown};
use crate::session::Session;
use serde_json::Value;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The API server that `--kubeconfig` names.
pub(super) struct Api {
    kubeconfig: OsString,
}

/// What kubectl has printed.
struct Output {
    objects: Vec<Value>,
    /// Its error messages, if it has failed for any object.
    failure: Option<String>,
}

impl Api {
    /// Reads `--kubeconfig`; `None` if the flag is not given.
    pub(super) fn of(call: &Call) -> Option<Self> {
        let kubeconfig = OsStr::from_bytes(call.flags.bytes("kubeconfig")).to_owned();
        call.flags.changed("kubeconfig").then_some(Self { kubeconfig })
    }

    /// Checks that the API server answers, and keeps its objects below `root` in this store.
    pub(super) async fn check_serves(&self, session: &Session, root: &[u8]) -> Result<(), String> {
        let place = Place { root, resource: NAMESPACES, namespace: b"", name: b"default" };
        let served = self.require(place).await?;
        let stored = retried(session, async || session.client.get(place.key()).await).await;
        let stored =
            stored.map_err(|error| format!("read {}: {}", shown(&place.key()), session.error_message(&error)))?;

        // An encrypted namespace has no uid to compare, and the revisions of two new clusters are often equal.
        let is_same = stored.is_some_and(|stored| {
            let has_revision = served["metadata"]["resourceVersion"].as_str() == Some(&stored.mod_revision.to_string());
            let stored = objects::json(&stored.value);
            has_revision && stored.is_none_or(|stored| stored["metadata"]["uid"] == served["metadata"]["uid"])
        });
        if !is_same {
            return Err(format!("--kubeconfig names another cluster than the one below {}", shown(root)));
        }
        Ok(())
    }

    /// Returns an object that has no namespace, or fails.
    pub(super) async fn require(&self, place: Place<'_>) -> Result<Value, String> {
        let mut objects = self.run(place.resource, &[], &[place.name]).await?.complete()?;
        objects.pop().ok_or_else(|| format!("kubectl has not returned {}", shown(&place.key())))
    }

    /// Returns those of the named objects that the API server can read. It says why the others are missing.
    pub(super) async fn get(&self, resource: &[u8], namespace: &[u8], names: &[&[u8]]) -> Result<Vec<Value>, String> {
        let namespace = [b"--namespace=", namespace].concat();
        let output = self.run(resource, &[&namespace], names).await?;
        if let Some(failure) = &output.failure {
            complain(failure);
        }
        Ok(output.objects)
    }

    /// Returns all objects of a resource.
    pub(super) async fn list(&self, resource: &[u8]) -> Result<Vec<Value>, String> {
        self.run(resource, &[b"--all-namespaces"], &[]).await?.complete()
    }

    async fn run(&self, resource: &[u8], flags: &[&[u8]], names: &[&[u8]]) -> Result<Output, String> {
        let mut command = tokio::process::Command::new("kubectl");
        command.arg("--kubeconfig").arg(&self.kubeconfig).args(["get", "--output=json"]);
        command.args(flags.iter().map(|flag| OsStr::from_bytes(flag)));
        command.arg("--").arg(api_name(resource)).args(names.iter().map(|name| OsStr::from_bytes(name)));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);

        let ran = async {
            let mut child = command.spawn()?;
            let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
            tokio::try_join!(read_all(stdout), read_all(stderr), child.wait())
        };
        let ran = tokio::time::timeout(UNDO_API_TIMEOUT, ran).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let (stdout, stderr, status) = ran.map_err(|error| format!("run kubectl, for --kubeconfig: {error}"))?;

        // It prints one object alone, several as a list, and nothing if it has none.
        let objects = match serde_json::from_slice::<Value>(&stdout) {
            Ok(mut list) if list["kind"] == "List" => list["items"].as_array_mut().map(std::mem::take),
            printed => printed.ok().map(|object| vec![object]),
        };
        let is_complete = status.success() && objects.is_some();
        let failure = (!is_complete).then(|| format!("kubectl: {}", one_line(String::from_utf8_lossy(&stderr).trim())));
        Ok(Output { objects: objects.unwrap_or_default(), failure })
    }
}

impl Output {
    fn complete(self) -> Result<Vec<Value>, String> {
        self.failure.map_or(Ok(self.objects), Err)
    }
}

async fn read_all(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.expect("it is piped").take(UNDO_API_BYTES_MAX).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 == UNDO_API_BYTES_MAX {
        return Err(io::Error::other(format!("it prints more than {UNDO_API_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// The name by which kubectl knows a resource that has this name in the store.
fn api_name(resource: &[u8]) -> String {
    match &*String::from_utf8_lossy(resource) {
        "services/specs" => "services".to_owned(),
        "services/endpoints" => "endpoints".to_owned(),
        "minions" => "nodes".to_owned(),
        "controllers" => "replicationcontrollers".to_owned(),
        name => name.split_once('/').map_or_else(|| name.to_owned(), |(group, plural)| format!("{plural}.{group}")),
    }
}
