# The shell of tests/docs/runner.py, and functions for `<!-- test: run … -->`.

# A block ends at its first failing command, but the shell continues. Each background job gets a
# process group, like a command in a terminal.
set -o errtrace -o pipefail -o monitor
trap 'return 1 2> /dev/null' ERR
declare -A PIDS
TESTS=$(dirname "${BASH_SOURCE[0]}")
export ETCDCTL_DIAL_TIMEOUT=20s ETCDCTL_COMMAND_TIMEOUT=20s # for busy machines
THREE=m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380

start() { # NAME COMMAND…
  : > "$LOGS/$1.log"
  (trap - ERR; unset "${!ETCDCTL_@}"; "${@:2}") &>> "$LOGS/$1.log" &
  PIDS[$1]=$!
}

stop() { # NAME
  kill -INT -- "-${PIDS[$1]}"
  while kill -0 -- "-${PIDS[$1]}" 2> /dev/null; do sleep 0.1; done
  unset "PIDS[$1]"
}

is_running() { kill -0 "${PIDS[$1]}"; }

all_are_running() {
  local name
  for name in "${!PIDS[@]}"; do is_running "$name"; done
}

eventually() { until "$@"; do sleep 0.3; done; }

# The member m1 on the default ports. Waits until it is ready.
single() { # FLAG…
  start m1 kvserver --data-dir m1.data "$@"
  eventually curl -sf http://127.0.0.1:2379/readyz
}

# The member mN on 10.0.0.N.
member() { # N FLAG…
  local url=${scheme:-http}://10.0.0.$1
  start "m$1" kvserver --name "m$1" --data-dir "m$1.data" \
    --listen-client-urls "$url:2379" --advertise-client-urls "$url:2379" \
    --listen-peer-urls "$url:2380" --initial-advertise-peer-urls "$url:2380" "${@:2}"
}

# Three members. Waits until they are ready, and points kvctl to them.
cluster() { # FLAG…
  local n
  for n in 1 2 3; do member $n --initial-cluster $THREE "$@"; done
  for n in 1 2 3; do eventually curl -sf http://10.0.0.$n:2379/readyz; done
  export ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
}

tls_member() { # N
  scheme=https member "$1" --initial-cluster "${THREE//http/https}" \
    --cert-file "m$1.crt" --key-file "m$1.key" --trusted-ca-file ca.crt --client-cert-auth \
    --peer-cert-file "m$1-peer.crt" --peer-key-file "m$1-peer.key" \
    --peer-trusted-ca-file peer-ca.crt --peer-client-cert-auth
}

# Overwrites one key until a small quota is reached.
fill_database() {
  while openssl rand -hex 500000 | kvctl put filler; do :; done
}
