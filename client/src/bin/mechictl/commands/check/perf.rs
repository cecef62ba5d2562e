//! `check perf`: writes at a constant rate for a minute.

use super::load::{Load, Pace, Stats};
use super::{Size, bar, compact, defragment, delete, has_keys, load, say_errors};
use crate::call::Call;
use crate::commands::lock::interrupted;
use crate::exit::{ERROR, Exit, INVALID_INPUT};
use crate::output::say;
use crate::session::Session;
use mechi_text::quote::quote;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::Instant;

const SECONDS: u64 = 60;
/// The fraction of the requested write rate that a cluster must exceed to pass.
const RATE_MIN: f64 = 0.9;
const SLOWEST_SECONDS_MAX: f64 = 0.5;
const DEVIATION_SECONDS_MAX: f64 = 0.1;

struct Model {
    puts_per_second: u32,
    client_count: usize,
}

fn model(size: Size) -> Model {
    match size {
        Size::Small => Model { puts_per_second: 150, client_count: 50 },
        Size::Medium => Model { puts_per_second: 1000, client_count: 200 },
        Size::Large => Model { puts_per_second: 8000, client_count: 500 },
        Size::ExtraLarge => Model { puts_per_second: 15000, client_count: 1000 },
    }
}

pub(in crate::commands) async fn run(call: &mut Call) -> Result<(), Exit> {
    let Model { puts_per_second, client_count } = model(Size::parse(call.flags.text("load"))?);
    let prefix = call.flags.bytes("prefix").to_vec();

    let session = Session::open(call).await?;
    let clients = session.separate_clients(client_count)?;
    if has_keys(&session, &prefix).await? {
        let plain = String::from_utf8_lossy(&prefix);
        let why = format!("prefix {} has keys. Delete with 'etcdctl del --prefix {plain}' first", quote(&prefix));
        return Err(Exit::new(INVALID_INPUT, why));
    }

    let begun = Instant::now();
    let load = Load {
        prefix: prefix.clone(),
        key_bytes: 256,
        value_bytes: 1024,
        requests_max: u64::MAX,
        end: Some(begun + Duration::from_secs(SECONDS)),
        pace: Some(Pace::new(puts_per_second)),
    };
    let writing = load::run(clients, load, Arc::new(AtomicU64::new(0)));
    let interruption = interrupted()?;
    let stats = tokio::select! {
        stats = bar::until(SECONDS, "s", || begun.elapsed().as_secs().min(SECONDS), writing) => stats,
        () = interruption => {
            clean_up(&session, &prefix, false).await?;
            return Err(Exit::new(ERROR, "interrupted"));
        }
    };

    let is_clean = clean_up(&session, &prefix, call.flags.on("auto-compact")).await?;
    if call.flags.on("auto-defrag") {
        defragment(&session).await?;
    }

    judge(&stats, puts_per_second)?;
    if !is_clean {
        return Err(Exit::new(ERROR, format!("the keys of this check are still below {}", quote(&prefix))));
    }
    Ok(())
}

/// Prints a line for each criterion, and fails unless all are met.
fn judge(stats: &Stats, puts_per_second: u32) -> Result<(), Exit> {
    let has_no_errors = say_errors(stats).is_ok();

    let rounded_up_rate = stats.per_second() as u64 + 1;
    let keeps_up = stats.per_second() / f64::from(puts_per_second) > RATE_MIN;
    let label = if keeps_up { "PASS: Throughput is" } else { "FAIL: Throughput too low:" };
    say!("{label} {rounded_up_rate} writes/s");

    let slowest = stats.slowest();
    let is_quick = slowest <= SLOWEST_SECONDS_MAX;
    let label = if is_quick { "PASS: Slowest request took" } else { "Slowest request took too long:" };
    say!("{label} {slowest:.6}s");

    let deviation = stats.deviation();
    let is_steady = deviation <= DEVIATION_SECONDS_MAX;
    let label = if is_steady { "PASS: Stddev is" } else { "Stddev too high:" };
    say!("{label} {deviation:.6}s");

    if has_no_errors && keeps_up && is_quick && is_steady {
        say!("PASS");
        Ok(())
    } else {
        say!("FAIL");
        Err(Exit::silent(ERROR))
    }
}

/// Deletes the written keys, and compacts if `should_compact` is set. A failed deletion returns `Ok(false)` instead of
/// an error, so that the caller still prints the measurements.
async fn clean_up(session: &Session, prefix: &[u8], should_compact: bool) -> Result<bool, Exit> {
    let revision = match delete(&session.client, prefix).await {
        Ok(revision) => revision,
        Err(error) => {
            say!("FAIL: Cleanup failed during key deletion: ERROR({})", session.error_message(&error));
            return Ok(false);
        }
    };

    if should_compact {
        compact(session, revision).await?;
    }
    Ok(true)
}
