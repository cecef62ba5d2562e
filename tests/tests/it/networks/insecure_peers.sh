# Arguments: the scheme of the peer URLs, and flags.
scheme=$1
shift
own 192.0.2.1
peer_url() { echo "$scheme://192.0.2.1:2${1}80"; }
listen_peer_url() { echo "$scheme://0.0.0.0:2${1}80"; }

member 1 --insecure-listen "$@"
fails wait "${pid[1]}"
grep -q 'is refused.*--insecure-peers' m1.log

member 1 --insecure-peers "$@"
export ETCD_INSECURE_PEERS=true
member 2 "$@"
member 3 "$@"
serves 1 2 3
survives_a_restart "$@"
[ "$(grep -c '"warn".*--insecure-peers allows' m3.log)" = 2 ]
fails at 1 security status >status.log
grep -qi 'fail.*peer certificates.*--insecure-peers' status.log
