//! The line that a member logs when it starts. It lists the effective settings, under etcd's names where etcd has them.

use super::addresses::{join, join_cluster};
use super::help::Build;
use super::table::GATES;
use super::{Allowed, AutoCompaction, Config, ETCD_VERSION, Quota};
use std::time::Duration;

/// Logs `starting an etcd server` with the effective settings, none of which is a secret.
pub fn log(config: &Config) {
    let (compaction_mode, retention) = match config.auto_compaction {
        None => ("periodic", "0s".to_string()),
        Some(AutoCompaction::Periodic(period)) => ("periodic", text(period)),
        Some(AutoCompaction::Revision(revisions)) => ("revision", revisions.to_string()),
    };
    let gates = changed_gates(config);

    tracing::info!(
        "etcd-version" = ETCD_VERSION,
        "mechi-version" = Build::get().version,
        "git-sha" = Build::get().commit,
        "name" = config.name,
        "data-dir" = %config.data_dir.display(),
        "wal-dir" = %config.wal_dir.as_deref().unwrap_or(std::path::Path::new("")).display(),
        "heartbeat-interval" = text(config.heartbeat_interval),
        "election-timeout" = text(config.election_timeout),
        "snapshot-catchup-entries" = config.snapshot_catchup_entries,
        "snapshot-log-bytes" = config.snapshot_log_bytes,
        "memory-limit" = config.memory_limit,
        "initial-advertise-peer-urls" = join(&config.advertise_peer_urls),
        "listen-peer-urls" = join(&config.listen_peer_urls),
        "local-address" = config.peer_source.map(|address| address.to_string()).unwrap_or_default(),
        "advertise-client-urls" = join(&config.advertise_client_urls),
        "listen-client-urls" = join(&config.listen_client_urls),
        "listen-client-http-urls" = join(&config.listen_client_http_urls),
        "listen-metrics-urls" = join(&config.listen_metrics_urls),
        "cors" = list(&config.cors),
        "host-whitelist" = list(&config.host_whitelist),
        "initial-cluster" = config.initial_cluster.as_ref().map(join_cluster).unwrap_or_default(),
        "initial-cluster-state" = if config.joins { "existing" } else { "new" },
        "initial-cluster-token" = config.cluster_token,
        "quota-backend-bytes" = match config.quota {
            Quota::FromDisk => 0,
            Quota::Bytes(bytes) => bytes,
            Quota::Unlimited => -1,
        },
        "max-request-bytes" = config.max_request_bytes,
        "max-txn-ops" = config.max_txn_ops,
        "max-concurrent-streams" = config.max_concurrent_streams,
        "auth-token" = config.auth_token.name(),
        "pre-vote" = true,
        "feature-gates" = gates,
        "auto-compaction-mode" = compaction_mode,
        "auto-compaction-retention" = retention,
        "unsafe-no-fsync" = config.unsafe_no_fsync,
        "v2-deprecation" = "write-only",
        "starting an etcd server"
    );
}

/// The feature gates that differ from their default, in the syntax of `--feature-gates`.
fn changed_gates(config: &Config) -> String {
    let mut changed = Vec::new();
    for (name, _, default) in GATES {
        if let Some(is_on) = config.features.get(name)
            && is_on != default
        {
            changed.push(format!("{name}={is_on}"));
        }
    }
    changed.join(",")
}

fn text(duration: Duration) -> String {
    format!("{duration:?}")
}

fn list(allowed: &Allowed) -> String {
    match allowed {
        Allowed::All => "*".into(),
        Allowed::Only(items) => items.join(","),
    }
}
