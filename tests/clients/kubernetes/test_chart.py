"""Mechi's own Helm chart, without real pods. test_chart_long.py runs it."""

import base64
import re
import subprocess

import pytest
import yaml
from plane import up
from test_helm import HELM, output, pytestmark  # noqa: F401

from conftest import PROGRAMS, TOP

CHART = TOP / "deploy/helm/mechi"
OWN = "tls.memberSecret=m,tls.clientSecret=c"


def helm(*words):
    return subprocess.run([HELM, *words], capture_output=True, text=True)


def render(values):
    done = helm("template", "db", CHART, "--namespace=shop", f"--set={values}")
    assert done.returncode == 0, done.stderr
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout) if one}


def test_the_chart_passes_lint_and_has_the_version_of_the_programs():
    done = helm("lint", "--strict", CHART, f"--set={OWN},backup.s3=s3://b,backup.s3Secret=s,recovery.action=restore")
    assert done.returncode == 0, done.stdout
    version = re.search(r'^version = "(.*)"', (TOP / "Cargo.toml").read_text(), re.MULTILINE)[1]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (version, version)


@pytest.mark.parametrize("values", ["replicas=7,backup.claim=b,backup.keySecret=k", "replicas=1,tls.enabled=false"])
def test_mechi_accepts_the_rendered_flags_and_certificates_of_the_last_member(tmp_path, values):
    objects = render(f"{values},flags.quota-backend-bytes=8589934592")
    objects["Secret", "k"] = {"data": {"backup.key": base64.b64encode(b"5f" * 32)}}
    spec = objects["StatefulSet", "db-mechi"]["spec"]
    [container] = spec["template"]["spec"]["containers"]
    mounts = {mount["name"]: tmp_path / mount["mountPath"][1:] for mount in container["volumeMounts"]}
    for volume in spec["template"]["spec"]["volumes"]:
        mounts[volume["name"]].mkdir(parents=True)
        if "secret" in volume:
            for file, content in objects["Secret", volume["secret"]["secretName"]]["data"].items():
                (mounts[volume["name"]] / file).write_bytes(base64.b64decode(content))
    name = f"db-mechi-{spec['replicas'] - 1}"
    flags = [flag.replace("=/", f"={tmp_path}/").replace("$(POD_NAME)", name) for flag in container["args"]]
    variables = {"ETCD_INITIAL_CLUSTER": objects["ConfigMap", "db-mechi-members"]["data"]["members"]}
    done = subprocess.run([PROGRAMS / "mechi", "config", *flags], env=variables, capture_output=True, text=True)
    assert done.returncode == 0 and "--quota-backend-bytes=8589934592" in flags, done.stderr
    assert all("--insecure-" in warning for warning in done.stderr.splitlines()), done.stderr
    assert bool(done.stderr) == ("tls.enabled=false" in values)
    budget = objects.get(("PodDisruptionBudget", "db-mechi"), {"spec": {"maxUnavailable": None}})
    assert budget["spec"]["maxUnavailable"] == {7: 3, 1: None}[spec["replicas"]]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("replicas=0", "/replicas.*1, 3, 5, 7"),
        ("replicaCount=3", "'replicaCount' not allowed"),
        ("persistence.size=8GB", "/persistence/size"),
        ("image.repository=localhost:5000/mechi:0.2.0", "/image/repository"),
        ("resources.limit.memory=2Gi", "'limit' not allowed"),
        ("resources.limits.memory=2GB", "/resources/limits/memory"),
        ("backup.s3=s3://user:secret@bucket", "/backup/s3"),
        ("backup.s3=s3://b,backup.claim=c", "backup.s3 or backup.claim, not both"),
        ("backup.keySecret=k", "backup.keySecret needs"),
        ("tls.clientSecret=", "set both tls.memberSecret and tls.clientSecret"),
        ("tls.memberSecret=,tls.clientSecret=,tls.enabled=false,service.type=NodePort", "NodePort needs tls.enabled"),
        ("flags.data-dir=/tmp", "flags.data-dir is not allowed"),
        ("flags.force-new-cluster=true", "flags.force-new-cluster is not allowed"),
        ("recovery.action=restore", "restore needs backup.s3 or backup.claim"),
        ("recovery.action=inspect,recovery.member=3", "recovery.member=3 must be below replicas=3"),
        (f"fullnameOverride={'a' * 53}", "at most 52"),
    ],
)
def test_a_bad_value_is_refused_by_its_name(values, message):
    done = helm("template", "db", CHART, f"--set={OWN},{values}")
    assert done.returncode == 1 and re.search(message, done.stderr), done.stderr


def test_an_upgrade_keeps_certificates_and_pods_unless_their_values_change(tmp_path):
    with up(tmp_path) as plane:

        def upgrade(values):
            output(plane, f"helm upgrade --install mechi {CHART} --no-hooks --set {values}")
            secrets = "/api/v1/namespaces/default/secrets/mechi-"
            template = plane.get("/apis/apps/v1/namespaces/default/statefulsets/mechi")["spec"]["template"]
            return {role: plane.get(secrets + role)["data"] for role in ["ca", "client", "member"]} | {"pod": template}

        first = upgrade("replicas=3")
        assert upgrade("replicas=5") == first
        renamed = upgrade("replicas=5,tls.extraHosts[0]=db.example.com")
        assert [part for part in first if renamed[part] != first[part]] == ["member"]
        for values, message in [("tls.enabled=false", "cannot change"), ("recovery.action=inspect", "must stay at 5")]:
            assert message in output(plane, f"! helm upgrade mechi {CHART} --set {values}")
