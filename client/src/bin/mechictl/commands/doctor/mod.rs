//! `doctor`: what is wrong with a cluster, and what to type next. Its checks also [`explain`] other commands' failures.
//!
//! A failed call rarely names its cause: an expired certificate, a stopped member and a lost quorum all end in a
//! timeout. So the doctor first takes a [survey](crate::survey) of all members, and then judges it. The checks do no
//! I/O on the network.
//!
//! - The doctor only reads.
//! - It judges the cluster's service too: a cluster whose clients all fail is not healthy.
//! - Findings are ordered so that a cause comes before its symptoms; see [`Check`](crate::finding::Check).
//! - A check that could not be made is reported as a finding, and so is a restart that is under way. So the exit code 0
//!   means that the cluster is known to be healthy.
//!
//! In reading order: `checks`, `facts` (the summary), `report`, [`explain`].

mod checks;
pub(crate) mod explain;
mod facts;
mod limits;
mod report;

use crate::call::Call;
use crate::exit::{BAD_CONNECTION, BAD_FEATURE, ERROR, Exit, bad_args};
use crate::finding::Finding;
use crate::output::{out, say_json};
use crate::printers::Format;
use crate::session::{self, etcdctl_message};
use crate::survey::Surveyor;
use tokio::time::Instant;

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
    let deadline = Instant::now() + time_max.mul_f64(0.95);
    let surveyor = Surveyor::new(config, &metrics_urls, time_max);
    let mut survey = surveyor.map_err(|error| Exit::new(BAD_CONNECTION, etcdctl_message(&error)))?.survey().await;
    let measures_space = true;
    survey.add_details(deadline, measures_space).await;

    let findings = checks::all(&survey, &call.invocation);
    match printer.format {
        Format::Json => say_json(report::json(&findings, &survey)),
        _ => out(report::text(&findings, &survey, printer.terminal)),
    }
    if findings.is_empty() { Ok(()) } else { Err(Exit::silent(ERROR)) }
}

/// The findings for a view that asks again and again. It measures the space only if a finding depends on that.
pub(super) async fn findings(surveyor: &Surveyor, ctl: &str) -> Vec<Finding> {
    let mut survey = surveyor.survey().await;
    let measures_space = checks::space::needs_measuring(&survey);
    survey.add_details(Instant::now() + surveyor.visit_time_limit(), measures_space).await;
    checks::all(&survey, ctl)
}
