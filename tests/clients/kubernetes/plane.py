"""Starts `mechi-control up` for the tests, and ends it."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from operators import Api, Object

from conftest import ORACLES, PROGRAMS, WAIT_SECONDS, Process

CONTROL = PROGRAMS / "mechi-control"
ENVIRONMENT = os.environ | {"PATH": f"{PROGRAMS}:{ORACLES}/kubectl-1.37:{os.environ['PATH']}", "TZ": "UTC"}
UNENFORCED = "--accept-unenforced"
AT_ONCE = "start=0ms,ready=0ms,stop=0ms"


def control(folder: Path, *words: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs a command of mechi-control to its end."""
    variables = ENVIRONMENT | {"TMPDIR": str(folder)}
    options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": 20 * WAIT_SECONDS}
    return subprocess.run([CONTROL, *words], cwd=folder, env=variables, **options)


def start_up(log: Path, *flags: str, **variables: str) -> Process:
    """Starts `up` in the folder of the log. Once it is ready, its first line is the path of the kubeconfig."""
    options = {"cwd": log.parent, "env": ENVIRONMENT | variables, "stdout": subprocess.PIPE, "text": True}
    return Process([CONTROL, "up", *flags], log, signal.SIGTERM, **options)


@dataclass
class Plane:
    api: Api
    kubeconfig: Path
    log: Path

    def run(self, line: str, folder: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a line of the shell; its two outputs are joined."""
        home = self.log.parent
        variables = ENVIRONMENT | {"KUBECONFIG": str(self.kubeconfig), "HOME": str(home), "TMPDIR": str(home)}
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run(["bash", "-c", line], env=variables, cwd=folder, timeout=WAIT_SECONDS, **options)

    def create(self, path: str, name: str, metadata: Object | None = None, **fields: Any) -> Object:
        answer = self.api("POST", path, {"metadata": {"name": name} | (metadata or {})} | fields)
        assert answer.status_code == 201, answer.text
        return answer.json()

    def get(self, path: str) -> Object:
        return self.api("GET", path).json()

    def is_gone(self, path: str) -> bool:
        return self.api("GET", path).status_code == 404


@contextmanager
def up(home: Path, *flags: str, script: str = AT_ONCE) -> Iterator[Plane]:
    """Also checks that the control plane stops cleanly, without a violation, and removes its kubeconfig."""
    log = home / "log"
    with start_up(log, f"--script={script}", *flags, MECHI_CONTROL_LOG="debug") as child:
        path = child.first_line()
        yield Plane(Api(path), Path(path), log)
    problems = [line for line in log.read_text().splitlines() if " ERROR " in line or "panicked" in line]
    assert (child.returncode, problems, Path(path).exists()) == (0, [], False)
