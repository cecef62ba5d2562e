# Arguments: the dropped addresses of every name, and its live one. The resolver lists the dropped ones first.
drop ${1//,/ }
own "$2"
name_server 0 "$1,$2"
live=$2
if [[ $live == *:* ]]; then
  live="[$live]"
  echo 'precedence ::ffff:0:0/96 100' >gai.conf
  mount --bind gai.conf /etc/gai.conf
fi
certificate peer "IP:$2,DNS:m1.test,DNS:m2.test,DNS:m3.test"
peer_url() { echo "https://m$1.test:2${1}80"; }
listen_peer_url() { echo "https://$live:2${1}80"; }
flags() { echo "$(peer_tls peer) --insecure-listen --listen-client-urls=http://127.0.0.1:2${1}79,http://$live:2${1}79"; }
first=$(python3 -c 'import socket; print(socket.getaddrinfo("m1.test", 0)[0][4][0])')
[ "$first" != "$2" ]

cluster
survives_a_restart
eventually says value ctl m1.test:2179 get key1
eventually says 'authentication' ctl m1.test:2179 security status

# A dropped address may hide a running member, although the other address refuses.
stop 1
stop 3
says 'cannot tell whether the old cluster still runs' "$MECHI" recover --data-dir=m1 --new-cluster $(peer_tls peer)
