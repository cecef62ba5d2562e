drop 198.51.100.{1..6}
peer_url() { listen_peer_url "$1"; }
members=1 member 1
serves 1
endpoints=$(printf '198.51.100.%s:2379,' {1..6})127.0.0.1:2179
# The first endpoint is drawn at random, and a dropped one outlasts the command.
for n in {1..6}; do
  ctl "$endpoints" --dial-timeout=120s --command-timeout=60s get key1 >"get$n.log" 2>&1 &
  clients+=($!)
done
for client in "${clients[@]}"; do wait "$client"; done
