"""Prometheus' own engine evaluates the shipped alerts on a healthy cluster, and on each outage and slow decay."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from conftest import ORACLES, TOP

RULES = TOP / "deploy/monitoring/alerts.yml"
ALERTS = yaml.safe_load(RULES.read_text())["groups"][0]["rules"]
MEMBERS = ["m1", "m2", "m3"]

# Each series has a sample a minute. It is healthy for two hours, and the last 100 minutes have the trouble.
HEALTHY_MINUTES, BAD_MINUTES = 120, 100
FSYNCS = "etcd_disk_wal_fsync_duration_seconds_bucket{le="
WRITES = 'etcd_server_request_duration_seconds_bucket{type="Txn",le='
CALLS = 'grpc_server_handled_total{grpc_type="unary",grpc_code='
REVISION = "etcd_debugging_mvcc_current_revision{"
REFUSALS = "mechi_prefix_quota_refusals_total{mode="
PEER = "etcd_network_active_peers{Remote="
TROUBLES = "mechi_troubles_total{kind="
COMPACTED = "etcd_debugging_mvcc_compact_revision{"
CPU = "process_cpu_seconds_total{"
CERTIFICATE = "mechi_certificate_expiration_timestamp_seconds{"
# A member has one such series. The label lets the test try a yearly and a daily certificate on the same member.
CLIENT_CERTIFICATE = "mechi_client_certificate_expiration_timestamp_seconds{case="
CLIENT_LIFETIME = "mechi_client_certificate_lifetime_seconds{case="

# A series without its closing brace, its first value, and what it gains in a minute.
HEALTHY = {
    "up{": (1, 0),
    "etcd_server_has_leader{": (1, 0),
    "etcd_server_leader_changes_seen_total{": (1, 0),
    "etcd_server_proposals_failed_total{": (3, 0),
    'etcd_debugging_server_alarms{alarm_type="NOSPACE"': (0, 0),
    'etcd_debugging_server_alarms{alarm_type="CORRUPT"': (0, 0),
    'etcd_network_known_peers{Remote="b"': (1, 0),
    PEER + '"b"': (1, 0),
    PEER + '"removed"': (0, 0),
    "etcd_debugging_mvcc_slow_watcher_total{": (0, 0),
    CPU: (0, 6),
    REVISION: (5, 600),
    FSYNCS + '"0.064"': (0, 600),
    FSYNCS + '"0.256"': (0, 600),
    FSYNCS + '"+Inf"': (0, 600),
    WRITES + '"0.256"': (0, 600),
    WRITES + '"1.024"': (0, 600),
    WRITES + '"+Inf"': (0, 600),
    CALLS + '"OK"': (0, 600),
    CALLS + '"Unavailable"': (0, 1),
    CALLS + '"PermissionDenied"': (0, 600),
    "mechi_quota_used_ratio{": (0.5, 0),
    "mechi_prefix_quota_used_ratio{": (0.5, 0),
    REFUSALS + '"enforce"': (4, 0),
    REFUSALS + '"report"': (0, 60),
    "mechi_wal_disk_slow{": (0, 0),
    "mechi_stepped_out{": (0, 0),
    "mechi_slow_disk_handovers_total{": (0, 0),
    "mechi_repaired_from_peers_timestamp_seconds{": (-1e9, 0),
    "mechi_damaged_files_total{": (0, 0),
    "mechi_unrepaired_files{": (0, 0),
    "mechi_backup_enabled{": (1, 0),
    "mechi_backup_proven_timestamp_seconds{": (-600, 60),
    "mechi_backup_written_timestamp_seconds{": (-5, 60),
    "mechi_backup_damaged_total{": (0, 0),
    "mechi_backup_failures_total{": (2, 0),
    "mechi_log_lines_dropped_total{": (7, 0),
    "mechi_backup_gap_revisions{": (0, 0),
    "mechi_backup_forked{": (0, 0),
    "mechi_refused_requests_total{": (0, 0),
    CERTIFICATE: (1e8, 0),
    CLIENT_CERTIFICATE + '"yearly"': (1e8, 0),
    CLIENT_LIFETIME + '"yearly"': (365 * 86400, 0),
    CLIENT_CERTIFICATE + '"daily"': (12 * 3600, 60),
    CLIENT_LIFETIME + '"daily"': (86400, 0),
    TROUBLES + '"denied"': (9, 0),
    TROUBLES + '"token"': (0, 1),
    "etcd_server_is_learner{": (0, 0),
    COMPACTED: (-20_000, 600),
    "etcd_debugging_mvcc_keys_total{": (100, 0),
    "mechi_auto_compaction_enabled{": (0, 0),
    "mechi_memory_used_ratio{": (0.5, 0),
    "mechi_clock_seconds{": (0, 60),
    'mechi_build_info{version="1"': (1, 0),
    "process_start_time_seconds{": (0, 0),
    "process_open_fds{": (100, 0),
    "process_max_fds{": (1024, 0),
}


def goes_on(series, gain=0, value=None, members=MEMBERS[:1]):
    """From its last healthy value, or from `value`, a series gains so much in a minute."""
    first, healthy_gain = HEALTHY[series]
    start = first + healthy_gain * HEALTHY_MINUTES if value is None else value
    return {(series, member): f"{start:f}+{gain}x{BAD_MINUTES}" for member in members}


def ends(members):
    return {(series, member): "stale" for series in HEALTHY for member in members}


def down(members):
    return ends(members) | goes_on("up{", value=0, members=members)


def on_all(series):
    return goes_on(series, members=MEMBERS)


# The trouble, and all alerts that it raises.
CASES = {
    "nothing": ({}, []),
    "nobody writes": (on_all(REVISION), []),
    "one member is down": (down(["m1"]), ["MemberDown warning failed-start", "TwoVoters warning members"]),
    "the quorum is lost": (
        down(["m2", "m3"]) | goes_on("etcd_server_has_leader{", value=0),
        ["MemberDown warning failed-start", "NoLeader critical recovery"],
    ),
    "all members are down": (down(MEMBERS), ["ClusterDown critical failed-start", "MemberDown warning failed-start"]),
    "discovery finds no member": (ends(MEMBERS), ["ClusterDown critical failed-start"]),
    "discovery loses one member": (
        ends(["m2"]) | goes_on(PEER + '"b"', value=0),
        ["MemberUnreachable warning members", "TwoVoters warning members"],
    ),
    "a member restarts once": (goes_on(CPU, 6, value=0), []),
    "a member keeps crashing": ({(CPU, "m1"): "1+6x3 " * (BAD_MINUTES // 4)}, ["MemberRestarts warning restart"]),
    "a watcher stalls": (goes_on("etcd_debugging_mvcc_slow_watcher_total{", value=1), ["SlowWatchers warning inspect"]),
    "the log blocks": (goes_on("mechi_log_lines_dropped_total{", 9), ["LogLinesDropped warning logs"]),
    "leaders change": (goes_on("etcd_server_leader_changes_seen_total{", 1), ["FrequentElections warning failover"]),
    "proposals fail": (goes_on("etcd_server_proposals_failed_total{", 1), ["FailedWrites warning slow-disk"]),
    "requests fail": (goes_on(CALLS + '"Unavailable"', 100), ["FailedRequests critical logs"]),
    "writes are slow": (goes_on(WRITES + '"0.256"', 500), ["SlowRequests warning slow-disk"]),
    "a follower is half as fast": (goes_on(REVISION, 300), ["SlowFollower warning slow-disk"]),
    "NOSPACE": (goes_on('etcd_debugging_server_alarms{alarm_type="NOSPACE"', value=1), ["Alarm critical space"]),
    "CORRUPT": (goes_on('etcd_debugging_server_alarms{alarm_type="CORRUPT"', value=1), ["Alarm critical damage"]),
    "the store grows": (goes_on("mechi_quota_used_ratio{", 0.004), ["QuotaAlmostUsed warning space"]),
    "a prefix grows": (goes_on("mechi_prefix_quota_used_ratio{", 0.004), ["PrefixQuotaNearlyFull warning quotas"]),
    "a rule refuses": (goes_on(REFUSALS + '"enforce"', 1), ["PrefixQuotaRefuses warning quotas"]),
    "fsyncs are slow": (goes_on(FSYNCS + '"0.064"', 500), ["SlowDisk warning slow-disk"]),
    "a member steps out": (goes_on("mechi_stepped_out{", value=1), ["SteppedOut warning failover"]),
    "the disk stalls": (goes_on("mechi_wal_disk_slow{", value=1), ["SlowWalDisk warning slow-disk"]),
    "a leader gives up": (goes_on("mechi_slow_disk_handovers_total{", value=1), ["SlowDiskHandover warning slow-disk"]),
    "a member repairs itself": (
        goes_on("mechi_repaired_from_peers_timestamp_seconds{", value=60 * HEALTHY_MINUTES),
        ["RepairedFromPeers warning damage"],
    ),
    "a file is damaged": (goes_on("mechi_damaged_files_total{", value=1), ["DamagedFile warning damage"]),
    "it stays damaged": (goes_on("mechi_unrepaired_files{", value=1), ["UnrepairedFile critical damage"]),
    "proofs end": (on_all("mechi_backup_proven_timestamp_seconds{"), ["BackupNotProven critical continuous-backups"]),
    "backups are off": (
        on_all("mechi_backup_proven_timestamp_seconds{") | goes_on("mechi_backup_enabled{", value=0, members=MEMBERS),
        [],
    ),
    "uploads end": (on_all("mechi_backup_written_timestamp_seconds{"), ["BackupLags warning continuous-backups"]),
    "an upload fails once": (goes_on("mechi_backup_failures_total{", value=3), []),
    "removals fail": (goes_on("mechi_backup_failures_total{", 0.2), ["BackupFails warning continuous-backups"]),
    "a backup rots": (goes_on("mechi_backup_damaged_total{", value=1), ["BackupDamaged warning continuous-backups"]),
    "a backup has a gap": (goes_on("mechi_backup_gap_revisions{", value=9), ["BackupGap warning continuous-backups"]),
    "a copy runs": (goes_on("mechi_backup_forked{", value=1), ["BackupForked warning continuous-backups"]),
    "a client floods": (goes_on("mechi_refused_requests_total{", 9), ["ClientRefused warning inspect"]),
    "a certificate ages": (goes_on(CERTIFICATE, value=1e6), ["CertificateExpires warning certificates"]),
    "it expires": (
        goes_on(CERTIFICATE, value=1e4),
        ["CertificateExpires warning certificates", "CertificateExpires critical certificates"],
    ),
    "a client's certificate ages": (
        goes_on(CLIENT_CERTIFICATE + '"yearly"', value=1e6),
        ["ClientCertificateExpires warning certificates"],
    ),
    "a client misses its daily renewal": (
        goes_on(CLIENT_CERTIFICATE + '"daily"', value=2e4),
        ["ClientCertificateExpires warning certificates"],
    ),
    "a client is locked out": (goes_on(TROUBLES + '"denied"', 1), ["ClientsFail critical doctor"]),
    "a client never logs in again": (goes_on(TROUBLES + '"token"', 60), ["ClientsFail critical doctor"]),
    "a voter becomes a learner": (goes_on("etcd_server_is_learner{", value=1), ["TwoVoters warning members"]),
    "compactions end": (on_all(COMPACTED), ["NotCompacted warning space"]),
    "the members compact rarely": (
        on_all(COMPACTED) | goes_on("mechi_auto_compaction_enabled{", value=1, members=MEMBERS),
        [],
    ),
    "memory fills": (goes_on("mechi_memory_used_ratio{", 0.004), ["MemoryAlmostUsed warning sizing"]),
    "a clock drifts": (goes_on("mechi_clock_seconds{", 61), ["WrongClock warning doctor"]),
    "an upgrade stops halfway": (
        {('mechi_build_info{version="2"', "m1"): f"1+0x{BAD_MINUTES}"},
        ["MixedVersions warning upgrade"],
    ),
    "descriptors leak": (goes_on("process_open_fds{", 9), ["FewFileDescriptors warning sizing"]),
}


def input_series(trouble):
    for (series, member), later in trouble.items():
        if series not in HEALTHY:
            yield {"series": f'{series},job="mechi",instance="{member}"}}', "values": f"_x{HEALTHY_MINUTES} {later}"}
    for series, (first, gain) in HEALTHY.items():
        for member in MEMBERS:
            later = trouble.get((series, member)) or goes_on(series, gain, members=[member])[series, member]
            labels = f'{"" if series.endswith("{") else ","}job="mechi",instance="{member}"}}'
            yield {"series": series + labels, "values": f"{first:f}+{gain}x{HEALTHY_MINUTES - 1} {later}"}


@pytest.mark.parametrize("case", CASES)
def test_each_trouble_raises_exactly_its_alerts_with_severity_and_page(case: str, tmp_path: Path) -> None:
    trouble, alerts = CASES[case]
    # Alerts have no annotations in a query, so the page becomes a label.
    rules = [rule | {"labels": rule["labels"] | {"page": rule["annotations"]["page"]}} for rule in ALERTS]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "mechi", "rules": rules}]}))
    samples = [
        {"labels": f'{{alertname="Mechi{name}",severity="{severity}",page="docs/operate/{page}.md"}}', "value": 1}
        for name, severity, page in map(str.split, alerts)
    ]
    fired = 'group by (alertname, severity, page) (count_over_time(ALERTS{alertstate="firing"}[1d]))'
    queries = [
        {"expr": fired, "eval_time": f"{HEALTHY_MINUTES - 1}m", "exp_samples": []},
        {"expr": fired, "eval_time": f"{HEALTHY_MINUTES + BAD_MINUTES}m", "exp_samples": samples},
    ]
    test = {"interval": "1m", "input_series": list(input_series(trouble)), "promql_expr_test": queries}
    (tmp_path / "test.json").write_text(json.dumps({"rule_files": ["rules.json"], "tests": [test]}))
    line = [ORACLES / "promtool/promtool", "test", "rules", tmp_path / "test.json"]
    ran = subprocess.run(line, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_each_alert_has_a_case_a_row_in_the_manual_and_a_page_that_exists() -> None:
    raised = [alert.split() for _, alerts in CASES.values() for alert in alerts]
    shipped = {(rule["alert"], rule["labels"]["severity"]) for rule in ALERTS}
    assert {(f"Mechi{name}", severity) for name, severity, _ in raised} == shipped
    manual = (TOP / "docs/operate/monitoring.md").read_text()
    assert set(re.findall(r"`(Mechi\w+)`", manual)) == {name for name, _ in shipped}
    assert [page for _, _, page in raised if not (TOP / f"docs/operate/{page}.md").is_file()] == []


def test_the_rules_pass_the_linter_of_prometheus() -> None:
    ran = subprocess.run([ORACLES / "promtool/promtool", "check", "rules", RULES], capture_output=True, text=True)
    assert ran.returncode == 0 and "lint" not in ran.stdout + ran.stderr, ran.stdout + ran.stderr


@pytest.mark.parametrize(("enabled", "proven", "shown"), [(1, 20, 40), (1, 0, "none"), (0, 0, "no backups")])
def test_the_dashboard_shows_an_age_only_for_a_backup_that_exists(enabled, proven, shown, tmp_path: Path) -> None:
    panels = json.loads(RULES.with_name("dashboard.json").read_text())["panels"]
    [panel] = [panel for panel in panels if panel["title"] == "Age of the proven backup"]
    [mapping] = panel["fieldConfig"]["defaults"]["mappings"]
    value = {option["text"]: int(value) for value, option in mapping["options"].items()}.get(shown, shown)
    metrics = {"enabled": enabled, "proven_timestamp_seconds": proven}
    series = [{"series": f'mechi_backup_{name}{{job="$job"}}', "values": str(one)} for name, one in metrics.items()]
    query = {"expr": panel["targets"][0]["expr"], "eval_time": "1m", "exp_samples": [{"labels": "{}", "value": value}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (tmp_path / "test.json").write_text(json.dumps({"tests": [test]}))
    subprocess.run([ORACLES / "promtool/promtool", "test", "rules", tmp_path / "test.json"], check=True)
