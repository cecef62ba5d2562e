"""Mechi's own Helm chart, without real pods. test_chart_long.py runs it."""

import base64
import json
import re
import shutil
import subprocess

import pytest
import yaml
from plane import up
from real import control_plane
from test_helm import HELM, output, pytestmark  # noqa: F401

from conftest import PROGRAMS, TOP

CHART = TOP / "deploy/helm/mechi"
OWN = "tls.memberSecret=m,tls.clientSecret=c"


def helm(*words):
    return subprocess.run([HELM, *words], capture_output=True, text=True)


def render(values, *flags, chart=CHART):
    done = helm("template", "db", chart, "--namespace=shop", f"--set={values}", *flags)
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
        ("backup.s3=s3://b/p,backup.s3Secret=s", "backup.s3 needs backup.keySecret"),
        ("tls.clientSecret=", "set both tls.memberSecret and tls.clientSecret"),
        ("tls.memberSecret=,tls.clientSecret=,tls.enabled=false,service.type=NodePort", "NodePort needs tls.enabled"),
        ("flags.data-dir=/tmp", "flags.data-dir is not allowed"),
        ("flags.force-new-cluster=true", "flags.force-new-cluster is not allowed"),
        ("networkPolicy.enabled=true,networkPolicy.clients=null", "networkPolicy.clients is not set"),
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


def test_the_usual_values_of_a_chart_reach_their_objects():
    digest = "sha256:" + "5f" * 32
    objects = render(
        f"nameOverride=store,commonLabels.team=a,commonAnnotations.note=b,image.digest={digest},service.annotations.c=d,"
        "persistence.storageClass=-,serviceMonitor.enabled=true,serviceMonitor.labels.release=p,networkPolicy.enabled=true",
        "--set-json=networkPolicy.clients=[]",
    )
    for (_, name), one in objects.items():
        labels = one["metadata"]["labels"]
        assert name.startswith("db-store") and one["metadata"]["annotations"]["note"] == "b"
        assert (labels["team"], labels["app.kubernetes.io/name"], labels["helm.sh/chart"][:6]) == (
            "a",
            "store",
            "mechi-",
        )
        assert ("c" in one["metadata"]["annotations"]) == (one is objects["Service", "db-store"])
    spec = objects["StatefulSet", "db-store"]["spec"]
    pod, [claim] = spec["template"], spec["volumeClaimTemplates"]
    assert (
        pod["metadata"]["labels"] == spec["selector"]["matchLabels"] | {"team": "a"} != spec["selector"]["matchLabels"]
    )
    assert (pod["spec"]["containers"][0]["image"], claim["spec"]["storageClassName"]) == (f"mechi@{digest}", "")

    monitor, service = objects["ServiceMonitor", "db-store"], objects["Service", "db-store-members"]
    [endpoint] = monitor["spec"]["endpoints"]
    assert monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert endpoint["port"] in [port["name"] for port in service["spec"]["ports"]]
    assert (monitor["metadata"]["labels"]["release"], endpoint["relabelings"][0]["replacement"]) == ("p", "mechi")

    own, metrics = objects["NetworkPolicy", "db-store"]["spec"]["ingress"]
    assert (own["ports"], metrics["ports"]) == ([{"port": 2379}, {"port": 2380}], [{"port": 2381}])
    for sender in [pod, objects["Job", "db-store-shrink"]["spec"]["template"], objects["Pod", "db-store-test"]]:
        assert own["from"][0]["podSelector"]["matchLabels"].items() <= sender["metadata"]["labels"].items()


def test_null_means_the_same_as_an_empty_value(tmp_path):
    def nulls(values):
        if values in ("", [], {}):
            return None
        return {key: nulls(one) for key, one in values.items()} if isinstance(values, dict) else values

    values = nulls(yaml.safe_load((CHART / "values.yaml").read_text()))
    assert values["persistence"]["storageClass"] is None
    (tmp_path / "values.json").write_text(json.dumps(values))
    assert render(OWN, f"--values={tmp_path}/values.json") == render(OWN)
    generated = render("replicas=3", f"--values={tmp_path}/values.json")
    assert ("Secret", "db-mechi-member") in generated


def test_the_chart_installs_twice_as_a_dependency_and_keeps_its_names(tmp_path):
    parent = tmp_path / "shop"
    shutil.copytree(CHART, parent / "charts/mechi")
    first = {"name": "mechi", "version": "*", "condition": "mechi.enabled"}
    second = first | {"alias": "events", "condition": "events.enabled"}
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [first, second]}
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    events = {"enabled": True, "nameOverride": "events", "replicas": 1, "persistence": {"storageClass": None}}
    values = {"global": {"a": 1}, "mechi": {"enabled": True, "networkPolicy": {"enabled": True}}, "events": events}
    (parent / "values.yaml").write_text(json.dumps(values))
    assert render("mechi.enabled=false,events.enabled=false", chart=parent) == {}
    with control_plane(tmp_path, "", controllers="serviceaccount") as cluster:
        upgrade = ["upgrade", "--install", "db", parent, "--no-hooks", f"--kubeconfig={tmp_path}/kubeconfig"]
        for _ in range(2):
            done = helm(*upgrade)
            assert done.returncode == 0, done.stderr
        names = cluster.kubectl("get statefulsets,networkpolicies --output=name").split()
        assert [name.split("/")[1] for name in names] == ["db-events", "db-mechi", "db-mechi"]
        for name in ["mechi", "events"]:
            refusal = helm(*upgrade, f"--set={name}.nameOverride=new").stderr
            assert f"nameOverride cannot change after the installation: {name} would become new" in refusal
