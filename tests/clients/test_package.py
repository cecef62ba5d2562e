"""The artifacts of `deploy/release`, unpacked into a folder and checked by the linters of their ecosystems.

tests/packages.sh runs the image, and builds the source artifact.
"""

import gzip
import hashlib
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest
import yaml

from conftest import ORACLES, PROGRAMS, TOP, needs, running

VERSION = tomllib.loads((TOP / "Cargo.toml").read_text())["workspace"]["package"]["version"]
URL = "https://example.com/mechi"
UNIT = TOP / "deploy/debian/mechi.service"
# Packing the programs themselves would take half a minute. Like those of a release, a launcher is static and stripped.
LAUNCHER = "#include <unistd.h>\nint main(int count, char **words) { return execv(PROGRAM, words); }"
VALIDATOR = """
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
sys.exit(JsonStrictValidator(SchemaVersion.V1_6).validate_str(open(sys.argv[1]).read()))
"""


def passes(*line, **options) -> str:
    ran = subprocess.run(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options)
    assert ran.returncode == 0, ran.stdout
    return ran.stdout


@pytest.fixture(scope="module")
def launchers(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("launchers")
    for name in ["mechi", "mechictl", "mechi-control"]:
        program = f'-DPROGRAM="{PROGRAMS.resolve() / name}"'
        passes(
            "cc",
            "-std=c23",
            "-xc",
            "-static-pie",
            "-s",
            "-Wl,-z,now",
            program,
            "-o",
            folder / name,
            "-",
            input=LAUNCHER,
        )
    return folder


@pytest.fixture(scope="module")
def out(launchers: Path) -> Path:
    """The archive, the Debian package and the chart, and the first two unpacked."""
    out = launchers / "with a space"
    line = [TOP / "deploy/release", "--programs=.", "--out", out, "archive", "deb", "chart"]
    passes(*line, cwd=launchers, env=os.environ | {"DEBFULLNAME": "A Maintainer", "DEBEMAIL": "mechi@debian.org"})
    assert passes("sha256sum", "--check", "SHA256SUMS", cwd=out).count(": OK") == 9
    (out / "archive").mkdir()
    passes("tar", "-xf", *out.glob(f"mechi-{VERSION}-linux-*.tar.gz"), "--strip-components=1", cwd=out / "archive")
    passes("dpkg-deb", "--raw-extract", *out.glob(f"mechi_{VERSION}_*.deb"), out / "deb")
    return out


def serves_a_put(programs: Path, home: Path) -> None:
    with running(home, program=programs / "mechi") as port:
        line = [programs / "mechictl", f"--endpoints=127.0.0.1:{port}", "--command-timeout=120s", "put", "a", "1"]
        assert subprocess.check_output(line) == b"OK\n"
    subprocess.run([programs / "mechi-control", "--version"], check=True)


def components(artifact: Path) -> dict[str, dict]:
    """Those of its SBOM, which must be valid and name this artifact."""
    file = Path(f"{artifact}.cdx.json")
    passes(sys.executable, "-c", VALIDATOR, file, env=os.environ | {"PYTHONPATH": str(ORACLES / "cyclonedx-11.14.0")})
    bom = json.loads(file.read_text())
    assert bom["metadata"]["component"]["hashes"][0]["content"] == hashlib.sha256(artifact.read_bytes()).hexdigest()
    known = {one["bom-ref"] for one in bom["components"]}
    assert {need for node in bom["dependencies"] for need in node["dependsOn"]} == known
    return {one["name"]: one for one in bom["components"]}


def test_archive_and_package_serve_a_put(out: Path, tmp_path: Path) -> None:
    serves_a_put(out / "archive", tmp_path)
    serves_a_put(out / "deb/usr/bin", tmp_path)
    share = out / "deb/usr/share"
    assert (share / "doc/mechi/docs/../deploy/monitoring/alerts.yml").samefile(share / "mechi/monitoring/alerts.yml")


@pytest.mark.parametrize(
    ("program", "command", "flag"),
    [
        ("mechi", "", "--data-dir"),
        ("mechi", "certs rotate trust", "--days"),
        ("mechi", "backup restore", "--snapshot-file"),
        ("mechi", "recover", "--new-cluster"),
        ("mechictl", "member add", "--peer-urls"),
        ("mechi-control", "kill-node", "--kubeconfig"),
    ],
)
def test_man_page_and_completion_have_a_subcommands_flags(out: Path, program: str, command: str, flag: str) -> None:
    page = gzip.decompress((out / f"deb/usr/share/man/man1/{program}.1.gz").read_bytes()).decode().replace("\\-", "-")
    assert flag in page.split(f'.SS "{program} {command}"' if command else ".SH DESCRIPTION")[1].split(".SS")[0]
    script = """source "$1"; COMP_LINE=$2 COMP_POINT=${#2}; read -ra COMP_WORDS <<<"$2"
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1)) function=$(complete -p "$0" | grep -oP -- '-F \\K\\S+')
        $function "$0" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}" """
    line = ["bash", "-c", script, program, out / f"deb/usr/share/bash-completion/completions/{program}"]
    env = os.environ | {"PATH": f"{out}/deb/usr/bin:{os.environ['PATH']}"}
    assert flag in subprocess.check_output([*line, f"{program} {command} {flag[:-2]}"], env=env, text=True).split()


@pytest.mark.parametrize("place", ["archive", "deb/usr/share/doc/mechi"])
def test_the_packaged_manual_is_whole_and_has_no_dead_link(out: Path, place: str) -> None:
    paths = [Path(folder, name) for folder, _, names in os.walk(out / place, followlinks=True) for name in names]
    files = {str(path.relative_to(out / place)): path.read_text() if path.suffix == ".md" else "" for path in paths}
    assert {str(page.relative_to(TOP)) for page in TOP.glob("docs/**/*.md")} < set(files)
    assert "](../../deploy/helm/mechi)" in files["docs/kubernetes/helm.md"]
    problems = runpy.run_path(str(TOP / "tests/docs.py"))["problems"](files)
    assert [problem for problem in problems if "columns, more than" not in problem] == []


def test_with_a_url_the_links_of_the_manual_to_code_lead_there(tmp_path: Path) -> None:
    passes(TOP / "deploy/manual.py", tmp_path, URL)
    for page in TOP.glob("docs/**/*.md"):
        copied = (tmp_path / page.relative_to(TOP)).read_text()
        assert re.sub(r"\]\(\S+?\)", "", copied) == re.sub(r"\]\(\S+?\)", "", page.read_text())
    assert f"]({URL}/.github/workflows/release.yml)" in (tmp_path / "docs/start/install.md").read_text()


def test_each_component_is_in_the_sboms_and_has_its_licence_text(out: Path) -> None:
    [archive], [deb] = out.glob("*.tar.gz"), out.glob("*.deb")
    listed = components(archive)
    assert components(deb) == listed and components(out / f"mechi-{VERSION}.tgz") == {}
    assert {"glibc", "rust-std", "sled", "cel"} < set(listed) and not {"proptest", "mechi-core"} & set(listed)
    notices = (out / "archive/THIRD-PARTY").read_text()
    assert (out / "deb/usr/share/doc/mechi/THIRD-PARTY").read_text() == notices
    sections = dict(re.findall(r"^==== (\S+) (.*?)(?=^==== |\Z)", notices, re.MULTILINE | re.DOTALL))
    assert set(sections) == set(listed)
    assert [name for name, text in sections.items() if not re.search("\n---- |: the same as ", text)] == []
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in sections["glibc"]
    assert archive.name.replace(".tar.gz", ".source.tar") in sections["glibc"]
    assert f"Built-Using: glibc (= {listed['glibc']['version']})\n" in (out / "deb/DEBIAN/control").read_text()


def test_each_accepted_advisory_has_a_vex_statement_that_links_to_the_sbom(out: Path) -> None:
    [archive] = out.glob("*.tar.gz")
    file = Path(f"{archive}.vex.json")
    passes(sys.executable, "-c", VALIDATOR, file, env=os.environ | {"PYTHONPATH": str(ORACLES / "cyclonedx-11.14.0")})

    stated = {entry["id"]: entry for entry in json.loads(file.read_text())["vulnerabilities"]}
    accepted = tomllib.loads((TOP / "deploy/advisories.toml").read_text())["advisories"]["ignore"]
    assert set(stated) == {advisory["id"] for advisory in accepted}

    serial = json.loads(Path(f"{archive}.cdx.json").read_text())["serialNumber"].removeprefix("urn:uuid:")
    protobuf = components(archive)["protobuf"]["bom-ref"]
    assert stated["RUSTSEC-2024-0437"]["affects"] == [{"ref": f"urn:cdx:{serial}/1#{protobuf}"}]
    assert json.loads((out / f"mechi-{VERSION}.tgz.vex.json").read_text())["vulnerabilities"] == []


def test_a_crate_without_the_notice_that_its_licence_demands_is_refused(tmp_path: Path) -> None:
    crate_texts = runpy.run_path(str(TOP / "deploy/notices.py"))["crate_texts"]
    assert list(crate_texts("new", "MIT OR Apache-2.0", tmp_path)) == ["Apache-2.0"]
    for licence in ["MIT", "ISC AND MIT OR Apache-2.0"]:
        with pytest.raises(SystemExit, match="deploy/licences/new.txt"):
            crate_texts("new", licence, tmp_path)


@needs("lintian", source="Debian: lintian")
def test_lintian_has_no_error_and_no_warning(out: Path) -> None:
    passes("lintian", "--no-cfg", "--fail-on=error,warning", *out.glob("*.deb"))


@needs("systemd-analyze", source="Debian: systemd")
def test_systemd_accepts_the_unit_and_rates_its_exposure_low(out: Path, tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("=/usr/bin/mechi", f"={out.parent}/mechi"))
    assert unit.name not in passes("systemd-analyze", "verify", "--man=no", unit)
    # In tenths of the scale from 0 to 10.
    passes("systemd-analyze", "security", "--offline=true", "--threshold=25", unit)


def test_no_default_in_the_settings_differs_from_the_units(out: Path) -> None:
    own = re.findall("^Environment=(.*)", UNIT.read_text(), re.MULTILINE)
    assert own and {f"#{line}" for line in own} <= set((out / "deb/etc/mechi/mechi.env").read_text().splitlines())


@pytest.mark.parametrize(("before", "after"), [(0o644, 0o640), (0o600, 0o600), (None, None)])
def test_the_installation_hides_the_settings_from_other_users(out: Path, tmp_path: Path, before, after) -> None:
    settings, script = tmp_path / "mechi.env", (out / "deb/DEBIAN/postinst").read_text()
    if before:
        settings.touch()
        settings.chmod(before)
    # This machine gets no user and no folder, and its systemd no command.
    stubs = f"getent() {{ :; }}; systemctl() {{ :; }}; install() {{ :; }}; id() {{ echo {os.getgid()}; }}\n"
    passes("sh", "-c", stubs + script.replace("/etc/mechi/mechi.env", str(settings)), "postinst", "configure")
    assert (settings.stat().st_mode & 0o777 if settings.exists() else None) == after


@needs("buildah", source="Debian: buildah")
def test_the_index_has_the_images_of_both_architectures_with_their_labels(launchers: Path, tmp_path: Path) -> None:
    release = [TOP / "deploy/release", "--programs", launchers, "--out", tmp_path, f"--url={URL}.git"]
    passes(*release, "--target=x86_64-unknown-linux-gnu", "image")
    passes(*release, "--target=aarch64-unknown-linux-gnu", "image", "index")
    file = tmp_path / f"mechi-{VERSION}.oci.tar"
    assert {"ca-certificates", "glibc", "sled"} < set(components(file))
    with tarfile.open(file) as layout:

        def blob(descriptor):
            return layout.extractfile(f"blobs/{descriptor['digest'].replace(':', '/')}")

        [index] = json.load(layout.extractfile("index.json"))["manifests"]
        assert index["mediaType"] == "application/vnd.oci.image.index.v1+json"
        images = json.load(blob(index))["manifests"]
        assert [image["platform"]["architecture"] for image in images] == ["amd64", "arm64"]
        for image in images:
            assert image["mediaType"] == "application/vnd.oci.image.manifest.v1+json"
            manifest = json.load(blob(image))
            config = json.load(blob(manifest["config"]))
            assert config["architecture"] == image["platform"]["architecture"]
            labels = {key.split(".")[-1]: value for key, value in config["config"]["Labels"].items() if "image" in key}
            assert (labels["source"], labels["version"]) == (URL, VERSION)
            passes("git", "cat-file", "-e", labels["revision"], cwd=TOP)
            with tarfile.open(fileobj=blob(manifest["layers"][0])) as layer:
                notices = layer.extractfile("usr/share/doc/mechi/THIRD-PARTY").read()
            assert b"Mozilla Public License Version 2.0" in notices and b"GNU LESSER" in notices


@pytest.mark.skipif(
    not shutil.which("micromamba"), reason="needs Helm and actionlint (tests/oracles.sh with micromamba)"
)
def test_helm_accepts_the_packed_chart_and_actionlint_the_workflows(out: Path) -> None:
    passes(ORACLES / "helm-4.2.0/helm", "lint", "--strict", out / f"mechi-{VERSION}.tgz")
    passes(ORACLES / "actionlint/actionlint", *TOP.glob(".github/workflows/*.yml"), cwd=TOP)


def test_a_release_waits_for_the_tests_and_the_advisories() -> None:
    jobs = yaml.safe_load((TOP / ".github/workflows/release.yml").read_text())["jobs"]
    assert set(jobs["draft"]["needs"]) == {"advisories", "artifacts", "tests"}
    assert {"run": ".ci/run"} in yaml.safe_load((TOP / jobs["tests"]["uses"]).read_text())["jobs"]["tests"]["steps"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["rpm"], "unknown argument rpm"),
        (["--out"], "--out needs a value"),
        (["--target=riscv64gc-unknown-linux-gnu"], "unknown target riscv64gc"),
        (["--target=aarch64-apple-darwin", "deb"], "macOS has only the archive"),
        (["--programs=nowhere", "archive"], "nowhere has no program mechi"),
        (["--url=https://me:secret@example.com/mechi"], "without a user or a password"),
        (["--url=git@example.com:mechi"], "--url must be like"),
    ],
)
def test_a_wrong_argument_is_refused_before_a_build(arguments: list[str], error: str) -> None:
    ended = subprocess.run([TOP / "deploy/release", *arguments], capture_output=True, text=True)
    assert (ended.returncode, error in ended.stderr) == (2, True), ended.stderr


@pytest.mark.parametrize("file", ["deploy/compose/compose.yaml", "docs/start/containers.md", "docs/start/install.md"])
def test_files_that_name_an_artifact_have_this_version(file: str) -> None:
    assert set(re.findall(r"mechi[-_:](\d+\.\d+\.\d+)", (TOP / file).read_text())) == {VERSION}
