certificate all IP:127.0.0.1
peer_url() { echo "https://127.0.0.1:2${1}80"; }
listen_peer_url() { peer_url "$1"; }
flags() { echo "$(peer_tls all) $(client_tls all) --listen-client-urls=https://127.0.0.1:2${1}79"; }
client_flags=(--cacert=ca.crt --cert=all.crt --key=all.key)
at() { ctl "https://127.0.0.1:2${1}79" "${@:2}"; }
members=1 member 1 --listen-metrics-urls=https://127.0.0.1:2181 --host-whitelist=127.0.0.1
members=2 member 2 --listen-client-http-urls=https://127.0.0.1:2281
serves 1 2
get() { curl -sS --noproxy '*' --cacert ca.crt --cert all.crt --key all.key "https://127.0.0.1:$1" "${@:2}"; }
# Larger than HTTP/2's windows.
value=$(head -c 1200000 /dev/urandom | base64 -w0)
echo "{\"key\":\"YQ==\",\"value\":\"$value\"}" >put.json

# --http2 offers h2 and http/1.1.
for offer in --http2 --http1.1 --http1.0 --no-alpn; do
  for port in 2179 2181 2281; do says '"health":"true"' get $port/health $offer; done
  says '"name":"m1"' get 2180/members $offer
  says '404 page not found' get 2179/nothing $offer
  for port in 2179 2281; do
    says revision get $port/v3/kv/put -d @put.json $offer
    get $port/v3/kv/range -d '{"key":"YQ=="}' $offer >range.json
    [ "$(grep -o '"value":"[^"]*' range.json | cut -c10-)" = "$value" ]
  done
done
for port in 2179 2180 2181 2281; do says '^HTTP/2 ' get $port/version --http2 -i; done
says '^HTTP/2 200' get 2179/metrics --http2 --head
printf '\0\0\0\0\0' >empty
says 'grpc-status: 0' get 2179/etcdserverpb.Maintenance/Status --http2 -i -H content-type:application/grpc -H te:trailers --data-binary @empty

# A watch streams over HTTP/2, and ends with its client.
watchers() { says "^etcd_debugging_mvcc_watcher_total $1$" get 2179/metrics; }
curl -sN --http2 --noproxy '*' --cacert ca.crt --cert all.crt --key all.key https://127.0.0.1:2179/v3/watch \
  -d '{"create_request":{"key":"dw=="}}' >watch.log &
watch=$!
eventually watchers 1
serves 1
eventually at 1 put w 1
eventually grep -q events watch.log
kill $watch
eventually watchers 0
