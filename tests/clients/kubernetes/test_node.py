"""`mechi-control node`: what it says before it starts, and its tutorial. test_real_nodes.py has the long tests."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from machines import BUSYBOX, CERTIFICATE, machines, needs_machines
from operators import Api
from plane import CONTROL, control, start_up

from conftest import TOP, WAIT_SECONDS, eventually, reserve_port


def unprivileged(folder, *words):
    """Runs mechi-control without root, and with an empty PATH."""
    drop = ["unshare", "--map-user=65534", "--mount", "--net", "--pid", "--fork"] if os.geteuid() == 0 else []
    line = [*drop, "env", "-i", f"PATH={folder}", CONTROL, *words]
    return subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=WAIT_SECONDS)


@pytest.mark.parametrize("command", ["node", "node --dry-run", "up --real-node --data-dir data"])
def test_all_that_is_missing_is_in_one_list_and_nothing_is_written(tmp_path, command):
    (tmp_path / "kubelet").write_text("#!/bin/sh\necho Kubernetes v1.29.3\n")
    (tmp_path / "kubelet").chmod(0o755)
    (tmp_path / "busybox").symlink_to("/bin/sh")
    done = unprivileged(tmp_path, *command.split(), "--node-name=No_name", "--node-ip=127.0.0.1", "--node-dir=a:b")
    assert done.returncode == 1 and done.stderr.count("cannot be a node yet") == 1, done.stderr
    for text in [
        r"sudo apt-get install containerd .*busybox-static\n",
        r"not in PATH: kube-proxy\. Install them with:\n +micromamba create",
        r'kubelet says "Kubernetes v1\.29\.3": install version 1\.31 or later',
        "run this command with sudo",
        '"No_name" is no node\'s name',
        r"--node-ip 127\.0\.0\.1 is no address",
        "without a colon",
    ]:
        assert re.search(text, done.stderr), (text, done.stderr)
    assert ("no credentials yet" in done.stderr) == (command == "node")
    assert ("changes this machine as follows" in done.stdout) == ("--dry-run" in command)
    assert sorted(os.listdir(tmp_path)) == ["busybox", "kubelet"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--service-network 10.244.0.0/16", "a private /16"),
        ("--service-network 10.96.0.0/12", "a private /16"),
        ("--service-network 10.96.3.0/16", "a private /16"),
        ("--service-network 8.8.0.0/16", "a private /16"),
        ("--advertise-address 192.168.77.1", "--listen"),
        ("--listen :0 --advertise-address 0.0.0.0", "that other machines can reach"),
        ("--listen 127.0.0.1:0 --advertise-address 192.168.77.1 --client-ca ca.crt", "cannot be used with"),
        ("--listen 127.0.0.1:0 --advertise-address 192.168.77.1 --tls-key api.key", "cannot be used with"),
        ("--node-name one", "--real-node"),
    ],
)
def test_up_refuses_a_wrong_address(tmp_path, flags, message):
    done = control(tmp_path, "up", *flags.split())
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr


def test_a_cluster_keeps_the_service_network_of_its_first_start(tmp_path):
    listen = f"--listen=127.0.0.1:{reserve_port()}"

    def address_of_new_service(name, *flags):
        with start_up(tmp_path / "log", "--nodes=0", "--data-dir=data", listen, *flags) as child:
            service = {"metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}}
            created = Api(child.first_line())("POST", "/api/v1/namespaces/default/services", service)
            return created.json()["spec"]["clusterIP"]

    assert address_of_new_service("first", "--service-network=10.96.0.0/16") == "10.96.0.2"
    assert address_of_new_service("second") == "10.96.0.3"
    assert "cannot change" in control(tmp_path, "up", "--data-dir=data", "--service-network=10.97.0.0/16").stderr


@needs_machines
def test_what_another_program_uses_is_refused_and_left_alone(tmp_path):
    with machines(tmp_path, "one") as [one]:
        one.run("""set -e; ip link add mechi1 up type veth; ip address add 10.0.3.4/24 dev mechi1
            ip route add unreachable 10.244.7.0/24; nft add table ip kube-proxy; mkdir -p full/file
            mkdir "$(ls -d /sys/fs/cgroup/pids /sys/fs/cgroup 2>/dev/null | tail -1)/kubepods"
            busybox httpd -p 10250; echo 0 >/proc/sys/net/ipv4/ip_forward""")
        before = one.state()
        code, output = one.attempt("mechi-control up --real-node --node-dir full")
        for text in ["link mechi1", "uses 10.0.3.", "uses 10.244.7.0/24", "ip kube-proxy", "another kubelet"]:
            assert text in output, output
        assert code == 1 and "10.244.0.1:10250/tcp" in output and "not a node's folder" in output, output
        assert "sysctl -w net.ipv4.ip_forward=1" in output, output
        assert one.run("mechi-control node undo") == "nothing to undo\n"
        assert one.state() == before


@needs_machines
def test_a_cluster_that_is_not_mechis_is_not_joined(tmp_path):
    with machines(tmp_path, "one") as [one]:
        one.kubeconfig = "kubeconfig"
        one.run(f"""set -e; {CERTIFICATE}; echo '{{"gitVersion": "v1.34.3"}}' >version
            kubectl config set-cluster other --server https://127.0.0.1:6443 --certificate-authority api.crt
            kubectl config set-credentials other --token secret
            kubectl config set-context other --cluster other --user other && kubectl config use-context other
            openssl s_server -WWW -accept 127.0.0.1:6443 -cert api.crt -key api.key >/dev/null 2>&1 &
            curl -s --retry 9 --retry-connrefused --cacert api.crt https://127.0.0.1:6443/version""")
        code, output = one.attempt("mechi-control node")
        assert code == 1 and "127.0.0.1:6443 is not that of mechi-control" in output, output


@needs_machines
def test_another_user_gets_nothing_from_any_socket_or_file_of_a_plane_with_a_real_node(tmp_path: Path) -> None:
    with machines(tmp_path, "one") as [one]:
        # A folder that exists, and keeps nobody out.
        one.run("mkdir -m 755 /var/lib/plane; install $(command -v mechictl) /usr/local/bin")
        up = one.up("--data-dir /var/lib/plane --members 3 --real-node")
        up.says("the node is ready")
        one.run(f"""set -e; kubectl run covert --image {BUSYBOX} --env A=covert -- sh -c 'echo covert; sleep 999'
            kubectl wait pod/covert --for condition=Ready --timeout {WAIT_SECONDS}s""")
        other = "setpriv --reuid=65534 --regid=65534 --clear-groups"
        ask = "/usr/local/bin/mechictl get /mechi-control-credentials --endpoints $(</var/lib/plane/endpoints)"
        assert "PRIVATE KEY" in one.run(f"{ask} --dial-timeout {WAIT_SECONDS}s --command-timeout {WAIT_SECONDS}s")
        assert "PRIVATE KEY" not in one.attempt(f"{other} {ask} --command-timeout 1s")[1]

        # The node's programs have mounts of their own, so their sockets are found by their files.
        listening = {Path(line.split()[4]).name for line in one.run("ss -Hlnx").splitlines()}
        sockets = one.run("find /run/mechi-node /var/lib/plane -type s").split()
        # The kubelet renames one socket after it has bound it.
        assert len(listening - {Path(path).name for path in sockets}) <= 1 and len(sockets) >= len(listening) >= 8
        each = f'{other} sh -c \'while read -r path; do test $0 "$path" && echo "$path"; done; true\''
        assert one.run(f"{each} -e", "\n".join([*sockets, "/var/lib/plane/store", ""])) == "/var/lib/plane/store\n"
        assert one.attempt(f"find /run/mechi-node /var/lib/plane -type f 2>/dev/null | {each} -r")[1] == ""

        def all_ports() -> list[str]:
            """Those of the API, its relay, DNS, the kubelet, containerd's streams, and two of kube-proxy."""
            ports = [line.split()[3] for line in one.run("ss -Hlnt").splitlines()]
            return ports if len(ports) >= 7 else []

        paths = "{,pods,members,metrics,healthz,configz,logs/,containerLogs/default/covert/covert,exec/x,api/v1/pods}"
        get = f"{other} curl --silent --insecure --max-time {WAIT_SECONDS}"
        # DNS has only the names of Services, and would wait for the rest of a query.
        for port in (port for port in eventually("all programs listen", all_ports) if not port.endswith(":53")):
            url = f"{{http,https}}://{port}"
            said = one.attempt(f"{get} '{url}/{paths}'; {get} -d {{}} '{url}/v3/kv/range'")[1]
            assert said and not re.search("covert|BEGIN|peerURLs|cluster_id|key is not provided", said), (port, said)
        up.stop()


@needs_machines
def test_the_tutorials_commands_print_what_it_says_and_leave_the_machine_as_it_was(tmp_path):
    tutorial = (TOP / "docs/kubernetes/real-nodes.md").read_text().split("\n## ")[1]
    _install, *steps = re.findall(r"```sh\n(.*?)```", tutorial, re.DOTALL)
    with machines(tmp_path, "one") as [one]:
        before = one.state()
        output = one.run("set -e\n" + "\n".join(steps), seconds=3 * WAIT_SECONDS)
        assert len(re.findall(r"^hello from web-", output, re.MULTILINE)) == 3, output
        for text in ["OOMKilled", "filling the cache", "All objects are in their desired state", "changes are undone"]:
            assert text in output, output
        assert one.state() == before
