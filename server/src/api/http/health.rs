//! Health checks: `/health` for load balancers, and the probes `/livez` and `/readyz` for Kubernetes.
//!
//! `/health` responds with JSON that contains the first reason for a failure. A probe runs a list of named checks, and
//! reports each on a line. `?exclude=NAME` skips a check, and a path such as `/readyz/NAME` runs only that check.
//!
//! Paths, parameters and texts follow `server/etcdserver/api/etcdhttp/health.go` of etcd.

use super::responses::{json, method_not_allowed, not_found, plain_text};
use super::state::{Member, Shared};
use crate::telemetry::metrics::Metrics;
use axum::Router;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::any;
use http::Method;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb::AlarmType;

/// The reason for a failed check before the member serves clients.
const STARTING: &str = "the member is starting";

/// A probe of Kubernetes.
#[derive(Clone, Copy)]
struct Probe {
    /// Its path without the slash, and its label in the metrics.
    name: &'static str,
    checks: &'static [Check],
}

const LIVEZ: Probe = Probe { name: "livez", checks: &[Check::SerializableRead] };

const READYZ: Probe = Probe {
    name: "readyz",
    checks: &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner],
};

impl Probe {
    fn find_check(self, name: &str) -> Option<Check> {
        self.checks.iter().copied().find(|check| check.name() == name)
    }
}

/// One check of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    /// Runs the check. The error is the reason that the response shows.
    async fn run(self, member: &Member) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let is_corrupt = (member.status)().alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
                if is_corrupt { Err("alarm activated: CORRUPT".into()) } else { Ok(()) }
            }
            // A failure of `/livez` causes a restart, which would not help a member that is still starting.
            Self::SerializableRead if (member.is_starting)() => Ok(()),
            Self::SerializableRead => check_read(member, Consistency::Serializable).await,
            Self::LinearizableRead => check_read(member, Consistency::Linearizable).await,
            Self::NonLearner if (member.status)().is_learner => Err("not supported for learner".into()),
            Self::NonLearner => Ok(()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Serializable,
    Linearizable,
}

pub(super) fn routes() -> Router<Shared> {
    Router::new().route("/health", any(health)).merge(probe_routes(LIVEZ)).merge(probe_routes(READYZ))
}

fn probe_routes(probe: Probe) -> Router<Shared> {
    let all_checks =
        move |method: Method, query: RawQuery, state: State<Shared>| serve_probe(probe, None, method, query, state);
    let one_check = move |method: Method, Path(name): Path<String>, query: RawQuery, state: State<Shared>| {
        serve_probe(probe, Some(name), method, query, state)
    };

    let path = format!("/{}", probe.name);
    Router::new().route(&path, any(all_checks)).route(&format!("{path}/{{check}}"), any(one_check))
}

/// Serves `/health`.
async fn health(method: Method, RawQuery(query): RawQuery, State(shared): State<Shared>) -> Response {
    if method != Method::GET {
        return method_not_allowed().await;
    }

    let query = query.unwrap_or_default();
    let excluded_alarms = query_values(&query, "exclude");
    let is_serializable = query_values(&query, "serializable").first() == Some(&"true");
    let consistency = if is_serializable { Consistency::Serializable } else { Consistency::Linearizable };

    match check_health(&shared.member, &excluded_alarms, consistency).await {
        Ok(()) => {
            shared.metrics.server.health_success.inc();
            json(r#"{"health":"true","reason":""}"#)
        }
        Err(reason) => {
            shared.metrics.server.health_failures.inc();
            let body = serde_json::json!({ "health": "false", "reason": reason });
            plain_text(StatusCode::SERVICE_UNAVAILABLE, format!("{body}\n"))
        }
    }
}

/// Fails with the first reason why the member is not healthy: an alarm, no leader, or a failed read.
async fn check_health(member: &Member, excluded_alarms: &[&str], consistency: Consistency) -> Result<(), String> {
    let status = (member.status)();
    if let Some(reason) = status.why_stepped_out().filter(|_| consistency == Consistency::Linearizable) {
        return Err(reason);
    }
    for alarm in &status.alarms {
        let name = alarm.alarm().as_str_name();
        if matches!(alarm.alarm(), AlarmType::Nospace | AlarmType::Corrupt) && !excluded_alarms.contains(&name) {
            return Err(format!("ALARM {name}"));
        }
    }

    if consistency == Consistency::Linearizable && status.leader == 0 {
        return Err("RAFT NO LEADER".into());
    }
    check_read(member, consistency).await.map_err(|reason| format!("RANGE ERROR:{reason}"))
}

/// Reads one key. Fails without trying if the disk hangs. A linearizable read also fails unless clients are served.
async fn check_read(member: &Member, consistency: Consistency) -> Result<(), String> {
    let status = (member.status)();
    let is_serializable = consistency == Consistency::Serializable;
    if let Some(reason) = status.why_stepped_out().filter(|_| !is_serializable).or(status.hung_disk) {
        return Err(reason);
    }

    (member.read)(is_serializable).await.map_err(|error| match error {
        Error::Stopped if (member.is_starting)() => STARTING.into(),
        error => error.to_string(),
    })?;

    // A member that has a quorum may still be publishing its URLs, or waiting for its promotion.
    if !is_serializable && !(member.serves_clients)() {
        return Err(STARTING.into());
    }
    Ok(())
}

/// Serves a probe. If the path names a check, only that check runs. Otherwise all checks run, except those that the
/// query excludes.
async fn serve_probe(
    probe: Probe,
    only_check: Option<String>,
    method: Method,
    RawQuery(query): RawQuery,
    State(shared): State<Shared>,
) -> Response {
    let query = query.unwrap_or_default();
    let excluded = query_values(&query, "exclude");
    let checks: Vec<Check> = match &only_check {
        Some(name) => match probe.find_check(name) {
            Some(check) => vec![check],
            None => return not_found().await,
        },
        None => probe.checks.iter().copied().filter(|check| !excluded.contains(&check.name())).collect(),
    };
    if method != Method::GET {
        return method_not_allowed().await;
    }
    for &name in &excluded {
        if probe.find_check(name).is_none() {
            tracing::warn!(check = name, "some health checks cannot be excluded");
        }
    }

    let mut report = String::new();
    let mut has_failed = false;
    for check in checks {
        let result = check.run(&shared.member).await;
        record(&shared.metrics, probe, check, result.is_ok());
        match result {
            Ok(()) => report.push_str(&format!("[+]{} ok\n", check.name())),
            Err(reason) => {
                has_failed = true;
                report.push_str(&format!("[-]{} failed: {reason}\n", check.name()));
            }
        }
    }

    if has_failed {
        tracing::warn!(path = probe.name, reason = report, "health check error");
        return plain_text(StatusCode::SERVICE_UNAVAILABLE, report);
    }
    let body = if query_has_key(&query, "verbose") { report + "ok\n" } else { "ok\n".into() };
    plain_text(StatusCode::OK, body)
}

/// Records the result of a check in the metrics.
fn record(metrics: &Metrics, probe: Probe, check: Check, has_passed: bool) {
    let status = if has_passed { "success" } else { "error" };
    metrics.server.healthcheck.with_label_values(&[probe.name, check.name()]).set(i64::from(has_passed));
    metrics.server.healthchecks_total.with_label_values(&[probe.name, check.name(), status]).inc();
}

/// All non-empty values of `key` in a query. Escapes are not decoded, since no expected value needs one.
fn query_values<'a>(query: &'a str, key: &str) -> Vec<&'a str> {
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    pairs.filter(|(name, value)| *name == key && !value.is_empty()).map(|(_, value)| value).collect()
}

/// Whether a query has `key`, with or without a value.
fn query_has_key(query: &str, key: &str) -> bool {
    query.split('&').any(|pair| pair.split('=').next() == Some(key))
}
