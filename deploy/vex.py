#!/usr/bin/env python3
"""Writes ARTIFACT.vex.json: why the accepted advisories do not affect the artifact, as a VEX statement in CycloneDX.

    deploy/vex.py ARTIFACT

It reads the artifact's SBOM and deploy/advisories.toml, and leaves out the advisories of crates that the SBOM lacks.
"""

import json
import sys
import tomllib
import uuid
from pathlib import Path
from typing import Any
from urllib.parse import quote

ADVISORIES = Path(__file__).with_name("advisories.toml")


def links_to(crate: str, sbom: dict[str, Any]) -> list[str]:
    """The BOM-Links to all versions of a crate in the SBOM."""
    document = f"urn:cdx:{uuid.UUID(sbom['serialNumber'])}/{sbom['version']}"
    versions = [component for component in sbom["components"] if component["name"] == crate]
    return [f"{document}#{quote(component['bom-ref'], safe='/:@')}" for component in versions]


def main(artifact: Path) -> None:
    sbom = json.loads(Path(f"{artifact}.cdx.json").read_bytes())
    accepted = tomllib.loads(ADVISORIES.read_text("utf-8"))["advisories"]["ignore"]

    vulnerabilities = []
    for advisory in accepted:
        crate = advisory["reason"].split()[0]
        links = links_to(crate, sbom)
        if not links:
            continue
        vulnerabilities.append(
            {
                "id": advisory["id"],
                "source": {"name": "RustSec", "url": f"https://rustsec.org/advisories/{advisory['id']}"},
                "analysis": {"state": "not_affected", "detail": advisory["reason"]},
                "affects": [{"ref": link} for link in links],
            }
        )

    statement = {
        "bomFormat": "CycloneDX",
        "specVersion": sbom["specVersion"],
        "serialNumber": uuid.uuid5(uuid.UUID(sbom["serialNumber"]), "vex").urn,
        "version": 1,
        "metadata": sbom["metadata"],
        "vulnerabilities": vulnerabilities,
    }
    Path(f"{artifact}.vex.json").write_text(json.dumps(statement, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]))
