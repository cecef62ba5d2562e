//! Converts flags to typed values, and refuses invalid combinations.

use super::addresses::{self, Reach};
use super::findings::Findings;
use super::flags::{Flags, Source};
use super::notice::Notice;
use super::table::Effect;
use super::tls::{self, Tls};
use super::urls::{self, Url};
use super::value::{self, parse_bool, parse_int, parse_uint};
use super::{Allowed, AuthToken, AutoCompaction, Config, Discovery, Keepalive, Quota, SocketOptions, Traces};
use super::{backup, file, gates, limits, logs, memory};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

/// etcd's bound below which `--raft-read-timeout` and `--raft-write-timeout` are raised.
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// The costs that bcrypt knows, and etcd's default.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;
const BCRYPT_COST: u32 = 10;

/// The shortest time between progress notifications, etcd's; a shorter one is raised to it.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The shortest time between the server's pings, gRPC's; a shorter one is raised to it.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Reads the configuration out of checked flags; `None` if anything is wrong with them.
///
/// - Errors: they go to `findings`, each naming its flag, and its line if a config file sets it; in etcd's words where
///   etcd refuses too.
/// - Source: etcd `server/embed/config.go`, `Validate`.
pub fn config(flags: &Flags, findings: &mut Findings, check_tls: tls::Check) -> Option<Config> {
    let mut read = Reader { flags, findings, check_tls, is_tls_refused: false };
    read.effects();
    let data_dir = flags.data_dir();
    let (client_tls, peer_tls) = read.tls(&data_dir);
    let insecure = read.boolean("insecure-listen");
    let insecure_peers = read.boolean("insecure-peers");
    let members = Reach::Members { insecure: insecure_peers };
    let listen_peer_urls = read.listeners("listen-peer-urls", members, peer_tls.as_ref());
    if insecure_peers {
        read.open_peers(&listen_peer_urls);
    }
    let joins = flags.get("initial-cluster-state") == "existing";
    let auto_join = read.boolean("auto-join");
    if auto_join && !flags.get("discovery-srv").is_empty() {
        read.refuse(&["auto-join"], "--auto-join needs the members in --initial-cluster, not --discovery-srv".into());
    }
    let clients = Reach::Clients { insecure, may_have_users: joins || data_dir.join("member").exists() };
    let listen_client_urls = read.listeners("listen-client-urls", clients, client_tls.as_ref());
    let listen_client_http_urls = read.listeners("listen-client-http-urls", clients, client_tls.as_ref());
    let listen_metrics_urls = read.listeners("listen-metrics-urls", Reach::Everyone, client_tls.as_ref());
    let client_urls: Vec<_> = listen_client_urls.iter().chain(&listen_client_http_urls).collect();
    if insecure {
        read.open_listeners(&client_urls, client_tls.as_ref());
    }
    let lacks_ca = client_tls.as_ref().is_none_or(|tls| tls.authorities.is_none());
    let requires_authentication = !insecure && lacks_ca && client_urls.iter().any(|url| !url.is_local());
    let name = "initial-advertise-peer-urls";
    let advertise_peer_urls = read.take(&[name], addresses::advertised(flags, name, "\"host:port\""));
    let name = "advertise-client-urls";
    let form = "in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\"";
    let advertise_client_urls = read.take(&[name], addresses::advertised(flags, name, form));
    // In a config file, etcd's default stands in for URLs that are not advertised.
    if flags.file().is_none() && flags.is_set("listen-client-urls") && !flags.is_set(name) {
        let reason = "--advertise-client-urls is required when --listen-client-urls is set explicitly";
        read.refuse(&["listen-client-urls"], reason.into());
    }
    for name in ["listen-client-urls", "initial-advertise-peer-urls"] {
        if flags.get(name).is_empty() {
            read.refuse(&[name], format!("--{name} must name at least one URL"));
        }
    }
    read.checks_of_inert_flags();
    let (heartbeat_interval, election_timeout) = read.take(&["election-timeout", "heartbeat-interval"], timing(flags));
    let name = flags.get("name").to_string();
    let features = read.take(&["feature-gates"], gates::features(flags));
    let initial_cluster = addresses::initial_cluster(flags, &name, &advertise_peer_urls, peer_tls.as_ref());
    // Of two spellings of one address, the one that the other members have counts.
    let listed = initial_cluster.as_ref().ok().and_then(|members| members.get(&name).cloned());
    let advertise_peer_urls = listed.unwrap_or(advertise_peer_urls);
    let config = Config {
        initial_cluster,
        peer_source: read.peer_source(&features, &advertise_peer_urls),
        insecure_peers,
        discovery: read.discovery(),
        requires_authentication,
        joins,
        auto_join,
        forces_new_cluster: read.boolean("force-new-cluster"),
        drops_v2: read.boolean("takeover-drop-v2"),
        trusts_data: read.boolean("takeover-trust-data"),
        assumed_lost: items(flags.get("assume-lost")),
        strict_changes: read.boolean("strict-reconfig-check"),
        learners_max: read.number("max-learners"),
        data_dir,
        name,
        wal_dir: Some(flags.get("wal-dir")).filter(|path| !path.is_empty()).map(Into::into),
        heartbeat_interval,
        election_timeout,
        avoids_leadership: read.boolean("avoid-leadership"),
        listen_peer_urls,
        listen_client_urls,
        listen_client_http_urls,
        listen_metrics_urls,
        client_tls,
        peer_tls,
        advertise_peer_urls,
        advertise_client_urls,
        cluster_token: flags.get("initial-cluster-token").into(),
        quota: match read.take(&["quota-backend-bytes"], parse_int(flags.get("quota-backend-bytes"))) {
            0 => Quota::FromDisk,
            bytes if bytes < 0 => Quota::Unlimited,
            bytes => Quota::Bytes(bytes),
        },
        max_txn_ops: read.number("max-txn-ops"),
        max_request_bytes: read.number("max-request-bytes"),
        max_concurrent_streams: read.number("max-concurrent-streams"),
        keepalive: read.keepalive(),
        socket: SocketOptions {
            reuse_port: read.boolean("socket-reuse-port"),
            reuse_address: read.boolean("socket-reuse-address"),
            leaves_ipv6: false,
        },
        auto_compaction: read.take(&["auto-compaction-retention", "auto-compaction-mode"], auto_compaction(flags)),
        auto_compaction_revision_interval: read.positive("auto-compaction-revision-interval"),
        lease_checkpoint_interval: read.positive("lease-checkpoint-interval"),
        watch_progress_interval: read.watch_progress_interval(),
        serves_gateway: read.boolean("enable-grpc-gateway"),
        cors: allowed(flags.get("cors")),
        host_whitelist: allowed(flags.get("host-whitelist")),
        auth_token: read.auth_token(),
        auth_token_ttl: match read.number("auth-token-ttl") {
            // etcd takes 0 for its default.
            0 => Duration::from_secs(300),
            seconds => Duration::from_secs(seconds),
        },
        bcrypt_cost: read.bcrypt_cost(),
        log: read.take(&["log-level", "log-outputs", "enable-log-rotation"], logs::log(flags)),
        metrics_extensive: flags.get("metrics") == "extensive",
        traces: read.traces(),
        memory_limit: read.take(&["memory-limit"], memory_limit(flags)),
        store_flush_interval: read.duration("store-flush-interval"),
        snapshot_log_bytes: read.take(&["snapshot-log-bytes"], snapshot_log_bytes(flags)),
        scrub_period: read.take(&["scrub-period"], scrub_period(flags)),
        backups: read.take(&backup::FLAGS, backup::backups(flags)),
        unsafe_no_fsync: read.boolean("unsafe-no-fsync"),
        // etcd takes 0 for its default too.
        slow_request: match read.duration("warning-unary-request-duration") {
            Duration::ZERO => Duration::from_millis(300),
            duration => duration,
        },
        snapshot_catchup_entries: read.number("snapshot-catchup-entries"),
        features,
    };
    findings.is_clean().then_some(config)
}

/// Reads values from flags and collects their errors.
struct Reader<'a> {
    flags: &'a Flags,
    findings: &'a mut Findings,
    check_tls: tls::Check,
    is_tls_refused: bool,
}

impl Reader<'_> {
    /// Unwraps the value of the flags called `names`; on an error, records it and returns the type's default.
    fn take<T: Default>(&mut self, names: &[&str], read: Result<T, String>) -> T {
        read.unwrap_or_else(|reason| {
            self.refuse(names, reason);
            T::default()
        })
    }

    /// Gathers an error of the flags called `names`, unless it only follows from a value that was refused before.
    fn refuse(&mut self, names: &[&str], reason: String) {
        if names.iter().any(|name| self.flags.is_malformed(name)) {
            return;
        }
        let line = names.iter().find_map(|name| match self.flags.source(name) {
            Some((_, Source::File(line))) => Some(*line),
            _ => None,
        });
        let error = match (self.flags.file(), line) {
            (Some(path), Some(line)) => file::at(path, line, &reason),
            (Some(path), None) => format!("config file {path}: {reason}"),
            (None, _) => reason,
        };
        self.findings.refused.push(error);
    }

    fn boolean(&self, name: &str) -> bool {
        parse_bool(self.flags.get(name)) == Some(true)
    }

    fn number<T: Default + TryFrom<u64>>(&mut self, name: &str) -> T {
        let number = parse_uint(self.flags.get(name)).ok().and_then(|number| T::try_from(number).ok());
        self.take(&[name], number.ok_or_else(|| format!("--{name} is out of range")))
    }

    fn duration(&mut self, name: &str) -> Duration {
        self.take(&[name], value::duration(name, self.flags.get(name)))
    }

    /// A duration of at least a millisecond.
    fn positive(&mut self, name: &str) -> Duration {
        let read = value::duration(name, self.flags.get(name)).and_then(|duration| {
            let positive = duration >= Duration::from_millis(1);
            positive.then_some(duration).ok_or_else(|| format!("--{name} must be at least 1ms (set to {duration:?})"))
        });
        self.take(&[name], read)
    }

    fn listeners(&mut self, name: &str, reach: Reach, tls: Option<&Tls>) -> Vec<Url> {
        match addresses::listeners(self.flags, name, reach, tls) {
            // Do not report an error that only follows from invalid TLS settings.
            Err(_) if self.is_tls_refused => Vec::new(),
            read => self.take(&[name], read),
        }
    }

    /// The TLS settings for clients and between members, with a look at their files.
    fn tls(&mut self, data_dir: &Path) -> (Option<Tls>, Option<Tls>) {
        let flags = self.flags;
        let urls = |names: &[&str]| {
            // An invalid URL is reported where its listener is parsed.
            names.iter().flat_map(|name| urls::parse_list(flags.get(name)).unwrap_or_default()).collect::<Vec<_>>()
        };
        let clients = urls(&["listen-client-urls", "listen-client-http-urls", "advertise-client-urls"]);
        let peers = urls(&["listen-peer-urls", "initial-advertise-peer-urls"]);
        for (flag, pair) in [("auto-tls", "cert-file"), ("peer-auto-tls", "peer-cert-file")] {
            if self.boolean(flag) && !flags.get(pair).is_empty() {
                let notice = Notice::warn(format!("--{flag} is ignored, since --{pair} names a certificate"));
                self.findings.notices.push(notice);
            }
        }
        let mut checked = |read: Result<Option<Tls>, tls::Fault>| {
            let checked = read.and_then(|tls| match &tls {
                Some(settings) => (self.check_tls)(settings).map(|()| tls),
                None => Ok(None),
            });
            checked.unwrap_or_else(|(flag, reason)| {
                self.is_tls_refused = true;
                self.refuse(&[flag], reason);
                None
            })
        };
        let read = (checked(tls::clients(flags, data_dir, &clients)), checked(tls::peers(flags, data_dir, &peers)));
        let weak = tls::suites_not_offered(flags);
        if !weak.is_empty() && (read.0.is_some() || read.1.is_some()) {
            let notice = Notice::warn("these cipher suites are not offered, since they are weak");
            self.findings.notices.push(notice.with("cipher-suites", weak.join(",")));
        }
        read
    }

    /// Warns of client URLs that every machine can use.
    fn open_listeners(&mut self, urls: &[&Url], tls: Option<&Tls>) {
        let knows_callers = tls.is_some_and(|tls| tls.authorities.is_some());
        for (is_secure, warning) in [
            (
                false,
                "--insecure-listen serves clients of other machines without TLS: every machine that reaches these URLs can \
                 read and change all data, and passwords cross the network in clear text",
            ),
            (
                true,
                "--insecure-listen serves clients of other machines without certificates: until authentication is on, every \
                 machine that reaches these URLs can read and change all data",
            ),
        ] {
            let open = urls.iter().filter(|url| !url.is_local() && url.is_secure() == is_secure);
            let open: Vec<_> = open.filter(|_| !is_secure || !knows_callers).map(ToString::to_string).collect();
            if !open.is_empty() {
                self.findings.notices.push(Notice::warn(warning).with("urls", open.join(",")));
            }
        }
    }

    /// Warns of `--insecure-peers`.
    fn open_peers(&mut self, urls: &[Url]) {
        let notice = Notice::warn(
            "--insecure-peers allows peer URLs without certificates: every machine that reaches such a URL can act as a \
             member, and so read and change all data, also while authentication is on",
        );
        self.findings.notices.push(if urls.is_empty() { notice } else { notice.with("urls", addresses::join(urls)) });
    }

    /// The local address of connections to other members, if a feature gate asks for one.
    fn peer_source(&mut self, features: &BTreeMap<&str, bool>, advertised: &[Url]) -> Option<IpAddr> {
        features.get(gates::LOCAL_ADDRESS).filter(|on| **on)?;
        let source = addresses::first_remote_ip(advertised);
        if source.is_none() {
            let gate = gates::LOCAL_ADDRESS;
            let warning = format!("{gate} needs an IP address other than loopback in --initial-advertise-peer-urls");
            self.findings.notices.push(Notice::warn(warning));
        }
        source
    }

    /// Refuses unsupported flags that are unsafe to ignore, and names the harmless ones in one warning.
    fn effects(&mut self) {
        let (mut inert, has_data) = (Vec::new(), self.flags.data_dir().join("member").exists());
        for (flag, typed_as, value) in self.flags.changed() {
            match flag.effect {
                Effect::Refused(_) if has_data => inert.push(format!("--{typed_as}")),
                Effect::Refused(reason) if flag.is_secret() => {
                    self.refuse(&[flag.name], format!("--{typed_as} is refused: {reason}"));
                }
                Effect::Refused(reason) => {
                    let value = flag.shown(value);
                    self.refuse(&[flag.name], format!("--{typed_as}={value} is refused: {reason}"));
                }
                // `mechi certs` prints them, since etcd needs them.
                Effect::Inert if matches!(flag.name, "client-cert-file" | "client-key-file") => {}
                Effect::Inert | Effect::Ignored | Effect::Gate(_) => inert.push(format!("--{typed_as}")),
                Effect::Acts if flag.name == "feature-gates" && gates::names_inert(value) => {
                    inert.push(format!("--{typed_as}"));
                }
                Effect::Acts | Effect::Alias(_) => {}
            }
            if flag.name == "feature-gates" {
                for gate in gates::unknown(value) {
                    self.findings.notices.push(Notice::warn("ignored an unrecognized feature gate").with("gate", gate));
                }
            }
            if flag.name == "v2-deprecation" {
                self.findings.notices.push(Notice::warn(
                    "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, \
                     ignoring user input",
                ));
            }
            if flag.name == "max-snapshots" {
                self.findings
                    .notices
                    .push(Notice::warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8"));
            }
        }
        if !inert.is_empty() {
            let notice = Notice::warn("these flags are accepted but do not act here");
            self.findings.notices.push(notice.with("flags", inert.join(",")));
        }
    }

    /// Applies etcd's checks and minimums to flags that have no effect here.
    fn checks_of_inert_flags(&mut self) {
        let name = "compact-hash-check-time";
        let text = self.flags.get(name);
        if value::parse_duration(text).is_none_or(|nanos| nanos <= 0) {
            self.refuse(&[name], format!("--{name} must be >0 (set to {text})"));
        }
        for name in ["raft-read-timeout", "raft-write-timeout"] {
            if self.duration(name) < RAFT_TIMEOUT_MIN {
                let notice = Notice::info(format!("{name} increased to minimum value: {RAFT_TIMEOUT_MIN:?}"));
                self.findings.notices.push(notice);
            }
        }
    }

    fn discovery(&mut self) -> Option<Discovery> {
        let domain = Some(self.flags.get("discovery-srv")).filter(|domain| !domain.is_empty())?.to_owned();
        if self.flags.changed().any(|(flag, _, value)| flag.name == "initial-cluster" && !value.is_empty()) {
            let reason = "multiple discovery or bootstrap flags are set: choose --initial-cluster or --discovery-srv";
            self.refuse(&["discovery-srv"], reason.into());
        }
        Some(Discovery { domain, suffix: self.flags.get("discovery-srv-name").into() })
    }

    fn traces(&mut self) -> Option<Traces> {
        if !self.boolean("enable-distributed-tracing") {
            return None;
        }
        let (flags, name) = (self.flags, "distributed-tracing-address");
        let address = flags.get(name);
        if address.contains('@') || !address.parse::<http::uri::Authority>().is_ok_and(|host| host.port().is_some()) {
            let shown = super::text::without_passwords(address);
            self.refuse(&[name], format!("--{name} must have the form host:port (set to {shown:?})"));
        }
        let instance = Some(flags.get("distributed-tracing-instance-id")).filter(|id| !id.is_empty());
        Some(Traces {
            address: address.into(),
            service: flags.get("distributed-tracing-service-name").into(),
            instance: instance.unwrap_or(flags.get("name")).into(),
            per_million: self.number("distributed-tracing-sampling-rate"),
        })
    }

    fn auth_token(&mut self) -> AuthToken {
        let read = AuthToken::read(self.flags.get("auth-token"));
        let (token, unknown) = self.take(&["auth-token"], read);
        if !unknown.is_empty() {
            let notice = Notice::warn("--auth-token has unknown options, which are ignored");
            self.findings.notices.push(notice.with("options", unknown.join(",")));
        }
        token
    }

    fn bcrypt_cost(&mut self) -> u32 {
        let cost = self.number("bcrypt-cost");
        if BCRYPT_COSTS.contains(&cost) {
            return cost;
        }
        let notice = Notice::warn("use default bcrypt cost instead of the invalid given cost");
        self.findings.notices.push(notice.with("given-cost", cost.to_string()));
        BCRYPT_COST
    }

    fn keepalive(&mut self) -> Keepalive {
        let interval = self.duration("grpc-keepalive-interval");
        let timeout = self.duration("grpc-keepalive-timeout");
        // etcd sets its pings up only if both are positive.
        if interval.is_zero() || timeout.is_zero() {
            return Keepalive { interval: None, timeout };
        }
        if interval < KEEPALIVE_INTERVAL_MIN {
            let notice = Notice::warn("adjusting keepalive ping interval to minimum period of 1s");
            self.findings.notices.push(notice.with("grpc-keepalive-interval", format!("{interval:?}")));
        }
        Keepalive { interval: Some(interval.max(KEEPALIVE_INTERVAL_MIN)), timeout }
    }

    fn watch_progress_interval(&mut self) -> Duration {
        match self.duration("watch-progress-notify-interval") {
            Duration::ZERO => Duration::from_secs(600),
            interval if interval < PROGRESS_INTERVAL_MIN => {
                let notice = Notice::warn("adjusting watch progress notify interval to minimum period");
                let minimum = format!("{PROGRESS_INTERVAL_MIN:?}");
                self.findings.notices.push(notice.with("min-watch-progress-notify-interval", minimum));
                PROGRESS_INTERVAL_MIN
            }
            interval => interval,
        }
    }
}

fn timing(flags: &Flags) -> Result<(Duration, Duration), String> {
    let tick = parse_uint(flags.get("heartbeat-interval"))?;
    let election = parse_uint(flags.get("election-timeout"))?;
    if tick == 0 {
        return Err(format!("--heartbeat-interval must be >0 (set to {tick}ms)"));
    }
    if election == 0 {
        return Err(format!("--election-timeout must be >0 (set to {election}ms)"));
    }
    if tick.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{tick}ms]"
        ));
    }
    if election > limits::ELECTION_MS_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {}ms",
            limits::ELECTION_MS_MAX
        ));
    }
    Ok((Duration::from_millis(tick), Duration::from_millis(election)))
}

fn auto_compaction(flags: &Flags) -> Result<Option<AutoCompaction>, String> {
    let retention = match flags.get("auto-compaction-retention") {
        "" => "0",
        retention => retention,
    };
    let wrong = |reason: String| format!("error parsing CompactionRetention: {reason}");
    match flags.get("auto-compaction-mode") {
        "revision" => match parse_int(retention)
            .map_err(|_| wrong(format!("strconv.ParseInt: parsing {retention:?}: invalid syntax")))?
        {
            0 => Ok(None),
            revisions if revisions < 0 => Err(wrong(format!("{retention} is negative"))),
            revisions => Ok(Some(AutoCompaction::Revision(revisions))),
        },
        "periodic" => {
            let hours = retention.parse::<u64>().ok().and_then(|hours| hours.checked_mul(3600));
            let period = match hours {
                Some(seconds) => Duration::from_secs(seconds),
                None => {
                    let nanos = value::parse_duration(retention)
                        .ok_or_else(|| wrong(format!("time: invalid duration {retention:?}")))?;
                    let nanos = u64::try_from(nanos).map_err(|_| wrong(format!("{retention} is negative")))?;
                    Duration::from_nanos(nanos)
                }
            };
            Ok((!period.is_zero()).then_some(AutoCompaction::Periodic(period)))
        }
        "" => Err("undefined auto-compaction-mode".into()),
        mode => Err(format!("unknown auto-compaction-mode {mode:?}")),
    }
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

/// In a file, a number without a unit means nanoseconds.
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
    match items.is_empty() || items.iter().any(|item| item == "*") {
        true => Allowed::All,
        false => Allowed::Only(items),
    }
}
