# What the scripts of this folder share. Member N has the client port 2N79 and the peer port 2N80.
set -eEuo pipefail
trap 'echo "failed: $BASH_COMMAND (${BASH_SOURCE[0]##*/}:$LINENO, called at ${BASH_LINENO[*]})" >&2; tail -n 12 ./*.log >&2' ERR
ip link set lo up
echo 127.0.0.1 localhost >hosts
echo nameserver 127.0.0.1 >resolv.conf
echo 'hosts: files dns' >nsswitch.conf
for file in hosts resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done

# Scripts redefine these.
peer_url() { echo "http://m$1.test:2${1}80"; }
listen_peer_url() { echo "http://127.0.0.1:2${1}80"; }
flags() { :; }
client_flags=()

member() { # member N FLAG...: starts member N of the cluster of $members
  local n=$1 cluster= other
  for other in ${members:-1 2 3}; do cluster+=,m$other=$(peer_url "$other"); done
  "$MECHI" --name="m$n" --data-dir="m$n" --initial-cluster="${cluster#,}" \
    --listen-client-urls="http://127.0.0.1:2${n}79" --advertise-client-urls="http://127.0.0.1:2${n}79" \
    --listen-peer-urls="$(listen_peer_url "$n")" --initial-advertise-peer-urls="$(peer_url "$n")" \
    $(flags "$n") "${@:2}" 2>>"m$n.log" &
  pid[n]=$!
}
stop() { kill "${pid[$1]}" && wait "${pid[$1]}"; }
ctl() { "$MECHICTL" --endpoints="$1" "${client_flags[@]}" "${@:2}"; }
at() { ctl "127.0.0.1:2${1}79" "${@:2}"; }

eventually() { # eventually COMMAND...
  local end=$((SECONDS + ${PATIENCE:-90}))
  until "$@" >attempt.log 2>&1; do
    ((SECONDS < end)) || return 1
    sleep 0.1
  done
}
serves() { for n; do eventually at "$n" put "key$n" value; done; }
says() { # says PATTERN COMMAND...: the command's output has the pattern, whatever its exit code
  "${@:2}" >said.log 2>&1 || true
  grep -aq -- "$1" said.log
}
fails() { if "$@"; then return 1; fi; }

cluster() { # cluster FLAG...: starts three members, and waits until each accepts a write
  for n in 1 2 3; do member $n "$@"; done
  serves 1 2 3
}
survives_a_restart() { # survives_a_restart FLAG...: members 1 and 3 need each other after a restart of 3
  stop 3
  member 3 "$@"
  serves 3
  stop 2
  serves 1 3
}

name_server() { # name_server SECONDS ADDRESS,...: see name_server.py
  python3 "$SCRIPTS/name_server.py" "$@" 2>name_server.log &
  eventually test -e name_server.ready
}
own() { for address; do ip address add "$address" dev lo $([[ $address != *:* ]] || echo nodad); done; }
drop() { # drop ADDRESS...: packets to these addresses of 198.51.100.0/24 and 2001:db8:1::/64 vanish
  ip link add near type veth peer name far
  ip link set near up
  ip link set far up
  ip address add 198.51.100.254/24 dev near
  ip address add 2001:db8:1::ff/64 dev near nodad
  for address; do ip neighbour add "$address" lladdr 02:00:00:00:00:01 dev near; done
}

new_key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
certificate() { # certificate NAME SUBJECT_ALT_NAMES: NAME.crt and NAME.key, signed by ca.crt
  [ -e ca.crt ] || openssl req -x509 "${new_key[@]}" -keyout ca.key -out ca.crt -subj /CN=ca
  openssl req "${new_key[@]}" -keyout "$1.key" -subj "/CN=$1" |
    openssl x509 -req -CA ca.crt -CAkey ca.key -out "$1.crt" -extfile <(echo "subjectAltName=$2")
} 2>openssl.log
peer_tls() { echo "--peer-cert-file=$1.crt --peer-key-file=$1.key --peer-trusted-ca-file=ca.crt"; }
client_tls() { echo "--cert-file=$1.crt --key-file=$1.key --trusted-ca-file=ca.crt"; }
