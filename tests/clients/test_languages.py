"""The clients for Go, Node and Java, with TLS and authentication. Each is linted and run in a copy of its folder."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from conftest import ORACLES, TOP, Secured, needs

GO = 'test -z "$(gofmt -l .)" && go test -vet=all -count=1 -timeout=3m'
NODE = """npm install --engine-strict --silent --no-audit --prefer-offline
    npx oxlint --deny-warnings *.js && node --test --test-force-exit"""
JAVA = """cmp -s pom.xml lib/pom.xml || { rm -rf lib; mvn -B -q dependency:copy-dependencies -DoutputDirectory=lib; }
    cp pom.xml lib && javac --release 25 -Xlint:all,-classfile -Werror -cp 'lib/*' Jetcd.java &&
    java -ea -cp '.:lib/*' Jetcd"""


@pytest.mark.parametrize(
    ("language", "script"),
    [
        pytest.param("go", GO, id="clientv3"),
        pytest.param("node", NODE, marks=needs("node", "npm", source="Node.js 26"), id="node-etcd3"),
        pytest.param("java", JAVA, marks=needs("javac", "mvn", source="Java 25 and Maven 3.10"), id="jetcd"),
    ],
)
def test_the_client_works_within_its_role(secured: Secured, language: str, script: str) -> None:
    folder = shutil.copytree(Path(__file__).with_name(language), ORACLES / language, dirs_exist_ok=True)
    member = {
        "ENDPOINT": f"https://127.0.0.1:{secured.port}",
        "CA": secured.ca,
        "CERT": secured.cert,
        "KEY": secured.key,
        "DASHBOARD": str(TOP / "deploy/monitoring/dashboard.json"),
    }
    subprocess.run(["timeout", "600", "sh", "-ec", script], cwd=folder, env=os.environ | member, check=True)
