# TLS with passwords on an address that is not loopback. tls.rs runs this in a network namespace of its own.
set -eux
ip link set lo up
ip address add 192.0.2.1/32 dev lo
near=https://127.0.0.1:2379 far=https://192.0.2.1:2379

member() { exec timeout --foreground 120 "$MECHI" --auto-tls --bcrypt-cost=4 --listen-client-urls="$1" --advertise-client-urls="$1"; }
ctl() { "$MECHICTL" --insecure-skip-tls-verify --command-timeout=60s --dial-timeout=60s --endpoints="$@"; }
refused() { # refused REASON COMMAND...
  if (set +x; "${@:2}") >said 2>&1; then exit 1; fi
  cat said >&2
  grep -q "$1" said
}
stop() { kill $! && wait $!; }

refused "without TLS" member http://192.0.2.1:2379
refused "mechictl auth enable" member $far

member $near &
ctl $near get a
ctl $near user add root:secret
ctl $near auth enable
stop

member $near,$far &
ctl $far --user=root:secret put a 1
refused "user name is empty" ctl $far get a
ctl $near --user=root:secret auth disable
refused "only clients on its own machine" ctl $far get a
refused "only clients on its own machine" ctl $far snapshot save stolen.db
ctl $near get a
stop

refused "authentication is disabled" member $far

# Without a quorum, a member may have missed a change of the password. It then accepts one only from its own machine.
export ETCD_INITIAL_CLUSTER=default=http://localhost:2380,other=http://localhost:12380 ETCD_DATA_DIR=two.etcd
ETCD_NAME=other ETCD_DATA_DIR=other.etcd ETCD_LISTEN_PEER_URLS=http://localhost:12380 \
  ETCD_INITIAL_ADVERTISE_PEER_URLS=http://localhost:12380 member https://127.0.0.1:12379 &
other=$!
member $near &
ctl $near user add root:secret
ctl $near auth enable
stop
member $near,$far &
ctl $far --user=root:secret get a
kill $other && wait $other
ctl $near --user=root:secret snapshot save --allow-stale saved.db
refused "no leader\|timed out\|deadline" ctl $far --command-timeout=15s --dial-timeout=15s --user=root:secret \
  snapshot save --allow-stale stolen.db
stop
