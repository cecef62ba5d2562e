"""Mechi's Helm chart on a real node. It needs root and minutes, so only `./test --long` runs it."""

import json
import re
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml
from machines import image_archive, machines, needs_machines
from test_chart import CHART
from test_helm import HELM
from test_real_nodes import has, prints

from conftest import PROGRAMS, WAIT_SECONDS, eventually

pytestmark = needs_machines
# Four clients of the Service. They print each key whose put was acknowledged, and end with their standard input.
WRITERS = """
import base64, itertools, os, sys, threading, time, requests
def write(client):
    session = requests.Session()
    for number in itertools.count():
        key = f"load/{client}/{number}"
        body = dict.fromkeys(["key", "value"], base64.b64encode(key.encode()).decode())
        try:
            tls = {"verify": "ca.crt", "cert": ("tls.crt", "tls.key")}
            session.post("https://mechi.default.svc:2379/v3/kv/put", json=body, timeout=10, **tls).raise_for_status()
            os.write(1, f"{key}\\n".encode())
        except requests.RequestException:
            os.write(2, b"failed\\n")
            session.close()
        time.sleep(0.03)
for client in range(4):
    threading.Thread(target=write, args=[client], daemon=True).start()
sys.stdin.read()
"""


def write_image(path):
    """Like the released image, it has no shell. The programs under test also need their libraries."""
    files = {f"usr/local/bin/{name}": (PROGRAMS / name).read_bytes() for name in ["mechi", "mechictl"]}
    linked = subprocess.run(["ldd", PROGRAMS / "mechi", PROGRAMS / "mechictl"], capture_output=True, text=True).stdout
    libraries = re.findall(r"(/\S+) \(0x", linked)
    files |= {library[1:]: Path(library).read_bytes() for library in libraries}
    folders = ":".join(sorted({str(Path(library).parent) for library in libraries}))
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    variables = ["PATH=/usr/local/bin", f"LD_LIBRARY_PATH={folders}"]
    image_archive(path, f"mechi:{version}", files, {"Env": variables, "User": "65532:65532"})


def local_volume(one, name, mode):
    (one.folder / name).mkdir()
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["one"]}]}
    spec = {"capacity": {"storage": "8Gi"}, "accessModes": [mode], "local": {"path": str(one.folder / name)}}
    spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [here]}}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


@pytest.fixture
def one(tmp_path):
    """A real node with the image, free volumes, and the claim `backups`."""
    with machines(tmp_path, "one") as [one]:
        one.up("--real-node").says("the node is ready")
        write_image(one.folder / "mechi.tar")
        one.run("mechi-control node load mechi.tar && rm mechi.tar")
        spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "8Gi"}}}
        items = [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}, "spec": spec}]
        items += [local_volume(one, f"volume-{n}", "ReadWriteOnce" if n else "ReadWriteMany") for n in range(12)]
        one.run("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
        yield one


def helm(one, line):
    code, output = one.attempt(f"{HELM} {line} --timeout {WAIT_SECONDS}s", seconds=2 * WAIT_SECONDS + 10)
    logs = "mechi-control failing; kubectl logs -l app.kubernetes.io/name=mechi --prefix --tail 8"
    assert code == 0, f"{line}: {output}{one.attempt(logs)[1]}"


def upgrade(one, flags):
    helm(one, f"upgrade --install mechi {CHART} --reuse-values {flags}")


def ctl(member, line):
    return f"kubectl exec mechi-{member} -- mechictl --command-timeout=30s {line}"


def settled(one, count):
    """Waits until exactly `count` members are listed and ready; returns their ids, by name."""
    ready = '.items[*].status.conditions[?(@.type=="Ready")].status'
    has(one, "pods -l app.kubernetes.io/component=member", ready, " ".join(["True"] * count))
    prints(one, ctl(0, "member list"), "\n".join([r"\w+, started, [^\n]*, false"] * count))
    return {line.split(", ")[2]: line.split(", ")[0] for line in one.run(ctl(0, "member list")).splitlines()}


def lose_volumes(one, *members):
    one.run("kubectl delete --wait=false pvc " + " ".join(f"data-mechi-{member}" for member in members))
    one.run("kubectl delete --ignore-not-found pod " + " ".join(f"mechi-{member}" for member in members))


@contextmanager
def load(one):
    """Yields a function that waits for 100 more acknowledged writes, and returns all so far."""
    secret = "kubectl get secret mechi-client -o go-template='{{index .data \"'$file'\" | base64decode}}'"
    one.run(f"for file in ca.crt tls.crt tls.key; do {secret} >$file; done")
    one.run(f"echo {one.get('service/mechi')['spec']['clusterIP']} mechi.default.svc >>/etc/hosts")
    (one.folder / "writers.py").write_text(WRITERS)
    keys, failures, began = one.folder / "acknowledged", one.folder / "failures", time.monotonic()

    def progress(step):
        known = keys.read_text().count("\n")
        eventually(f"writes succeed after {step}", lambda: keys.read_text().count("\n") >= known + 100)
        failed = failures.read_text().count("failed")
        print(f"{time.monotonic() - began:4.0f} s, {known} puts acknowledged, {failed} failed: {step}")
        return set(keys.read_text().split("\n")[:-1])

    with one.popen(f"exec {sys.executable} writers.py >{keys} 2>{failures}", stdin=subprocess.PIPE):
        eventually("the writers run", failures.exists)
        yield progress


def test_no_acknowledged_write_is_lost_with_a_pod_or_a_volume_or_by_scaling(one):
    upgrade(one, "--wait")
    helm(one, "test mechi")
    first = settled(one, 3)
    with load(one) as progress:
        progress("the installation")
        status = json.loads(one.run(ctl(0, "endpoint status -w json")))[0]["Status"]
        [leader] = [name for name, id in first.items() if int(id, 16) == status["leader"]]
        one.run(f"kill -KILL $(grep -lzx -e --name={leader} /proc/*/cmdline 2>/dev/null | cut -d/ -f3)")
        one.run(f"kubectl delete pod {leader}")
        assert settled(one, 3) == first
        progress("the loss of the leader's pod")

        lose_volumes(one, 0)
        three = settled(one, 3)
        assert [name for name in first if three[name] != first[name]] == ["mechi-0"]
        progress("the loss of a volume")

        containers = "kubectl get pods mechi-{0,1,2} -o jsonpath={..containerID}"
        before = one.run(containers)
        upgrade(one, "--wait --set replicas=5")
        five = settled(one, 5)
        progress("scaling to five")
        upgrade(one, "--wait --set replicas=3")
        assert settled(one, 3) == three
        progress("scaling to three")
        upgrade(one, "--wait --set replicas=5")
        assert dict(settled(one, 5).items() & five.items()) == three
        progress("scaling to five, on the volumes of removed members")
        helm(one, "rollback mechi 1 --wait")
        assert settled(one, 3) == three
        assert one.run(containers) == before
        progress("a rollback to three")

        one.run("kubectl delete secret mechi-member mechi-client")
        upgrade(one, "--wait --set flags.auto-compaction-retention=1h")
        assert settled(one, 3) == three and one.run(containers) != before
        acknowledged = progress("a rolling update with renewed certificates")
    for member in range(3):
        stored = one.run(ctl(member, "get --prefix load/ --print-value-only")).split()
        assert acknowledged - set(stored) == set()


def test_a_cluster_with_own_secrets_and_users_is_recovered_from_one_member_and_restored_from_backups(one):
    one.run("""set -e; mechi certs init; mechi certs add-client root
        mechi certs add-member m --hosts '*.mechi-members.default.svc.cluster.local'
        secret() { kubectl create secret generic $1 --from-file=tls.crt=$2.crt --from-file=tls.key=$2.key "${@:3}"; }
        cd certs/members/m; secret members peer --from-file=ca.crt=members-ca.crt --from-file=clients-ca.crt
        cd ../../clients/root; secret root client --from-file=ca.crt=members-ca.crt
        openssl rand -hex 32 | kubectl create secret generic backup-key --from-file=backup.key=/dev/stdin""")
    tls = "tls.memberSecret=members,tls.clientSecret=root,tls.clientCAKey=clients-ca.crt"
    upgrade(one, f"--wait --set {tls},backup.claim=backups,backup.keySecret=backup-key")
    for line in ["user add root --no-password", "auth enable", "put kept 1"]:
        one.run(ctl(0, line))

    lose_volumes(one, 0, 2)
    prints(one, "kubectl logs mechi-0", ".*a cluster with a quorum to add this member.*")
    upgrade(one, "--set recovery.action=inspect,recovery.member=1")
    assert "the WAL ends at term" in one.run("kubectl logs job/mechi-recovery")
    upgrade(one, """--set recovery.action=recover --set-json 'recovery.args=["--assume-lost=mechi-0,mechi-2"]'""")
    one.run("kubectl delete job/mechi-recovery pvc/data-mechi-0 pvc/data-mechi-2")
    upgrade(one, "--wait --set recovery.action= --set-json 'recovery.args=[]'")
    settled(one, 3)
    assert one.run(ctl(2, "get kept --print-value-only")) == "1\n"

    upgrade(one, "--wait --set replicas=1")
    settled(one, 1)
    header = json.loads(one.run(ctl(0, "put kept 2 -w json")))["header"]
    backup = f"/var/backups/mechi --cluster={header['cluster_id']:x}"
    prints(one, f"kubectl exec mechi-0 -- mechi backup list {backup}", f".*{header['revision']}.*")
    one.run(ctl(0, "put kept 3"))
    one.run(f"{HELM} get values mechi -o yaml >values.yaml && {HELM} uninstall mechi")
    one.run("kubectl delete job,pvc -l app.kubernetes.io/instance=mechi")
    restore = f"recovery.args={{--at={header['revision']},--cluster={header['cluster_id']:x}}}"
    upgrade(one, f"--values values.yaml --set replicas=3,recovery.action=restore --set '{restore}'")
    helm(one, f"upgrade mechi {CHART} --values values.yaml --set replicas=3 --wait")
    settled(one, 3)
    assert one.run(ctl(2, "get kept --print-value-only")) == "2\n"
    assert "Authentication Status: true" in one.run(ctl(0, "auth status"))
