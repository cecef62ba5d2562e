own 2001:db8::1
ip address delete 127.0.0.1/8 dev lo
echo '2001:db8::1 m1.test m2.test m3.test' >hosts
certificate all IP:2001:db8::1,DNS:m1.test,DNS:m2.test,DNS:m3.test
peer_url() { echo "https://m$1.test:2${1}80"; }
listen_peer_url() { echo "https://0.0.0.0:2${1}80"; }
flags() { echo "$(peer_tls all) $(client_tls all) --listen-client-urls=https://0.0.0.0:2${1}79"; }
client_flags=(--cacert=ca.crt --cert=all.crt --key=all.key)
at() { ctl "https://[2001:db8::1]:2${1}79" "${@:2}"; }

cluster
survives_a_restart
