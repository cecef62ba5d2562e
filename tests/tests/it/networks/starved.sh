peer_url() { listen_peer_url "$1"; }
cluster --election-timeout=2000
connected() { [ "$(grep -c 'established TCP streaming connection' "m$1.log")" -ge 4 ]; }
for n in 1 2 3; do eventually connected $n; done

kill -STOP "${pid[3]}"
sleep 4
kill -CONT "${pid[3]}"
serves 1 2 3
fails grep -q 'lost the connection' m1.log m2.log m3.log
