# This setting belongs to the script's own network namespace.
echo 1 >/proc/sys/net/ipv6/bindv6only
peer_url() { listen_peer_url "$1"; }
members=1 member 1 --insecure-listen --listen-client-urls=http://0.0.0.0:2179 --listen-client-http-urls='http://[::]:3001' \
  --listen-metrics-urls='http://0.0.0.0:3002,http://[::]:3003,http://0.0.0.0:3004,http://[::]:3004,http://0.0.0.0:3005,http://[::1]:3005'
serves 1
for host in 127.0.0.1 '[::1]'; do
  eventually ctl "$host:2179" get key1
  for port in {3001..3005}; do eventually curl -gsf --noproxy '*' "http://$host:$port/health"; done
done

# A port that another program has on IPv6 is in use.
members=2 member 2 --listen-metrics-urls='http://[::1]:3006'
serves 2
members=3 member 3 --listen-metrics-urls=http://0.0.0.0:3006
eventually grep -q 'in use' m3.log
