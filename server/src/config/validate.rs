//! Converts flags to typed values, and refuses invalid combinations.
//!
//! The rules are those of etcd's `Validate` (`server/embed/config.go`), and Mechi's own for its flags. All errors are
//! collected (see `flag_reader.rs`), in the order in which the flags are read here.

use super::data_dir::has_member;
use super::findings::Findings;
use super::flag_reader::FlagReader;
use super::flags::Flags;
use super::listeners::Security;
use super::notice::Notice;
use super::urls::Url;
use super::value::{self, parse_int, parse_uint};
use super::{Allowed, AuthToken, AutoCompaction, Config, Discovery, Keepalive, Quota, SocketOptions, Traces};
use super::{addresses, backup, gates, inert_flags, limits, logs, memory, pasted_text, tls};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

/// The costs that bcrypt knows.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;

/// etcd's default cost. It is also used if the given cost is out of range.
const DEFAULT_BCRYPT_COST: u32 = 10;

/// The shortest time between progress notifications, as in etcd. A shorter interval is raised to it.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The shortest time between the server's pings, as in gRPC. A shorter interval is raised to it.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Reads the configuration out of checked flags; `None` if anything is wrong with them.
///
/// Errors go to `findings`. Each names its flag, and its line if a config file sets it. If etcd has the same error, its
/// wording is used.
pub fn config(flags: &Flags, findings: &mut Findings, check_tls: tls::Check) -> Option<Config> {
    let config = read_all(&mut FlagReader::new(flags, findings), check_tls);
    if findings.is_clean() { Some(config) } else { None }
}

/// Reads every flag. The result is only valid if no error was recorded.
fn read_all(reader: &mut FlagReader<'_>, check_tls: tls::Check) -> Config {
    let flags = reader.flags;
    let name = flags.get("name").to_string();
    let data_dir = flags.data_dir();
    let joins = flags.get("initial-cluster-state") == "existing";
    inert_flags::report(reader);

    let security = Security::read(reader, &data_dir, check_tls);
    let listen_peer_urls = security.peer_listeners(reader);
    let auto_join = auto_join(reader);
    let may_have_users = joins || has_member(&data_dir);
    let client_listeners = security.client_listeners(reader, may_have_users);

    let own_peer_urls = advertised_peer_urls(reader);
    let advertise_client_urls = advertised_client_urls(reader);
    refuse_missing_urls(reader);

    inert_flags::check_values(reader);
    let (heartbeat_interval, election_timeout) =
        reader.unwrap_or_refuse(&["election-timeout", "heartbeat-interval"], timing(flags));
    let features = reader.unwrap_or_refuse(&["feature-gates"], gates::features(flags));

    // --initial-cluster may spell this member's URLs differently from --initial-advertise-peer-urls. Prefer the
    // spelling in --initial-cluster, since that is what the other members see.
    let initial_cluster = addresses::initial_cluster(flags, &name, &own_peer_urls, security.peers.as_ref());
    let listed = initial_cluster.as_ref().ok().and_then(|members| members.get(&name).cloned());
    let advertise_peer_urls = listed.unwrap_or(own_peer_urls);

    Config {
        // The member.
        name,
        data_dir,
        wal_dir: reader.text("wal-dir").map(PathBuf::from),
        heartbeat_interval,
        election_timeout,
        avoids_leadership: reader.boolean("avoid-leadership"),

        // Its addresses.
        peer_source: peer_source(reader, &features, &advertise_peer_urls),
        listen_peer_urls,
        listen_client_urls: client_listeners.urls,
        listen_client_http_urls: client_listeners.http_urls,
        listen_metrics_urls: client_listeners.metrics_urls,
        requires_authentication: client_listeners.requires_authentication,
        insecure_peers: reader.boolean("insecure-peers"),
        client_tls: security.clients,
        peer_tls: security.peers,
        advertise_peer_urls,
        advertise_client_urls,

        // Its cluster.
        initial_cluster,
        cluster_token: flags.get("initial-cluster-token").into(),
        discovery: discovery(reader),
        joins,
        auto_join,
        forces_new_cluster: reader.boolean("force-new-cluster"),
        drops_v2: reader.boolean("takeover-drop-v2"),
        trusts_data: reader.boolean("takeover-trust-data"),
        assumed_lost: items(flags.get("assume-lost")),
        strict_changes: reader.boolean("strict-reconfig-check"),
        learners_max: reader.number("max-learners"),

        // Requests and connections.
        quota: quota(reader),
        max_txn_ops: reader.number("max-txn-ops"),
        max_request_bytes: reader.number("max-request-bytes"),
        max_concurrent_streams: max_concurrent_streams(reader),
        keepalive: keepalive(reader),
        socket: socket_options(reader),

        // Periodic work.
        auto_compaction: reader
            .unwrap_or_refuse(&["auto-compaction-retention", "auto-compaction-mode"], auto_compaction(flags)),
        auto_compaction_revision_interval: reader.positive_duration("auto-compaction-revision-interval"),
        lease_checkpoint_interval: reader.positive_duration("lease-checkpoint-interval"),
        watch_progress_interval: watch_progress_interval(reader),

        // Access.
        serves_gateway: reader.boolean("enable-grpc-gateway"),
        cors: allowed(flags.get("cors")),
        host_whitelist: allowed(flags.get("host-whitelist")),
        auth_token: auth_token(reader),
        auth_token_ttl: auth_token_ttl(reader),
        bcrypt_cost: bcrypt_cost(reader),

        // Telemetry.
        log: reader.unwrap_or_refuse(&["log-level", "log-outputs", "enable-log-rotation"], logs::log(flags)),
        metrics_extensive: flags.get("metrics") == "extensive",
        traces: traces(reader),

        // Storage.
        memory_limit: reader.unwrap_or_refuse(&["memory-limit"], memory_limit(flags)),
        store_flush_interval: reader.duration("store-flush-interval"),
        snapshot_log_bytes: reader.unwrap_or_refuse(&["snapshot-log-bytes"], snapshot_log_bytes(flags)),
        scrub_period: reader.unwrap_or_refuse(&["scrub-period"], scrub_period(flags)),
        backups: reader.unwrap_or_refuse(&backup::FLAGS, backup::backups(flags)),
        safeguards: super::safeguards::Safeguards::of(flags),
        unsafe_no_fsync: reader.boolean("unsafe-no-fsync"),

        // Settings that affect what is logged.
        slow_request: slow_request(reader),
        snapshot_catchup_entries: reader.number("snapshot-catchup-entries"),
        features,
    }
}

fn auto_join(reader: &mut FlagReader<'_>) -> bool {
    let is_on = reader.boolean("auto-join");
    if is_on && reader.text("discovery-srv").is_some() {
        reader.refuse(&["auto-join"], "--auto-join needs the members in --initial-cluster, not --discovery-srv".into());
    }
    is_on
}

fn advertised_peer_urls(reader: &mut FlagReader<'_>) -> Vec<Url> {
    let name = "initial-advertise-peer-urls";
    let urls = addresses::advertised(reader.flags, name, "\"host:port\"");
    reader.unwrap_or_refuse(&[name], urls)
}

fn advertised_client_urls(reader: &mut FlagReader<'_>) -> Vec<Url> {
    let name = "advertise-client-urls";
    let form = "in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\"";
    let urls = addresses::advertised(reader.flags, name, form);
    reader.unwrap_or_refuse(&[name], urls)
}

fn refuse_missing_urls(reader: &mut FlagReader<'_>) {
    let flags = reader.flags;

    // As in etcd, this rule does not apply to a config file, where the advertised URLs fall back to their default.
    let lacks_advertised = flags.is_set("listen-client-urls") && !flags.is_set("advertise-client-urls");
    if lacks_advertised && flags.file().is_none() {
        let reason = "--advertise-client-urls is required when --listen-client-urls is set explicitly";
        reader.refuse(&["listen-client-urls"], reason.into());
    }

    for name in ["listen-client-urls", "initial-advertise-peer-urls"] {
        if flags.get(name).is_empty() {
            reader.refuse(&[name], format!("--{name} must name at least one URL"));
        }
    }
}

/// The local address of connections to other members, if a feature gate asks for one.
fn peer_source(reader: &mut FlagReader<'_>, features: &BTreeMap<&str, bool>, advertised: &[Url]) -> Option<IpAddr> {
    let gate = gates::LOCAL_ADDRESS;
    if features.get(gate) != Some(&true) {
        return None;
    }

    let source = addresses::first_remote_ip(advertised);
    if source.is_none() {
        let warning = format!("{gate} needs an IP address other than loopback in --initial-advertise-peer-urls");
        reader.note(Notice::warn(warning));
    }
    source
}

fn discovery(reader: &mut FlagReader<'_>) -> Option<Discovery> {
    let flags = reader.flags;
    let domain = reader.text("discovery-srv")?;

    if flags.is_changed("initial-cluster") && reader.text("initial-cluster").is_some() {
        let reason = "multiple discovery or bootstrap flags are set: choose --initial-cluster or --discovery-srv";
        reader.refuse(&["discovery-srv"], reason.into());
    }
    Some(Discovery { domain: domain.into(), suffix: flags.get("discovery-srv-name").into() })
}

fn quota(reader: &mut FlagReader<'_>) -> Quota {
    let name = "quota-backend-bytes";
    let bytes = parse_int(reader.flags.get(name));
    match reader.unwrap_or_refuse(&[name], bytes) {
        0 => Quota::FromDisk,
        bytes if bytes < 0 => Quota::Unlimited,
        bytes => Quota::Bytes(bytes),
    }
}

fn max_concurrent_streams(reader: &mut FlagReader<'_>) -> u32 {
    match reader.number("max-concurrent-streams") {
        // As in etcd, 0 means no limit.
        0 => u32::MAX,
        streams => streams,
    }
}

fn keepalive(reader: &mut FlagReader<'_>) -> Keepalive {
    let interval = reader.duration_or_zero("grpc-keepalive-interval");
    let timeout = reader.duration_or_zero("grpc-keepalive-timeout");

    // etcd sets its pings up only if both are positive.
    if interval.is_zero() || timeout.is_zero() {
        return Keepalive { interval: None, timeout };
    }

    if interval < KEEPALIVE_INTERVAL_MIN {
        let notice = Notice::warn("adjusting keepalive ping interval to minimum period of 1s");
        reader.note(notice.with("grpc-keepalive-interval", format!("{interval:?}")));
    }
    Keepalive { interval: Some(interval.max(KEEPALIVE_INTERVAL_MIN)), timeout }
}

fn socket_options(reader: &FlagReader<'_>) -> SocketOptions {
    SocketOptions {
        reuse_port: reader.boolean("socket-reuse-port"),
        reuse_address: reader.boolean("socket-reuse-address"),
        leaves_ipv6: false,
    }
}

fn watch_progress_interval(reader: &mut FlagReader<'_>) -> Duration {
    match reader.duration_or_zero("watch-progress-notify-interval") {
        // As in etcd, 0 selects the default.
        Duration::ZERO => Duration::from_secs(600),
        interval if interval < PROGRESS_INTERVAL_MIN => {
            let notice = Notice::warn("adjusting watch progress notify interval to minimum period");
            reader.note(notice.with("min-watch-progress-notify-interval", format!("{PROGRESS_INTERVAL_MIN:?}")));
            PROGRESS_INTERVAL_MIN
        }
        interval => interval,
    }
}

fn auth_token(reader: &mut FlagReader<'_>) -> AuthToken {
    let result = AuthToken::read(reader.flags.get("auth-token"));
    let (token, unknown_options) = reader.unwrap_or_refuse(&["auth-token"], result);

    if !unknown_options.is_empty() {
        let notice = Notice::warn("--auth-token has unknown options, which are ignored");
        reader.note(notice.with("options", unknown_options.join(",")));
    }
    token
}

fn auth_token_ttl(reader: &mut FlagReader<'_>) -> Duration {
    match reader.number("auth-token-ttl") {
        // As in etcd, 0 selects the default.
        0 => Duration::from_secs(300),
        seconds => Duration::from_secs(seconds),
    }
}

fn bcrypt_cost(reader: &mut FlagReader<'_>) -> u32 {
    let given: u64 = reader.number("bcrypt-cost");
    match u32::try_from(given) {
        Ok(cost) if BCRYPT_COSTS.contains(&cost) => cost,
        _ => {
            let notice = Notice::warn("use default bcrypt cost instead of the invalid given cost");
            reader.note(notice.with("given-cost", given.to_string()));
            DEFAULT_BCRYPT_COST
        }
    }
}

fn traces(reader: &mut FlagReader<'_>) -> Option<Traces> {
    let flags = reader.flags;
    if !reader.boolean("enable-distributed-tracing") {
        return None;
    }

    let name = "distributed-tracing-address";
    let address = flags.get(name);
    let has_port = address.parse::<http::uri::Authority>().is_ok_and(|authority| authority.port().is_some());
    if !has_port || address.contains('@') {
        let shown = pasted_text::without_passwords(address);
        reader.refuse(&[name], format!("--{name} must have the form host:port (set to {shown:?})"));
    }

    Some(Traces {
        address: address.into(),
        service: flags.get("distributed-tracing-service-name").into(),
        instance: reader.text("distributed-tracing-instance-id").unwrap_or(flags.get("name")).into(),
        per_million: reader.number("distributed-tracing-sampling-rate"),
    })
}

fn slow_request(reader: &mut FlagReader<'_>) -> Duration {
    match reader.duration_or_zero("warning-unary-request-duration") {
        // As in etcd, 0 selects the default.
        Duration::ZERO => Duration::from_millis(300),
        duration => duration,
    }
}

/// The heartbeat interval and the election timeout.
fn timing(flags: &Flags) -> Result<(Duration, Duration), String> {
    let heartbeat = parse_uint(flags.get("heartbeat-interval"))?;
    let election = parse_uint(flags.get("election-timeout"))?;

    if heartbeat == 0 {
        return Err(format!("--heartbeat-interval must be >0 (set to {heartbeat}ms)"));
    }
    if election == 0 {
        return Err(format!("--election-timeout must be >0 (set to {election}ms)"));
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > limits::ELECTION_MS_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {}ms",
            limits::ELECTION_MS_MAX
        ));
    }

    Ok((Duration::from_millis(heartbeat), Duration::from_millis(election)))
}

fn auto_compaction(flags: &Flags) -> Result<Option<AutoCompaction>, String> {
    let retention = match flags.get("auto-compaction-retention") {
        "" => "0",
        retention => retention,
    };

    let policy = match flags.get("auto-compaction-mode") {
        "revision" => compaction_by_revision(retention),
        "periodic" => compaction_by_period(retention),
        "" => return Err("undefined auto-compaction-mode".into()),
        mode => return Err(format!("unknown auto-compaction-mode {mode:?}")),
    };
    policy.map_err(|reason| format!("error parsing CompactionRetention: {reason}"))
}

fn compaction_by_revision(retention: &str) -> Result<Option<AutoCompaction>, String> {
    match parse_int(retention) {
        Err(_) => Err(format!("strconv.ParseInt: parsing {retention:?}: invalid syntax")),
        Ok(0) => Ok(None),
        Ok(revisions) if revisions < 0 => Err(format!("{retention} is negative")),
        Ok(revisions) => Ok(Some(AutoCompaction::Revision(revisions))),
    }
}

/// `retention` is a number of hours, or a duration with its unit.
fn compaction_by_period(retention: &str) -> Result<Option<AutoCompaction>, String> {
    let seconds = retention.parse::<u64>().ok().and_then(|hours| hours.checked_mul(3600));
    let period = if let Some(seconds) = seconds {
        Duration::from_secs(seconds)
    } else {
        let nanos = value::parse_duration(retention).ok_or_else(|| format!("time: invalid duration {retention:?}"))?;
        Duration::from_nanos(u64::try_from(nanos).map_err(|_| format!("{retention} is negative"))?)
    };

    Ok(if period.is_zero() { None } else { Some(AutoCompaction::Periodic(period)) })
}

fn memory_limit(flags: &Flags) -> Result<u64, String> {
    let limit = match flags.get("memory-limit") {
        "" => return Ok(memory::default_limit()),
        text => value::parse_bytes(text)?,
    };
    if limit < limits::MEMORY_LIMIT_MIN {
        return Err(format!(
            "--memory-limit must be at least {}MiB (set to {limit} bytes)",
            limits::MEMORY_LIMIT_MIN >> 20
        ));
    }
    Ok(limit)
}

fn snapshot_log_bytes(flags: &Flags) -> Result<u64, String> {
    let bytes =
        value::parse_bytes(flags.get("snapshot-log-bytes")).map_err(|error| format!("--snapshot-log-bytes {error}"))?;
    if bytes < limits::SNAPSHOT_LOG_BYTES_LEAST {
        return Err(format!(
            "--snapshot-log-bytes must be at least {}MiB (set to {bytes} bytes)",
            limits::SNAPSHOT_LOG_BYTES_LEAST >> 20
        ));
    }
    Ok(bytes)
}

/// Reads `--scrub-period`. A non-zero period below a second is refused, because its unit was probably forgotten: in a
/// config file, a bare number means nanoseconds.
fn scrub_period(flags: &Flags) -> Result<Duration, String> {
    match value::duration("scrub-period", flags.get("scrub-period"))? {
        period if period.is_zero() || period.as_secs() > 0 => Ok(period),
        period => Err(format!("--scrub-period must be 0s, or at least 1s (set to {period:?})")),
    }
}

fn items(text: &str) -> Vec<String> {
    text.split(',').map(|item| item.trim().to_string()).filter(|item| !item.is_empty()).collect()
}

fn allowed(text: &str) -> Allowed {
    let items = items(text);
    if items.is_empty() || items.iter().any(|item| item == "*") { Allowed::All } else { Allowed::Only(items) }
}
