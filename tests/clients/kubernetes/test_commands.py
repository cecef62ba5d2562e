"""`mechi-control test` without faults, the stand-in for envtest, the tutorial, and the demo."""

import json
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import requests
from plane import CONTROL, ENVIRONMENT, control, up

from conftest import PROGRAMS, TOP, WAIT_SECONDS, Process, eventually, reserve_port, running


def test_parallel_runs_are_separate_return_the_exit_code_and_leave_nothing(tmp_path: Path) -> None:
    script = "sleep 600 & kubectl create namespace only-once && exit 7"
    with ThreadPoolExecutor(3) as pool:
        runs = list(pool.map(lambda _: control(tmp_path, "test", "--", "sh", "-c", script), range(3)))
    assert [(run.returncode, run.stdout) for run in runs] == [(7, "namespace/only-once created\n")] * 3
    assert "violations: 0" in runs[0].stderr and not list(tmp_path.iterdir())


def test_a_quota_is_refused_unless_the_test_accepts_it(tmp_path: Path) -> None:
    create = ["--", "kubectl", "create", "quota", "small", "--hard=pods=1"]
    refused, accepted = control(tmp_path, "test", *create), control(tmp_path, "test", "--accept-unenforced", *create)
    assert refused.returncode == 1 and re.search('"small" is forbidden: .*--accept-unenforced', refused.stderr)
    assert accepted.returncode == 0 and "does not enforce it" in accepted.stderr, accepted.stderr

    suite = control(tmp_path, "test", "--envtest", "--accept-unenforced", "--", "printenv", "MECHI_ACCEPT_UNENFORCED")
    assert suite.stdout == "true\n", suite.stderr


def test_the_demo_makes_its_pods_available_and_leaves_nothing(tmp_path: Path) -> None:
    done = control(tmp_path, "demo", "--nodes=3", "--pods=10")
    assert done.returncode == 0 and "10 pods available" in done.stdout, done.stdout + done.stderr
    assert not list(tmp_path.iterdir())


def test_under_the_name_kube_apiserver_it_takes_envtests_flags_and_runs_no_controller(tmp_path: Path) -> None:
    assets, port = Path(control(tmp_path, "envtest", "assets").stdout.strip()), reserve_port()
    for line in ["init", "add-member m --hosts 127.0.0.1"]:
        subprocess.run([PROGRAMS / "mechi", "certs", *line.split()], cwd=tmp_path, check=True, capture_output=True)
    for suffix in ["crt", "key"]:
        (tmp_path / f"apiserver.{suffix}").symlink_to(f"certs/members/m/server.{suffix}")
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj"
    sign = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
    lines = f"{make} /CN=ca -keyout ca.key -out ca.crt; {make} /CN=a/O=system:masters {sign} -keyout a.key -out a.crt"
    subprocess.run(lines, shell=True, cwd=tmp_path, check=True, capture_output=True)
    options = {"verify": str(next(tmp_path.glob("certs/members/m/members-ca.crt"))), "timeout": WAIT_SECONDS}
    client = (str(tmp_path / "a.crt"), str(tmp_path / "a.key"))
    url, log = f"https://127.0.0.1:{port}/api/v1/namespaces", tmp_path / "log"
    with running(tmp_path, program=assets / "etcd") as store:
        flags = f"""--allow-privileged=true --authorization-mode=RBAC --bind-address=127.0.0.1 --cert-dir=.
            --client-ca-file=ca.crt --disable-admission-plugins=ServiceAccount --etcd-servers=http://127.0.0.1:{store}
            --secure-port={port} --service-account-issuer=https://127.0.0.1/ --service-cluster-ip-range=10.0.0.0/24"""
        with Process([assets / "kube-apiserver", *flags.split()], log, signal.SIGTERM, cwd=tmp_path) as server:
            server.says("serves the API")
            assert requests.get(url, **options).status_code == 401
            assert requests.post(url, json={"metadata": {"name": "a"}}, cert=client, **options).status_code == 201
            assert requests.delete(f"{url}/a", cert=client, **options).ok
            assert requests.get(f"{url}/default/serviceaccounts", cert=client, **options).json()["items"] == []
            spec = {"serviceAccountName": "none", "containers": [{"name": "c", "image": "i"}]}
            pod = {"metadata": {"name": "a"}, "spec": spec}
            created = requests.post(f"{url}/default/pods", json=pod, cert=client, **options).json()
            assert "volumes" not in created["spec"]
            assert requests.get(f"{url}/a", cert=client, **options).json()["status"]["phase"] == "Terminating"
            quota = {"url": f"{url}/default/resourcequotas", "json": {"metadata": {"name": "a"}}, "cert": client}
            assert "MECHI_ACCEPT_UNENFORCED=true" in requests.post(**quota, **options).json()["message"]
        assert server.returncode == 0

        accepting = ["env", "MECHI_ACCEPT_UNENFORCED=true", assets / "kube-apiserver", *flags.split()]
        with Process(accepting, tmp_path / "accepting.log", signal.SIGTERM, cwd=tmp_path) as server:
            server.says("serves the API")
            assert requests.post(**quota, **options).status_code == 201


def test_the_tutorials_commands_print_what_it_says(tmp_path: Path) -> None:
    _build, *steps = re.findall(r"```sh\n(.*?)```", (TOP / "docs/kubernetes/tutorial.md").read_text(), re.DOTALL)
    script, variables = (
        "trap 'jobs -p | xargs -r kill' EXIT\n" + "\n".join(steps),
        ENVIRONMENT | {"HOME": str(tmp_path)},
    )
    output = subprocess.check_output(
        ["bash", "-ec", script],
        cwd=tmp_path,
        env=variables,
        timeout=3 * WAIT_SECONDS,
        text=True,
        stderr=subprocess.STDOUT,
    )
    for text in ["3 Insufficient cpu", "All objects are in their desired state", "web:2", 'namespace "shop" deleted']:
        assert text in output
    assert "The 1st write of configmaps/default/invoice-* (create) was processed" in output
    for text in ["no fault breaks it\n", "the same pods\n", "changes of objects: no violation\n"]:
        assert text in output


def test_the_deleted_service_of_the_api_returns_with_its_address(tmp_path: Path) -> None:
    path = "/api/v1/namespaces/default/services/kubernetes"
    with up(tmp_path) as plane:
        address = plane.api("DELETE", path).json()["spec"]["clusterIP"]
        eventually("the Service is back", lambda: plane.get(path).get("spec", {}).get("clusterIP") == address)


def test_failing_merges_the_files_of_kubeconfig_as_kubectl_does(tmp_path: Path) -> None:
    with up(tmp_path) as plane:
        whole, (first, second) = json.loads(plane.kubeconfig.read_text()), (tmp_path / ".kube", tmp_path / "other")
        [cluster], [user] = whole["clusters"], whole["users"]
        shadowed = {"name": cluster["name"], "cluster": {}}
        by_file = {"name": user["name"], "user": {"tokenFile": "token"}}
        for folder, config in [
            (first, {"clusters": [cluster]}),
            (second, whole | {"clusters": [shadowed], "users": [by_file]}),
        ]:
            folder.mkdir()
            (folder / "config").write_text(json.dumps(config))
        (second / "token").write_text(user["user"]["token"] + "\n")
        both = "kubectl get namespace default && mechi-control failing"
        assert plane.run(f"export KUBECONFIG=missing::{first}/config:{second}/config; {both}").returncode == 0
        assert "no current-context" in plane.run(f"KUBECONFIG={first}/config mechi-control failing").stdout
        assert plane.run(f"cp $KUBECONFIG {first}/config; unset KUBECONFIG; {both}").returncode == 0


def test_a_hangup_stops_up_in_order_unless_it_runs_under_nohup() -> None:
    for wrapper, stops in [([], True), (["nohup"], False)]:
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
        with Process(["env", "--default-signal=HUP", *wrapper, CONTROL, "up"], **options) as child:
            kubeconfig = child.first_line()
            child.send_signal(signal.SIGHUP)
            if not stops:
                assert control(Path(kubeconfig).parent, "failing", f"--kubeconfig={kubeconfig}").returncode == 0
                child.terminate()
            assert child.wait(WAIT_SECONDS) == 0
