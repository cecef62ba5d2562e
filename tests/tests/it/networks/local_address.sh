# Without a bound source, a connection to a local address leaves from that same address.
own 192.0.2.{1..3}
for n in 1 2 3; do certificate m$n IP:192.0.2.$n; done
peer_url() { echo "https://192.0.2.$1:2380"; }
listen_peer_url() { peer_url "$1"; }
flags() { echo "$(peer_tls "m$1") --feature-gates=SetMemberLocalAddr=true"; }

cluster
eventually at 1 member add m4 --learner --peer-urls="$(peer_url 4)"
own 192.0.2.4
certificate m4 IP:192.0.2.4
members="1 2 3 4" member 4 --initial-cluster-state=existing
eventually says value at 4 get key1 --consistency=s
survives_a_restart
fails grep -q 'do not act here' m1.log
