"""Three members of a real etcd, with TLS by openssl, whose program is replaced as docs/operate/migration.md says."""

import json
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import requests

from conftest import MECHI, ORACLES, PROGRAMS, Process, eventually, reserve_port

P256 = "ec -pkeyopt ec_paramgen_curve:P-256"
NAMES = ["m1", "m2", "m3"]
USERS = ["user add root:root", "user grant-role root root", "user add app:secret", "role add app"]
USERS += ["role grant-permission app readwrite /app/ --prefix", "user grant-role app app", "auth enable"]


def issue(home: Path, name: str, subject: str, key: str = P256, more: str = "") -> None:
    """Makes NAME.crt and NAME.key for 127.0.0.1, signed by the CA in `home`; or that CA."""
    line = f"openssl req -x509 -nodes -newkey {key} -subj {subject} -keyout {name}.key -out {name}.crt {more}"
    if name == "ca":
        line += " -addext keyUsage=critical,keyCertSign,cRLSign"
    else:
        line += " -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(line.split(), cwd=home, check=True, capture_output=True)


@dataclass
class Cluster:
    home: Path
    # Each member's ports for clients, peers and probes.
    ports: dict[str, list[int]]
    flags: list[str]
    processes: dict[str, Process] = field(default_factory=dict)

    def url(self, name: str, port: int = 0) -> str:
        return f"{'http' if port == 2 else 'https'}://127.0.0.1:{self.ports[name][port]}"

    @property
    def endpoints(self) -> str:
        return ",".join(map(self.url, self.ports))

    def arguments(self, name: str) -> list[str]:
        client, peer, probes = (self.url(name, port) for port in range(3))
        flags = f"""--name={name} --data-dir={name} --listen-client-urls={client} --advertise-client-urls={client}
            --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --listen-metrics-urls={probes}
            --initial-cluster={",".join(f"{other}={self.url(other, 1)}" for other in self.ports)}
            --cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt --client-cert-auth=true
            --peer-cert-file=peer.crt --peer-key-file=peer.key --peer-trusted-ca-file=ca.crt
            --peer-client-cert-auth=true --bcrypt-cost=4 --quota-backend-bytes=8000000000"""
        return [*flags.split(), *self.flags]

    def start(self, name: str, program: Path) -> None:
        self.processes[name] = Process([program, *self.arguments(name)], self.home / f"{name}.log", cwd=self.home)

    def prepare(self) -> str:
        """Prepares all members from one snapshot; returns what they print."""
        first = self.url(next(iter(self.ports)))
        self.mechictl("snapshot save before.db --command-timeout=600s", first).check_returncode()
        lines = ([MECHI, "prepare", "before.db", *self.arguments(name)] for name in self.ports)
        return "".join(subprocess.check_output(line, cwd=self.home, text=True) for line in lines)

    def wait_for(self, name: str, probe: str) -> None:
        def passes() -> bool:
            with suppress(requests.RequestException):
                return requests.get(self.url(name, 2) + probe, timeout=5).ok
            return False

        self.processes[name].until(f"{name} passes {probe}", passes)

    def mechictl(self, line: str, endpoints: str = "") -> subprocess.CompletedProcess[str]:
        flags = f"--endpoints={endpoints or self.endpoints} --cacert=ca.crt --cert=root.crt --key=root.key"
        words = [PROGRAMS / "mechictl", *flags.split(), "--command-timeout=60s", "--dial-timeout=30s", *line.split()]
        return subprocess.run(words, cwd=self.home, capture_output=True, text=True)

    def check(self) -> list[str]:
        """Waits until `migrate check` passes; returns its steps."""
        return eventually(
            "the check passes", lambda: json.loads(self.mechictl("migrate check -w json").stdout).get("steps")
        )

    def has_notice(self, words: str) -> None:
        """Waits until the doctor reports the takeover, and no member as down or cut off."""

        def findings() -> list[dict[str, str]]:
            found = json.loads(self.mechictl("doctor -w json").stdout)["findings"]
            return [one for one in found if one["cause"] in ("takeover", "member-down", "member-cut-off")]

        def is_reported() -> bool:
            return [(one["severity"], words in one["text"]) for one in findings()] == [("notice", True)]

        eventually(lambda: f"the doctor has a notice: {findings()}", is_reported)

    def replace(self, name: str, by: signal.Signals = signal.SIGTERM) -> None:
        self.processes[name].stop(by)
        self.start(name, MECHI)
        self.wait_for(name, "/livez")

    def take_over(self, progress: Callable[[str], object]) -> Process:
        """Follows the steps of `migrate check`, and returns the etcd that ran longest.

        `progress` waits for the clients wherever they must be served.
        """
        first, second, third = re.findall(r"with Mechi on (\w+)", " ".join(self.check()))
        last_etcd = self.processes[third]
        progress("etcd")
        self.replace(first)
        self.processes[first].says("waits for 1 more")
        progress("one member waits")
        self.has_notice("waits for 1 more")
        self.replace(second)
        self.wait_for(second, "/health")
        self.replace(third, signal.SIGKILL)
        for name in self.ports:
            self.wait_for(name, "/health")
        progress("the switch")
        assert "The cluster runs Mechi" in self.check()[0]
        return last_etcd


@contextmanager
def etcd_cluster(
    home: Path, version: str, *flags: str, names: list[str] = NAMES, has_users: bool = True
) -> Iterator[Cluster]:
    """The user `app` has the password `secret` and owns /app/. Certificates that `home` has already are used."""
    # etcd's JSON gateway refuses a client certificate with a common name.
    subjects = {"ca": "/CN=ca", "server": "/CN=server", "peer": "/CN=peer", "root": "/CN=root", "client": "/O=clients"}
    for name, subject in subjects.items():
        if not (home / f"{name}.crt").exists():
            issue(home, name, subject, "rsa:2048" if name == "peer" else P256)
    cluster = Cluster(home, {name: [reserve_port() for _ in range(3)] for name in names}, list(flags))
    try:
        for name in names:
            cluster.start(name, ORACLES / f"etcd-{version}/etcd")
        for name in names:
            cluster.wait_for(name, "/health")
        for line in USERS if has_users else []:
            # An election may interrupt a command that has had its effect.
            eventually(
                line, lambda line=line: re.fullmatch("(.*already exists.*)?", cluster.mechictl(line).stderr, re.S)
            )
        yield cluster
    finally:
        for process in cluster.processes.values():
            process.stop(signal.SIGKILL)
