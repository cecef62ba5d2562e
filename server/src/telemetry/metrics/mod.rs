//! Metrics under etcd's names, so that its dashboards and alerts work unchanged.
//!
//! In reading order: [`names`] (every metric, its type, labels and buckets), [`grpc`] (counts calls), [`process`],
//! [`certificates`]. The member's state is read at each scrape; only events and durations are pushed.

pub mod certificates;
pub mod grpc;
pub mod names;
pub mod process;

use crate::config::help::Build;
use crate::config::table::GATES;
use crate::config::{CLUSTER_VERSION, Config, ETCD_VERSION};
use crate::telemetry::status::{Status, Want};
use names::{Disk, Lease, Mechi, Mvcc, Network, Scrapes, Server};
use prometheus::{Encoder, Registry, TextEncoder};
use std::time::{SystemTime, UNIX_EPOCH};

/// The values of the `kind` label of `mechi_damaged_files_total`, each with the prefix or suffix that identifies the
/// names of such files.
pub const FILE_KINDS: [(&str, &str); 8] = [
    ("segment", ".wal"),
    ("vouched", "vouched"),
    ("identity", "identity"),
    ("founders", "founders"),
    ("pair", "pair"),
    ("advertised", "advertised"),
    ("store", "store-"),
    ("folder", ""),
];

/// All metrics, in groups. Other modules update a metric through its field in a group.
#[derive(Debug)]
pub struct Metrics {
    /// `etcd_server_*`.
    pub server: Server,
    /// `etcd_mvcc_*` and `etcd_debugging_mvcc_*`.
    pub mvcc: Mvcc,
    /// `etcd_disk_*` and `etcd_snap_*`.
    pub disk: Disk,
    /// `etcd_network_*`.
    pub network: Network,
    /// `etcd_debugging_lease_*`.
    pub lease: Lease,
    /// Metrics that etcd does not have.
    pub mechi: Mechi,
    /// `grpc_server_*`.
    pub grpc: grpc::Calls,
    process: process::Process,
    scrapes: Scrapes,
    registry: Registry,
    member: u64,
}

impl Metrics {
    /// Registers all metrics of the member whose id is `member`.
    pub fn new(config: &Config, member: u64) -> Self {
        let registry = Registry::new();
        let network = Network::new(&registry);
        let server = Server::new(&registry);
        let metrics = Self {
            grpc: grpc::Calls::new(&registry, config.metrics_extensive, config.slow_request, &server, &network),
            server,
            mvcc: Mvcc::new(&registry),
            disk: Disk::new(&registry),
            network,
            lease: Lease::new(&registry),
            mechi: Mechi::new(&registry),
            process: process::Process::new(&registry),
            scrapes: Scrapes::new(&registry),
            registry,
            member,
        };

        metrics.set_constants(config);
        metrics.start_counters_at_zero();
        metrics
    }

    /// Sets the metrics that never change: versions, the member's id, and the feature gates.
    fn set_constants(&self, config: &Config) {
        self.server.version.with_label_values(&[ETCD_VERSION]).set(1);
        self.mechi.auto_compaction_enabled.set(i64::from(config.auto_compaction.is_some()));
        self.server.go_version.with_label_values(&["none"]).set(1);
        self.mechi.build_info.with_label_values(&[Build::get().version, Build::get().commit]).set(1);
        // As in etcd, this label contains only the major and the minor version.
        let cluster_version = CLUSTER_VERSION.rsplit_once('.').map_or(CLUSTER_VERSION, |(major_minor, _)| major_minor);
        self.server.cluster_version.with_label_values(&[cluster_version]).set(1);

        let id = format!("{:x}", self.member);
        self.server.id.with_label_values(&[&id]).set(1);
        // etcd counts a member among its own known peers.
        self.network.known_peers.with_label_values(&[&id, &id]).set(1);

        for (name, stage, _) in GATES {
            let is_on = config.features.get(name).copied().unwrap_or_default();
            self.server.feature_enabled.with_label_values(&[name, stage]).set(i64::from(is_on));
        }
    }

    /// Makes counters with labels appear before their first event, so that a rate includes that event.
    fn start_counters_at_zero(&self) {
        for code in ["200", "500", "503"] {
            self.scrapes.requests_total.with_label_values(&[code]).inc_by(0);
        }
        for (kind, _) in FILE_KINDS {
            self.mechi.damaged_files_total.with_label_values(&[kind]).inc_by(0);
        }
    }

    /// Updates the metrics from `status` and from the process, and writes them all in Prometheus' text format.
    pub fn render(&self, status: &Status) -> Vec<u8> {
        self.scrapes.requests_in_flight.inc();
        self.refresh(status);
        if let Some((resident_bytes, file_bytes)) = self.process.refresh() {
            self.refresh_memory(resident_bytes as i64, file_bytes as i64);
        }

        let mut text = Vec::with_capacity(64 << 10);
        TextEncoder::new()
            .encode(&self.registry.gather(), &mut text)
            .expect("writing to memory does not fail, and every family has a metric");

        self.scrapes.requests_in_flight.dec();
        self.scrapes.requests_total.with_label_values(&["200"]).inc();
        text
    }

    /// Sets two parts of the memory gauge: `program` is the resident memory that is mapped from files, and `other` is
    /// what no other part accounts for.
    fn refresh_memory(&self, resident_bytes: i64, file_bytes: i64) {
        let part = |name: &str| self.mechi.memory_bytes.with_label_values(&[name]);
        part("program").set(file_bytes);

        let known_parts = ["program", "index", "records", "raft_log", "store_cache", "requests", "responses"];
        let known_bytes: i64 = known_parts.into_iter().map(|name| part(name).get()).sum();
        part("other").set((resident_bytes - known_bytes).max(0));
    }

    fn refresh(&self, status: &Status) {
        let count = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);

        let server = &self.server;
        server.has_leader.set(i64::from(status.leader != 0));
        server.is_leader.set(i64::from(status.leader != 0 && status.leader == self.member));
        server.is_learner.set(i64::from(status.is_learner));
        server.proposals_committed_total.set(count(status.committed_index));
        server.proposals_applied_total.set(count(status.applied_index));
        server.quota_backend_bytes.set(status.quota);
        // The auth revision is reported as 1 until users or roles are first changed.
        server.auth_revision.set(count(status.auth_revision.max(1)));

        server.alarms.reset();
        for alarm in &status.alarms {
            let member = format!("{:x}", alarm.member_id);
            server.alarms.with_label_values(&[member.as_str(), alarm.alarm().as_str_name()]).set(1);
        }

        self.mvcc.db_total_size_in_bytes.set(status.db_size);
        self.mvcc.db_total_size_in_use_in_bytes.set(status.db_size_in_use);
        self.mvcc.keys_total.set(count(status.keys));
        self.mvcc.current_revision.set(status.revision);
        self.mvcc.compact_revision.set(status.compact_revision);

        // A quota of 0 or less means no quota; the ratio is then 0.
        let ratio = if status.quota > 0 { status.db_size_in_use as f64 / status.quota as f64 } else { 0.0 };
        self.mechi.quota_used_ratio.set(ratio);
        self.mechi.disk_full.set(i64::from(status.want.is_some()));
        for cause in Want::LABELS {
            let bytes = status.want.as_ref().filter(|want| want.label == cause).map_or(0, |want| want.bytes);
            self.mechi.disk_lacking_bytes.with_label_values(&[cause]).set(i64::try_from(bytes).unwrap_or(i64::MAX));
        }
        self.mechi.stepped_out.set(i64::from(status.is_stepped_out));

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.mechi.clock_seconds.set(now.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::etcdserverpb as pb;

    fn metrics() -> Metrics {
        let config = crate::config::testing::of_flags(&[""; 0]);
        Metrics::new(&config, 0xa1)
    }

    fn lines(status: &Status) -> Vec<String> {
        String::from_utf8(metrics().render(status)).unwrap().lines().map(str::to_string).collect()
    }

    #[test]
    fn the_first_scrape_has_all_metrics_of_the_alerts_and_the_dashboard() {
        let lines = lines(&Status::default());
        for name in [
            "etcd_server_has_leader",
            "etcd_server_leader_changes_seen_total",
            "etcd_server_proposals_failed_total",
            "etcd_server_proposals_pending",
            "etcd_server_proposals_committed_total",
            "etcd_server_proposals_applied_total",
            "etcd_server_quota_backend_bytes",
            "etcd_disk_wal_fsync_duration_seconds_bucket",
            "etcd_disk_backend_commit_duration_seconds_bucket",
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "etcd_network_client_grpc_sent_bytes_total",
            "etcd_network_client_grpc_received_bytes_total",
            "grpc_server_started_total",
            "grpc_server_handled_total",
            "process_resident_memory_bytes",
            "process_cpu_seconds_total",
            "process_network_receive_bytes_total",
            "process_network_transmit_bytes_total",
            "promhttp_metric_handler_requests_in_flight",
            "promhttp_metric_handler_requests_total",
            "etcd_debugging_auth_revision",
            "os_fd_used",
            "os_fd_limit",
        ] {
            let found = lines.iter().any(|line| line.split([' ', '{']).next() == Some(name));
            assert!(found, "{name} is missing");
        }
        assert!(!lines.iter().any(|line| line.starts_with("grpc_server_handling_seconds")));
    }

    #[test]
    fn a_scrape_shows_the_members_status() {
        let status = Status {
            leader: 0xa1,
            quota: 1000,
            db_size: 900,
            db_size_in_use: 850,
            keys: 3,
            alarms: vec![pb::AlarmMember { member_id: 0xa1, alarm: pb::AlarmType::Nospace as i32 }],
            ..Status::default()
        };
        let lines = lines(&status);
        for line in [
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_quota_backend_bytes 1000",
            "etcd_mvcc_db_total_size_in_use_in_bytes 850",
            "etcd_debugging_mvcc_keys_total 3",
            "mechi_quota_used_ratio 0.85",
            "etcd_debugging_server_alarms{alarm_type=\"NOSPACE\",server_id=\"a1\"} 1",
            "etcd_server_version{server_version=\"3.7.5\"} 1",
            "etcd_cluster_version{cluster_version=\"3.7\"} 1",
            "etcd_server_id{server_id=\"a1\"} 1",
            "etcd_server_feature_enabled{name=\"FastLeaseKeepAlive\",stage=\"BETA\"} 1",
        ] {
            assert!(lines.iter().any(|found| found == line), "{line} is missing");
        }
    }

    #[test]
    fn types_and_buckets_are_etcds() {
        let lines = lines(&Status::default());
        for line in [
            "# TYPE etcd_server_proposals_committed_total gauge",
            "# TYPE etcd_server_proposals_failed_total counter",
            "# TYPE etcd_disk_wal_write_bytes_total gauge",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"} 0",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 0",
        ] {
            assert!(lines.iter().any(|found| found == line), "{line} is missing");
        }
        assert!(!lines.iter().any(|line| line.contains("fsync_duration_seconds_bucket{le=\"16")));
    }
}
