//! `security status`: checks how the endpoints are protected, and the files of a member on this machine.
//!
//! It connects to the endpoints that the user names, and to nothing else.

mod endpoint;
mod files;
mod lockout;

use crate::call::Call;
use crate::exit::{BAD_CONNECTION, BAD_FEATURE, ERROR, Exit};
use crate::finding::{Finding, Severity, checklist};
use crate::output::{out, say_json};
use crate::session::{self, etcdctl_message};
use crate::style;
use futures_util::future::join_all;
use lockout::Clients;
use mechi_client::{Client, Config, without_password};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    call.read_environment().await?;
    let format = match call.flags.text("output") {
        "" => call.flags.text("write-out"),
        given => given,
    };
    if !["simple", "json"].contains(&format) {
        return Err(Exit::new(BAD_FEATURE, format!("{format} is not supported as output format")));
    }
    let is_json = format == "json";

    let config = session::config(call).await?.request_timeout(call.flags.duration("command-timeout"));
    // Creating a client checks the endpoints and reads the certificates.
    Client::lazy(config.clone()).map_err(|error| Exit::new(BAD_CONNECTION, etcdctl_message(&error)))?;

    // If the user names files but no endpoints, check only the files.
    let has_files = path_flag(call, "data-dir").is_some() || path_flag(call, "certs-dir").is_some();
    let checks_endpoints = !has_files || call.flags.changed("endpoints");
    let mut findings = if checks_endpoints { check_endpoints(&config).await } else { Vec::new() };
    findings.extend(check_files(call));

    if is_json {
        say_json(checklist::lines(&findings));
    } else {
        out(checklist::text(&findings, style::allowed(&std::io::stdout())));
    }

    if findings.iter().any(|finding| finding.severity == Severity::Critical) {
        return Err(Exit::silent(ERROR));
    }
    if findings.iter().any(endpoint::is_unknown) {
        return Err(Exit::new(ERROR, "not all checks could be made"));
    }
    Ok(())
}

/// Checks all endpoints at once. The findings are in the order of the endpoints.
async fn check_endpoints(config: &Config) -> Vec<Finding> {
    let observations = join_all(config.endpoints.iter().map(|url| endpoint::observe(config, url))).await;
    let clients = Clients::of(observations.iter().flatten().filter_map(endpoint::Observation::visit));

    let mut findings = Vec::new();
    for (url, observation) in config.endpoints.iter().zip(&observations) {
        let of_endpoint = match observation {
            Ok(seen) => endpoint::judge(&without_password(url), seen, &clients),
            Err(finding) => vec![finding.clone()],
        };
        for finding in of_endpoint {
            // Each endpoint lists all members, so findings can repeat.
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    findings
}

fn check_files(call: &Call) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(path) = path_flag(call, "data-dir") {
        findings.extend(files::data_dir(path));
    }
    if let Some(path) = path_flag(call, "certs-dir") {
        findings.extend(files::certs_dir(path));
    }
    if let Some(path) = path_flag(call, "key") {
        findings.extend(files::certificates(path));
    }
    findings
}

fn path_flag<'a>(call: &'a Call, flag: &str) -> Option<&'a Path> {
    let path = call.flags.bytes(flag);
    (!path.is_empty()).then(|| Path::new(OsStr::from_bytes(path)))
}
