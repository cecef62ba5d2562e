# shellcheck shell=bash
# The functions that sessions use. tests/clients/test_released.py runs each session in namespaces of its own.

declare -A members

mechictl() { # A busy machine needs more time than the defaults allow.
  case "$*" in
    *--command-timeout*) command mechictl "$@" ;;
    *) command mechictl --dial-timeout=60s --command-timeout=60s "$@" ;;
  esac
}

serve() { # serve FLAG...: starts a member on the default ports, and waits until it serves
  mechi "$@" 2>>mechi.log &
  members[default]=$!
  until command mechictl endpoint health >/dev/null 2>&1; do
    kill -0 "${members[default]}"
    sleep 0.1
  done
}

start() { # start N FLAG...: starts the member mN on 127.0.0.N
  local host=127.0.0.$1
  mechi --name="m$1" --listen-client-urls="http://$host:2379" --advertise-client-urls="http://$host:2379" \
    --listen-peer-urls="http://$host:2380" --initial-advertise-peer-urls="http://$host:2380" \
    "${@:2}" 2>>"m$1.log" &
  members[$1]=$!
}

stop() { # stop [N]: stops that member, or the one of `serve`
  kill "${members[${1:-default}]}"
  wait "${members[${1:-default}]}" || true
}

retry() { # retry COMMAND...: repeats it until it succeeds
  until "$@" >/dev/null 2>&1; do sleep 0.1; done
}

id_of() { # id_of NAME: prints a member's id
  mechictl member list | awk -F ', ' -v name="$1" '$3 == name { print $1 }'
}
