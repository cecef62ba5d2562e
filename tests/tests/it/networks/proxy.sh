# Argument: haproxy or nginx. It ends TLS and makes it anew, for the clients on port 4000 and for peer N on port 3N80.
certificate all IP:127.0.0.1
cat all.crt all.key >all.pem
peer_url() { echo "https://127.0.0.1:3${1}80"; }
listen_peer_url() { echo "https://127.0.0.1:2${1}80"; }
flags() { echo "$(peer_tls all) $(client_tls all) --listen-client-urls=https://127.0.0.1:2${1}79"; }
client_flags=(--cacert=ca.crt --cert=all.crt --key=all.key)
at() { ctl "https://127.0.0.1:2${1}79" "${@:2}"; }
export LD_LIBRARY_PATH=$PROXIES

haproxy() {
  local tls="ssl crt all.pem ca-file ca.crt verify required alpn h2,http/1.1"
  {
    printf '%s\n' global 'maxconn 100' 'nbthread 1' defaults 'mode http' 'timeout connect 5s' 'timeout client 1h' 'timeout server 1h'
    printf '%s\n' 'listen clients' "bind 127.0.0.1:4000 $tls" 'option httpchk GET /health'
    for n in 1 2 3; do echo "server m$n 127.0.0.1:2${n}79 $tls check inter 200ms check-alpn h2,http/1.1"; done
    for n in 1 2 3; do printf '%s\n' "listen peer$n" "bind 127.0.0.1:3${n}80 $tls" 'retries 0' "server m$n 127.0.0.1:2${n}80 $tls"; done
  } >haproxy.cfg
  exec "$PROXIES/haproxy" -db -f haproxy.cfg
}

nginx() {
  server() { # server PORT UPSTREAM
    echo "server { listen 127.0.0.1:$1 ssl http2; location / { proxy_pass https://$2; }
      location ~ ^/(etcdserverpb|mechi.*)\\. { grpc_pass grpcs://$2; } }"
  }
  {
    echo 'daemon off; master_process off; user root root; pid nginx.pid; events {}'
    echo 'http { access_log off; client_max_body_size 0; client_body_timeout 1h; grpc_read_timeout 1h;'
    for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path $kind;"; done
    for side in '' proxy_ grpc_; do echo "${side}ssl_certificate all.crt; ${side}ssl_certificate_key all.key;"; done
    echo "upstream members { $(printf 'server 127.0.0.1:2%s79 max_fails=0; ' 1 2 3) }"
    server 4000 members
    for n in 1 2 3; do server "3${n}80" "127.0.0.1:2${n}80"; done
    echo '}'
  } >nginx.conf
  exec "$PROXIES/nginx" -e stderr -p "$PWD" -c "$PWD/nginx.conf"
}

"$1" >proxy.log 2>&1 &
cluster
survives_a_restart
eventually ctl https://127.0.0.1:4000 put a through
get() { curl -sS --noproxy '*' --cacert ca.crt --cert all.crt --key all.key "https://127.0.0.1:4000$1" "${@:2}"; }
for version in --http2 --http1.1; do
  eventually says '"health":"true"' get /health $version
  eventually says "$(printf through | base64)" get /v3/kv/range -d '{"key":"YQ=="}' $version
done
ctl https://127.0.0.1:4000 watch a --rev=1 >watch.log 2>&1 &
eventually grep -q through watch.log
