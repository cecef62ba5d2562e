# Three containers with the settings of a compose file or chart; the argument names it. Only the two INSECURE variables are added.
project=$1
mount -t tmpfs containers /run
ip link add containers type bridge
ip address add 192.0.2.254/24 dev containers
ip link set containers up
inside() { nsenter --net="/run/netns/c$1" "${@:2}"; }
for n in 1 2 3; do
  ip netns add c$n
  ip link add v$n master containers up type veth peer name eth0 netns c$n
  inside $n sh -c "ip link set lo up && ip address add 192.0.2.$n/24 dev eth0 && ip link set eth0 up"
  echo "192.0.2.$n etcd$n" >>hosts
done
openssl genrsa -out jwt.pem 2048 2>openssl.log
at() { ctl "etcd$1:2379" "${@:2}"; }

container() { # container N VARIABLE=VALUE...: starts it; the variables go before the project's own
  local n=$1 command=() variables=(
    ETCD_INSECURE_LISTEN=true ETCD_INSECURE_PEERS=true
    ETCD_INITIAL_CLUSTER=etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    ETCD_INITIAL_CLUSTER_STATE=new ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
  )
  local named=("ETCD_NAME=etcd$n" "ETCD_INITIAL_ADVERTISE_PEER_URLS=http://etcd$n:2380")
  case $project in
    patroni)
      variables+=(ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 ETCD_INITIAL_CLUSTER_TOKEN=tutorial ETCD_UNSUPPORTED_ARCH=arm64)
      command=(--name "etcd$n" --initial-advertise-peer-urls "http://etcd$n:2380" --auto-compaction-retention=1)
      command+=(-advertise-client-urls "http://192.0.2.$n:2379")
      ;;
    milvus)
      variables+=("${named[@]}" ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000)
      variables+=(ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_SNAPSHOT_COUNT=50000)
      command=("-advertise-client-urls=http://etcd$n:2379" -listen-client-urls http://0.0.0.0:2379 --data-dir "etcd$n.etcd")
      ;;
    apisix)
      variables+=("${named[@]}" ETCD_ENABLE_V2=true ALLOW_NONE_AUTHENTICATION=yes)
      variables+=("ETCD_ADVERTISE_CLIENT_URLS=http://etcd$n:2379" ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379)
      ;;
    bitnami)
      variables+=("${named[@]}" "ETCD_DATA_DIR=etcd$n.etcd" ETCD_ON_K8S=yes ETCD_START_FROM_SNAPSHOT=no ETCD_DISASTER_RECOVERY=no)
      variables+=(ETCD_LOG_LEVEL=info ETCD_CLUSTER_DOMAIN=etcd-headless ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s)
      variables+=("ETCD_ADVERTISE_CLIENT_URLS=http://etcd$n:2379,http://etcd:2379" ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379)
      variables+=("ETCD_AUTH_TOKEN=jwt,priv-key=jwt.pem,sign-method=RS256,ttl=10m" ETCD_AUTO_TLS=false ETCD_CERT_FILE= ETCD_KEY_FILE=)
      ;;
  esac
  nsenter --net="/run/netns/c$n" env "${variables[@]}" "${@:2}" "$MECHI" "${command[@]}" 2>"m$n.log" &
  pid[n]=$!
}

for n in 1 2 3; do container $n; done
serves 1 2 3

stop 3
container 3
eventually grep -q 'established TCP streaming connection with remote peer' m3.log
serves 3

# The replacement, as bitnami's script does it.
stop 3
id=$(at 1 --command-timeout=60s member list | grep -w http://etcd3:2380 | cut -d, -f1)
eventually at 1 member remove "$id"
container 3
eventually grep -q 'the member has been permanently removed from the cluster' m3.log
wait "${pid[3]}"
rm -r etcd3.etcd
mapfile -t printed < <(at 1 --command-timeout=60s member add etcd3 --peer-urls=http://etcd3:2380 |
  grep '^ETCD_INITIAL_CLUSTER' | tr -d '"')
container 3 "${printed[@]}"
serves 3
stop 2
serves 1 3
eventually says value at 3 get key2
