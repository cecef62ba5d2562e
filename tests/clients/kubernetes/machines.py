"""Machines for real nodes: private mount, PID, network, UTS, IPC and cgroup namespaces, on a bridge without a way out.

Nothing outside them changes, apart from cgroups below the test's own. A machine ends with the test's process.
"""

import hashlib
import io
import json
import os
import shlex
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from conftest import ORACLES, PROGRAMS, WAIT_SECONDS, Process, eventually

BUSYBOX = "localhost/mechi/busybox:1"
NAMESPACES = "--mount --pid --net --uts --ipc --cgroup"
PATH = f"{PROGRAMS}:{ORACLES}/kubectl-1.37:/usr/local/bin:/usr/sbin:/usr/bin:{os.environ['PATH']}"
# Writes api.crt and api.key, for an API on loopback.
CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -keyout api.key -out api.crt "
    "-addext subjectAltName=IP:127.0.0.1,DNS:kubernetes.default.svc"
)
# What a node may change while it runs.
STATE = """ip -brief link; ip -4 address; ip -4 route show table all; nft --stateless list ruleset
cat /proc/sys/net/ipv4/ip_forward /proc/sys/kernel/panic /proc/sys/vm/overcommit_memory /proc/self/mountinfo
find /sys/fs/cgroup -type d; ss -Hlntu; grep -hE '^(containerd.*|kube.*|httpd|sleep|mechi.*|unshare)$' /proc/*/comm
find /run /var/lib /var/log {0}/etc {0}/usr | grep -vE '^/var/lib/(plane|mechi-node)|^/run/mechi-node(/.*lock)?$'"""

needs_machines = pytest.mark.skipif(
    os.geteuid() != 0 or not (ORACLES / "kubelet-1.34.3").exists(),
    reason="needs root, and micromamba for tests/oracles.sh to fetch a kubelet",
)


def own_cgroups() -> Iterator[Path]:
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for _, name, path in lines:
        if name or len(lines) == 1:
            yield Path("/sys/fs/cgroup", name.removeprefix("name="), path[1:])


def make_cgroup(path: Path) -> None:
    path.mkdir(exist_ok=True)
    if (path / "cpuset.mems").exists() and (path / "tasks").exists():
        for name in ["cpuset.cpus", "cpuset.mems"]:
            (path / name).write_text((path.parent / name).read_text())
        (path / "cgroup.clone_children").write_text("1")


def remove_cgroup(path: Path) -> bool:
    for folder, _, _ in os.walk(path, topdown=False):
        with suppress(OSError):
            os.rmdir(folder)
    return not path.exists()


def in_cgroups(cgroups: list[Path], line: str) -> list[str]:
    moves = "".join(f"echo $$ >{shlex.quote(str(cgroup))}/cgroup.procs; " for cgroup in cgroups)
    return ["sh", "-ec", f'{moves}exec {line} "$@"', "sh"]


def image_archive(path: Path, name: str, files: dict[str, bytes], settings: dict[str, Any]) -> None:
    """Writes an image as `docker save` does."""

    def pack(files: dict[str, bytes]) -> bytes:
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            for file, content in files.items():
                entry = tarfile.TarInfo(file)
                entry.size, entry.mode = len(content), 0o755
                archive.addfile(entry, io.BytesIO(content))
        return packed.getvalue()

    layer = pack(files)
    layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = {"os": "linux", "architecture": "amd64", "config": settings, "rootfs": layers}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    texts = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode()}
    path.write_bytes(pack(texts | {"layer.tar": layer}))


class Machine:
    def __init__(self, stack: ExitStack, home: Path, name: str) -> None:
        self.name, self.folder, self.address, self.kubeconfig = name, home / name, "", ""
        self.folder.mkdir()
        self.cgroups = [Path(tempfile.mkdtemp(prefix="mechi-machine-", dir=own)) for own in own_cgroups()]
        for cgroup in self.cgroups:
            stack.callback(eventually, f"{cgroup} is removed", lambda cgroup=cgroup: remove_cgroup(cgroup))
            make_cgroup(cgroup)
            make_cgroup(cgroup / "programs")
        line = in_cgroups(self.cgroups, f"unshare {NAMESPACES} --fork --kill-child --mount-proc --propagation private")
        line += [str(Path(__file__).with_name("machine.sh")), str(self.folder), name, str(ORACLES.resolve())]
        self.first = Process(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": PATH}, text=True)
        stack.callback(self.cut_power)
        assert self.first.first_line() == "up"
        self.id = int(Path(f"/proc/{self.first.pid}/task/{self.first.pid}/children").read_text())

    def cut_power(self) -> None:
        """The kernel kills all processes of the machine."""
        self.first.stdin.close()
        self.first.wait(WAIT_SECONDS)

    def popen(self, script: str, **options: Any) -> Process:
        assert self.first.poll() is None, "the machine is off, so its id may be another process's"
        enter = f"nsenter --target {self.id} {NAMESPACES} --wdns={shlex.quote(str(self.folder))}"
        line = in_cgroups([cgroup / "programs" for cgroup in self.cgroups], enter) + ["bash", "-c", script]
        variables = {"PATH": PATH, "HOME": str(self.folder), "TMPDIR": str(self.folder), "KUBECONFIG": self.kubeconfig}
        return Process(line, env=variables, text=True, **options)

    def attempt(self, script: str, text: str = "", seconds: int = WAIT_SECONDS) -> tuple[int, str]:
        """The exit code, and both outputs."""
        child = self.popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        try:
            output, _ = child.communicate(text, seconds)
        except subprocess.TimeoutExpired as error:
            raise AssertionError(f"{script} has not ended: {(error.output or b'').decode()}") from None
        return child.returncode, output

    def run(self, script: str, text: str = "", seconds: int = WAIT_SECONDS) -> str:
        code, output = self.attempt(script, text, seconds)
        assert code == 0, f"{script}: {output}"
        return output

    def get(self, words: str) -> Any:
        return json.loads(self.run(f"kubectl get -o json {words}"))

    def state(self) -> list[str]:
        lines = self.attempt(f"exec 2>/dev/null; {STATE.format(self.folder)}")[1].splitlines()
        assert any(line.startswith("lo ") for line in lines), f"the machine's links are listed: {lines}"
        return sorted(lines)

    def start(self, name: str, flags: str) -> Program:
        """Starts `mechi-control`."""
        log, script = self.folder / f"{name}.log", f"echo $$; exec mechi-control {flags}"
        child = self.popen(script, log=log, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        return Program(self, child, int(child.first_line()))

    def up(self, flags: str) -> Program:
        program = self.start("up", f"up {flags}")
        self.kubeconfig = program.child.stdout.readline().strip()
        assert self.kubeconfig, program.child.logged()
        return program


@dataclass
class Program:
    machine: Machine
    child: Process
    id: int

    def says(self, text: str) -> None:
        self.child.says(text)

    def stop(self, signal: str = "TERM") -> None:
        self.machine.run(f"kill -{signal} {self.id}")
        assert self.child.wait(WAIT_SECONDS) == 0 or signal == "KILL", self.child.logged()


@contextmanager
def machines(home: Path, *names: str) -> Iterator[list[Machine]]:
    """A single machine has only loopback. Several are in one subnet."""
    with ExitStack() as stack:
        made = [Machine(stack, home, name) for name in names]
        if len(made) > 1:
            switch = Machine(stack, home, "switch")
            switch.run("ip link add switch up type bridge")
            # The switch's own PID namespace does not have the other machines' ids.
            in_switch = ["nsenter", f"--target={switch.id}", "--net", "sh", "-ec"]
            for number, machine in enumerate(made, 1):
                machine.address = f"192.168.77.{number}"
                link = f"ip link add port{number} up master switch type veth peer name eth0 netns {machine.id}"
                subprocess.run([*in_switch, link], check=True, env={"PATH": PATH})
                machine.run(f"ip address add {machine.address}/24 dev eth0 && ip link set eth0 up")
        yield made
