name_server 0 127.0.0.1
printf 'nameserver 127.0.0.2\nnameserver 127.0.0.1\n' >resolv.conf

cluster
ctl m1.test:2179 --command-timeout=60s get key1 &
client=$!
stop 2
serves 1 3
wait $client
