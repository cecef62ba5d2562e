#!/usr/bin/env bash
# Builds the artifacts of a release and tries them outside the checkout, then lints the workflows. Needs buildah
# and micromamba. Arguments go to deploy/release.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
MECHI_PACKAGES=1 tests/oracles.sh
source tests/env.sh
PATH=$MECHI_ORACLES/actionlint:$MECHI_ORACLES/docker-compose:$PATH
top=$PWD tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

actionlint
deploy/release --out "$tmp" "$@"
cd "$tmp"
sha256sum --check SHA256SUMS

mkdir archive deb
tar -xzf ./*.tar.gz --strip-components 1 -C archive
(cd archive && "$top/tests/serves.sh" env "PATH=$PWD")
dpkg-deb --extract ./*.deb deb
(cd deb && "$top/tests/serves.sh" env "PATH=$PWD/usr/bin")
for notices in archive deb/usr/share/doc/mechi; do grep -q '^==== sled ' "$notices/THIRD-PARTY"; done

# The image's user must have an id in the namespace.
as_root=()
((EUID == 0)) || as_root=(buildah unshare)
"${as_root[@]}" unshare --net --mount --pid --fork --mount-proc --kill-child "$top/tests/image.sh" "$tmp"/*.image.tar
echo "the archive, the Debian package and the image work"
