//! `security status`: checks how the endpoints are protected, and the files of a member on this machine.
//!
//! It connects to the endpoints that the user names, and to nothing else.

pub(super) mod endpoint;
mod files;
pub(super) mod probe;
pub(super) mod report;

use crate::call::Call;
use crate::exit::{BAD_CONNECTION, BAD_FEATURE, ERROR, Exit};
use crate::output::out;
use crate::session::{self, words};
use crate::style;
use mechi_client::Client;
use report::{Finding, Verdict};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::task::JoinSet;

pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    call.read_environment()?;
    let format = match call.flags.text("output") {
        "" => call.flags.text("write-out"),
        given => given,
    };
    if !["simple", "json"].contains(&format) {
        return Err(Exit::new(BAD_FEATURE, format!("{format} is not supported as output format")));
    }
    let is_json = format == "json";
    let config = session::config(call).await?;
    // Checks the endpoints and reads the certificates.
    Client::lazy(config.clone()).map_err(|error| Exit::new(BAD_CONNECTION, words(&error)))?;
    let path = |flag: &str| {
        let path = call.flags.bytes(flag);
        (!path.is_empty()).then(|| Path::new(OsStr::from_bytes(path)))
    };
    // With files alone, the default endpoint is left alone.
    let has_files = path("data-dir").or(path("certs-dir")).is_some();
    let files_alone = has_files && !call.flags.changed("endpoints");
    let mut asked = JoinSet::new();
    for (n, endpoint) in config.endpoints.iter().enumerate().filter(|_| !files_alone) {
        let (config, endpoint) = (config.clone(), endpoint.clone());
        asked.spawn(async move { (n, endpoint::check(&config, &endpoint).await) });
    }
    let mut of_endpoints = Vec::new();
    while let Some(checked) = asked.join_next().await {
        of_endpoints.push(checked.expect("no task panics or is aborted"));
    }
    of_endpoints.sort_by_key(|(n, _)| *n);
    let mut findings: Vec<Finding> = Vec::new();
    for finding in of_endpoints.into_iter().flat_map(|(_, findings)| findings) {
        // Each endpoint lists all members, so findings can repeat.
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    findings.extend(path("data-dir").into_iter().flat_map(files::data_dir));
    findings.extend(["certs-dir", "key"].into_iter().filter_map(path).flat_map(files::certificates));
    out(match is_json {
        true => report::json(&findings),
        false => report::text(&findings, style::allowed(&std::io::stdout())),
    });
    let has_failed = findings.iter().any(|finding| finding.verdict == Verdict::Fail);
    if has_failed {
        return Err(Exit::silent(ERROR));
    }
    if findings.iter().any(endpoint::is_unknown) {
        return Err(Exit::new(ERROR, "not all checks could be made"));
    }
    Ok(())
}
