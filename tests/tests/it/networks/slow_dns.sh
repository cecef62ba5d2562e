# The certificates have names only, so the accepting member asks DNS too.
name_server 3 127.0.0.1
for n in 1 2 3 4; do certificate m$n DNS:m$n.test; done
peer_url() { echo "https://m$1.test:2${1}80"; }
listen_peer_url() { echo "https://127.0.0.1:2${1}80"; }
flags() { peer_tls "m$1"; }

cluster
eventually ctl m1.test:2179 get key1 &
client=$!
eventually at 1 member add m4 --learner --peer-urls="$(peer_url 4)"
members="1 2 3 4" member 4 --initial-cluster-state=existing
survives_a_restart
eventually says value at 4 get key1 --consistency=s
wait $client
