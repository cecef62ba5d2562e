"""Real clients, old and new, put, get, watch and keep a lease alive while the leader dies.

Each program in failover/ takes its endpoints, a key, and for TLS the file of a CA. It writes the key with a lease,
watches KEY/later, and prints a line. After a line of input it writes that key, and prints its value from the watch and
from a get. It renews the lease until its input ends.
"""

import json
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from conftest import MECHI, ORACLES, PROGRAMS, Process, eventually, mechictl, needs, reserve_port

SOURCES = Path(__file__).with_name("failover")
TTL = 15
# Each version's package, and the modules that its users had.
CLIENTV3 = {
    "3.3": (
        "github.com/coreos/etcd/clientv3",
        """github.com/coreos/etcd@v3.3.13+incompatible google.golang.org/grpc@v1.13.0 github.com/gogo/protobuf@v1.2.1
        github.com/golang/protobuf@v1.3.2 google.golang.org/genproto@v0.0.0-20190819201941-24fa4b261c55""",
    ),
    "3.4": ("go.etcd.io/etcd/clientv3", "go.etcd.io/etcd@v0.5.0-alpha.5.0.20200910180754-dd1b699fc489"),
    "3.5.0": ("go.etcd.io/etcd/client/v3", "go.etcd.io/etcd/client/v3@v3.5.0"),
    "3.7.5": ("go.etcd.io/etcd/client/v3", "go.etcd.io/etcd/client/v3@v3.7.5"),
}
# Each client's build, and its command.
BUILDS = {
    f"clientv3-{version}": (
        f"""test -z "$(gofmt -l .)" && sed -i 's|"go.etcd.io/etcd/client/v3"|"{package}"|' main.go
        printf 'module failover\\ngo 1.27\\n' >go.mod
        printf 'require %s\\n' {" ".join(modules.split())} | tr @ ' ' >>go.mod
        go build -mod=mod -o client main.go && go vet -mod=mod main.go""",
        ["./client"],
    )
    for version, (package, modules) in CLIENTV3.items()
} | {
    "python": ("", [sys.executable, "./client.py"]),
    "cpp": (
        """protoc --cpp_out=. --grpc_out=. --plugin=protoc-gen-grpc="$(command -v grpc_cpp_plugin)" rpc.proto
        c++ -std=c++23 -Wall -Werror -o client client.cc rpc*.pb.cc $(pkg-config --cflags --libs grpc++ protobuf)""",
        ["./client"],
    ),
    "node": (
        """cp $0/node/package.json . && npm install --engine-strict --silent --no-audit --prefer-offline
        npx oxlint --deny-warnings *.js""",
        ["node", "./client.js"],
    ),
    "jetcd": (
        """mvn -B -q -f $0/java/pom.xml dependency:copy-dependencies -DoutputDirectory="$PWD/lib"
        javac --release 25 -Xlint:all,-classfile -Werror -cp 'lib/*' Failover.java""",
        ["java", "-XX:TieredStopAtLevel=1", "-cp", "./:./lib/*", "Failover"],
    ),
}
MARKS = {
    "cpp": needs("c++", "grpc_cpp_plugin", source="Debian: g++ libgrpc++-dev libprotobuf-dev protobuf-compiler-grpc"),
    "node": needs("node", "npm", source="Node.js 26"),
    "jetcd": needs("javac", "mvn", source="Java 25 and Maven 3.10"),
}


def forms(name: str, scheme: str, ports: list[int], home: Path) -> list[str]:
    """Three endpoints with the leader's first; and a follower by its address, by a DNS name and by its socket."""
    all_three = [f"127.0.0.1:{port}" for port in ports]
    one, named, socket = all_three[1], f"localhost:{ports[1]}", f"localhost:{ports[1]}"
    if name in ("python", "cpp"):
        return [f"ipv4:{','.join(all_three)}", one, named, f"unix:{home}/{socket}"]
    urls = [",".join(f"{scheme}://{address}" for address in addresses) for addresses in [all_three, [one], [named]]]
    sockets = {"jetcd": [], "node": [f"unix:{home}/{socket}"]}
    return urls + sockets.get(name, [f"{scheme.replace('http', 'unix')}://{socket}"])


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in BUILDS])
def test_the_client_is_served_at_each_form_of_endpoint_across_a_change_of_leader(name: str, tmp_path: Path) -> None:
    folder = shutil.copytree(SOURCES, ORACLES / f"failover-{name}", dirs_exist_ok=True)
    subprocess.run(["timeout", "900", "sh", "-ec", BUILDS[name][0], SOURCES.parent], cwd=folder, check=True)
    command = [word.replace("./", f"{folder}/") for word in BUILDS[name][1]]
    for line in ["init", "add-member m --hosts 127.0.0.1,localhost"]:
        subprocess.run([PROGRAMS / "mechi", "certs", *line.split()], cwd=tmp_path, check=True, capture_output=True)
    own = tmp_path / "certs/members/m"
    # Each member's ports for peers, for plain clients, and for TLS.
    ports = [[reserve_port() for _ in range(3)] for _ in range(3)]
    founders = ",".join(f"m{n}=http://127.0.0.1:{peer}" for n, (peer, _, _) in enumerate(ports))
    with ExitStack() as stack:
        members = {}
        for n, (peer, plain, secure) in enumerate(ports):
            urls = f"http://127.0.0.1:{plain},https://127.0.0.1:{secure}"
            flags = f"""--name=m{n} --initial-cluster={founders} --advertise-client-urls={urls}
                --listen-client-urls={urls},unix://localhost:{plain},unixs://localhost:{secure}
                --listen-peer-urls=http://127.0.0.1:{peer} --initial-advertise-peer-urls=http://127.0.0.1:{peer}
                --cert-file={own}/server.crt --key-file={own}/server.key"""
            members[plain] = stack.enter_context(Process([MECHI, *flags.split()], tmp_path / f"{n}.log", cwd=tmp_path))
        for member in members.values():
            member.says("serving client traffic")

        def leads(port: int) -> bool:
            status = json.loads(mechictl(port, "endpoint", "status", "-w", "json"))[0]["Status"]
            return status.get("leader") == status["header"]["member_id"]

        ports.sort(key=lambda member: not leads(member[1]))
        leader, follower, other = (plain for _, plain, _ in ports)
        clients = {}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 1, "text": True}
        for scheme, column, ca in [("http", 1, ""), ("https", 2, str(own / "members-ca.crt"))]:
            for endpoints in forms(name, scheme, [member[column] for member in ports], tmp_path):
                key = f"key{len(clients)}"
                line = [*command, endpoints, key, str(TTL), ca]
                clients[key] = stack.enter_context(Process(line, tmp_path / f"{key}.log", cwd=tmp_path, **pipes))
                assert clients[key].first_line() == "ready", endpoints
        assert leads(leader), "no verdict: the leader has changed by itself"
        members.pop(leader).kill()
        eventually("a new leader", lambda: leads(follower) or leads(other))
        changed = time.monotonic()
        for key, client in clients.items():
            client.stdin.write("\n")
            assert client.first_line() == f"watched {key}, read {key}", client.args
        # A new leader extends each lease once.
        time.sleep(max(0, changed + TTL + 3 - time.monotonic()))
        assert set(clients) <= set(mechictl(follower, "get", "--prefix", "key", "--keys-only").split())
        assert [
            line for member in members.values() for line in member.logged().splitlines() if "rejected" in line
        ] == []
