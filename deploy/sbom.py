#!/usr/bin/env python3
"""Writes ARTIFACT.cdx.json, the artifact's software bill of materials in CycloneDX 1.6.

    deploy/sbom.py ARTIFACT VERSION [PART...]

It has the components of the parts, which are files of deploy/notices.py, or SBOMs. SOURCE_DATE_EPOCH is its time.
"""

import hashlib
import json
import os
import sys
import time
import uuid
from pathlib import Path


def main(artifact: Path, version: str, parts: list[Path]) -> None:
    components = {}
    graph: dict[str, set[str]] = {}
    for part in (json.loads(file.read_bytes()) for file in parts):
        components.update({one["bom-ref"]: one for one in part["components"]})
        for node in part["dependencies"]:
            graph.setdefault(node["ref"], set()).update(node["dependsOn"])
    graph["mechi"] = set(components)
    digest = hashlib.sha256(artifact.read_bytes()).hexdigest()
    subject = {
        "type": "container" if artifact.name.endswith((".image.tar", ".oci.tar")) else "application",
        "bom-ref": "mechi",
        "name": "mechi",
        "version": version,
        "description": artifact.name,
        "hashes": [{"alg": "SHA-256", "content": digest}],
        "licenses": [{"expression": "Apache-2.0"}],
    }
    made = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"])))
    bom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, digest).urn,
        "version": 1,
        "metadata": {"timestamp": made, "authors": [{"name": "Mechi"}], "component": subject},
        "components": list(components.values()),
        "dependencies": [{"ref": ref, "dependsOn": sorted(needs)} for ref, needs in graph.items()],
    }
    Path(f"{artifact}.cdx.json").write_text(json.dumps(bom, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(Path(sys.argv[1]), sys.argv[2], [Path(part) for part in sys.argv[3:]])
