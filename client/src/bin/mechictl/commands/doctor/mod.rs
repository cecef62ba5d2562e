//! `doctor`: what is wrong with a cluster, and what to type next. Its checks also [`explain`] other commands' failures.
//!
//! A failed call rarely names its cause: an expired certificate, a stopped member and a lost quorum all end in a
//! timeout. So the doctor first collects evidence from every member at once, within a fixed time, and then judges it.
//! Each member is asked in two ways: by gRPC, as any client asks, and at `/metrics`, which needs neither a login nor a
//! quorum. The checks do no I/O on the network.
//!
//! - The doctor only reads.
//! - Findings are ordered so that a cause comes before its symptoms; see `finding::Cause`.
//! - A suggested step loses no data unless its text says so.
//! - A check that could not be made is reported as a finding, so the exit code 0 means that the cluster is known to be
//!   healthy.
//!
//! In reading order: `obstacle` (why an endpoint does not answer), `visit` (what one endpoint says), `survey` (what all
//! endpoints say), `finding`, `checks`, `facts` (the summary), `report`, [`explain`].

mod checks;
pub(crate) mod explain;
mod facts;
mod finding;
mod limits;
mod obstacle;
mod report;
mod survey;
mod visit;

use crate::call::Call;
use crate::exit::{BAD_CONNECTION, BAD_FEATURE, ERROR, Exit, bad_args};
use crate::output::{out, say_json};
use crate::printers::Format;
use crate::session::{self, etcdctl_message};
use survey::Survey;

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("doctor takes no arguments: name the members with --endpoints"));
    }
    call.read_environment().await?;
    let printer = call.printer()?;
    if !matches!(printer.format, Format::Simple | Format::Json) {
        return Err(Exit::new(BAD_FEATURE, "--write-out must be simple or json for this command"));
    }

    let time_max = call.flags.duration("command-timeout");
    if time_max.is_zero() {
        return Err(bad_args("--command-timeout must be above 0: it bounds the doctor's run"));
    }

    let config = session::config(call).await?;
    let metrics_urls: Vec<&str> = mechi_text::list(call.flags.text("metrics-urls")).collect();
    let survey = Survey::take(config, &metrics_urls, time_max).await;
    let mut survey = survey.map_err(|error| Exit::new(BAD_CONNECTION, etcdctl_message(&error)))?;
    survey.add_details().await;

    let findings = checks::all(&survey, &call.invocation);
    match printer.format {
        Format::Json => say_json(report::json(&findings, &survey)),
        _ => out(report::text(&findings, &survey, printer.terminal)),
    }
    if findings.is_empty() { Ok(()) } else { Err(Exit::silent(ERROR)) }
}
