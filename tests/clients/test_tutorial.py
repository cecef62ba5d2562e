"""Runs the tutorial, and checks the dashboard and the alert rules against its cluster.

`.ci/run` runs the commands that install, and `tests/readme.sh` the build. The ports are fixed, so the others get a
network namespace, in which this file runs again as a program.
"""

import json
import os
import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import requests
import yaml

from conftest import ORACLES, PROGRAMS, TOP, WAIT_SECONDS, eventually

GRAPHS_PER_PAGE = 10
# With the defaults, a busy machine lets a command time out, or causes an election that interrupts it.
PATIENT = {
    "ETCDCTL_COMMAND_TIMEOUT": f"{WAIT_SECONDS}s",
    "ETCD_HEARTBEAT_INTERVAL": "300",
    "ETCD_ELECTION_TIMEOUT": "3000",
}


def test_the_commands_succeed_and_dashboard_and_alerts_see_the_cluster(tmp_path: Path) -> None:
    _install, *steps, stop = re.findall(r"```sh\n(.*?)```", (TOP / "docs/start/tutorial.md").read_text(), re.DOTALL)
    script = "\n".join(["ip link set lo up", *steps, f"'{sys.executable}' '{__file__}' $(jobs -p)", stop])
    path = f"{PROGRAMS}:{ORACLES}/prometheus:{os.environ['PATH']}"
    output = subprocess.check_output(
        ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child", "bash", "-ec", script],
        cwd=TOP,
        env=os.environ | PATIENT | {"HOME": str(tmp_path), "PATH": path},
        timeout=3 * WAIT_SECONDS,
        text=True,
    )
    assert "--- # /app/config\nreplicas: 3\nrefused, as it should be" in output


def query(expression: str) -> list[dict[str, dict[str, str]]]:
    answer = requests.post("http://127.0.0.1:9091/api/v1/query", {"query": expression}, timeout=WAIT_SECONDS)
    assert answer.ok, answer.text
    return answer.json()["data"]["result"]


def alerts() -> set[str]:
    return {alert["metric"]["alertname"] for alert in query("ALERTS")}


def check_monitoring(members: list[int]) -> None:
    dashboard = TOP / "deploy/monitoring/dashboard.json"
    links = subprocess.check_output(["jq", "-rf", dashboard.with_name("links.jq"), dashboard], text=True)
    pages = [parse_qs(urlsplit(link).query) for link in links.split()]
    for number, panel in enumerate(json.loads(dashboard.read_text())["panels"]):
        page, graph = divmod(number, GRAPHS_PER_PAGE)
        [expression] = pages[page][f"g{graph}.expr"]
        eventually(f"the panel {panel['title']} has data", partial(query, expression))
    expected = {"MechiAlarm", "MechiMemberDown", "MechiNoLeader"}
    assert not alerts() & expected
    own = "certs/clients/root"
    tls = f"--cacert={own}/members-ca.crt --cert={own}/client.crt --key={own}/client.key"
    subprocess.run(f"mechictl --endpoints=https://127.0.0.1:2379 {tls} quota set /app/ --keys=1".split(), check=True)
    eventually("the rule has metrics", partial(query, "rate(mechi_prefix_quota_refusals_total[5m])"))
    requests.post(
        "https://127.0.0.1:2379/v3/maintenance/alarm",
        json={"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1},
        verify="certs/clients/root/members-ca.crt",
        cert=("certs/clients/root/client.crt", "certs/clients/root/client.key"),
        timeout=WAIT_SECONDS,
    ).raise_for_status()
    for member in members[1:]:
        os.kill(member, signal.SIGKILL)
    eventually(f"{expected} are raised", lambda: expected <= alerts())
    for rule in yaml.safe_load((TOP / "deploy/monitoring/alerts.yml").read_text())["groups"][0]["rules"]:
        # With `bool`, a comparison keeps the series that fail it.
        without_threshold = re.sub(r" (>|<|==) (?!bool)", r" \1 bool ", rule["expr"])
        assert query(without_threshold), f"{rule['alert']} has no data"


if __name__ == "__main__":
    check_monitoring([int(pid) for pid in sys.argv[1:4]])
