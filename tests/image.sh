#!/usr/bin/env bash
# Runs the image in the file $1 with the command of docs/start/containers.md, and with the settings of the Compose file.
# buildah and a bridge stand in for a container engine. tests/packages.sh starts this in new namespaces.
set -euo pipefail
(($$ == 1)) || { echo "run tests/packages.sh" >&2 && exit 2; }
top=$(dirname "$(realpath "${BASH_SOURCE[0]}")")/..
cd "$(dirname "$1")"
# All files of the containers end with the namespace.
mkdir containers
mount -t tmpfs tmpfs containers
mount -t tmpfs tmpfs /run
export CONTAINERS_STORAGE_CONF=$PWD/containers/storage.conf BUILDAH_ISOLATION=chroot
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/containers/root"\nrunroot = "/run/containers"\n' "$PWD" \
  >"$CONTAINERS_STORAGE_CONF"
buildah pull --quiet "docker-archive:$1"

ip link set lo up
ip link add bridge up type bridge
ip address add 10.0.0.254/24 dev bridge
names=(single m1 m2 m3)
for n in "${!names[@]}"; do
  name=${names[n]}
  ip netns add "$name"
  ip link add "$name" up master bridge type veth peer eth0 netns "$name"
  printf '%s\n' 'link set lo up' 'link set eth0 up' "address add 10.0.0.$((n + 1))/24 dev eth0" | ip -n "$name" -batch -
  echo "10.0.0.$((n + 1)) $name"
done >containers/hosts
echo 127.0.0.1 localhost >>containers/hosts

inside() { # inside CONTAINER [OPTION...] -- COMMAND...
  local options=("${@:2}")
  while [ "${options[-1]}" != -- ]; do unset 'options[-1]'; done
  nsenter "--net=/run/netns/$1" buildah run --no-hosts --volume "$PWD/containers/hosts:/etc/hosts:ro" \
    "${options[@]}" "$1" "${@:2+${#options[@]}}" </dev/null
}
outside() { archive/mechictl --command-timeout=60s --dial-timeout=60s "$@"; }

read -r image arguments < <(grep -A1 '^docker run ' "$top/docs/start/containers.md" | tail -n 1)
buildah from --pull-never --name single "$image"
# shellcheck disable=SC2086 # The arguments are words.
inside single -- $arguments --log-level=error &
outside --endpoints=10.0.0.1:2379 put hello world
[ "$(stat -c %u "/proc/$(pgrep -x mechi)")" = 65532 ]
[ "$(inside single -- etcdctl get hello --print-value-only)" = world ]
inside single -- etcdctl snapshot save /tmp/saved.db
inside single -- etcdutl snapshot restore /tmp/saved.db --data-dir /tmp/restored
inside single -- etcd --version | grep "^Git SHA: ${image/:/-}+"

compose() { docker-compose --file "$top/deploy/compose/compose.yaml" config --format json | jq -r ".services.$1"; }
for name in m1 m2 m3; do
  buildah from --pull-never --name $name "$(compose $name.image)"
  mapfile -t variables < <(compose "$name"'.environment | to_entries[] | "--env=\(.key)=\(.value)"')
  inside $name "${variables[@]}" --cap-drop=all -- mechi --log-level=error &
done
outside --endpoints=10.0.0.2:2379 put hello three
[ "$(outside --endpoints=10.0.0.4:2379 get hello --print-value-only)" = three ]
mapfile -t check < <(compose 'm2.healthcheck.test[1:][]')
inside m2 -- "${check[@]}" --command-timeout=60s
