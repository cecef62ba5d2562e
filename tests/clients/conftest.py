"""Starts members for the tests, and ends them."""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import requests

TOP = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("MECHI_PROGRAMS", TOP / "target/debug"))
ORACLES = Path(os.environ["MECHI_ORACLES"])
WAIT_SECONDS = 120


def needs(*programs: str, packages: str) -> pytest.MarkDecorator:
    """Marks a test that needs programs which tests/oracles.sh cannot fetch."""
    missing = [program for program in programs if not shutil.which(program)]
    return pytest.mark.skipif(bool(missing), reason=f"needs {' and '.join(missing)} (Debian: {packages})")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def record_or_fail_skip() -> Generator[None, Any, Any]:
    """Appends a skip to the file MECHI_SKIPS, from which ./test prints its summary. Without that variable, it fails."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if skips := os.environ.get("MECHI_SKIPS"):
            with open(skips, "a") as file:
                file.write(f"{report.nodeid}: {reason}\n")
        else:
            report.outcome, report.longrepr = "failed", f"{reason}; a skip fails unless MECHI_SKIPS names a file"
    return report


pytest_runtest_makereport = pytest_make_collect_report = record_or_fail_skip


def mechictl(port: int, *words: str, value: bytes = b"") -> str:
    line = [PROGRAMS / "mechictl", f"--endpoints=127.0.0.1:{port}", f"--command-timeout={WAIT_SECONDS}s", *words]
    return subprocess.check_output(line, input=value).decode()


def post(port: int, path: str, body: str = "", **options: Any) -> requests.Response:
    url = f"{'https' if 'cert' in options else 'http'}://127.0.0.1:{port}/v3/{path}"
    return requests.post(url, data=body.encode(), stream=True, timeout=WAIT_SECONDS, **options)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def eventually(what: str, holds: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + WAIT_SECONDS
    while not (found := holds()):
        assert time.monotonic() < deadline, what
        time.sleep(0.1)
    return found


@contextmanager
def running(home: Path, *flags: str, program: Path = PROGRAMS / "mechi", scheme: str = "http") -> Iterator[int]:
    """Runs one member, and yields its client port."""
    port = free_port()
    url, log = f"{scheme}://127.0.0.1:{port}", home / f"{port}.log"
    urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--listen-peer-urls=http://127.0.0.1:0"]
    line = [program, f"--data-dir={port}", "--bcrypt-cost=4", *urls, *flags]
    with log.open("w") as output, subprocess.Popen(line, cwd=home, stderr=output) as member:
        try:
            eventually(f"the member serves, see {log}", lambda: "serving client traffic" in log.read_text())
            yield port
        finally:
            member.kill()


@dataclass
class Secured:
    """A member that requires client certificates, and the password `secret` of `app`, who owns /app/."""

    port: int
    ca: str
    cert: str
    key: str


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[Secured]:
    for line in ["init", "add-member m --hosts 127.0.0.1", "add-client guest"]:
        subprocess.run([PROGRAMS / "mechi", "certs", *line.split()], cwd=tmp_path, check=True, capture_output=True)
    own, client = "certs/members/m", f"{tmp_path}/certs/clients/guest"
    flags = f"--cert-file={own}/server.crt --key-file={own}/server.key --trusted-ca-file={own}/clients-ca.crt"
    with running(tmp_path, *flags.split(), "--client-cert-auth", scheme="https") as port:
        member = Secured(port, f"{client}/members-ca.crt", f"{client}/client.crt", f"{client}/client.key")
        tls = [f"--endpoints=127.0.0.1:{port}", f"--cacert={member.ca}", f"--cert={member.cert}", f"--key={member.key}"]
        for line in [
            "user add root:root",
            "user add guest --no-password",
            "user add app:secret",
            "role add app",
            "role grant-permission app readwrite /app/ --prefix",
            "user grant-role app app",
            "auth enable",
        ]:
            subprocess.run([PROGRAMS / "mechictl", *tls, *line.split()], check=True, capture_output=True)
        yield member
