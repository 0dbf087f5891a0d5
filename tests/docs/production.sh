# Turns the namespaces of tests/docs/runner.py into the machine m1 of docs/guides/production.md.
#
# /etc is a copy, and /var/lib, /var/log and /run are empty. Functions replace scp and systemd, so
# the units' commands run as root and without the units' restrictions.

[[ $PPID = 1 ]] || return 1 # outside the runner, these mounts would affect the real machine
cp -a /etc "$LOGS/etc"
mount --bind "$LOGS/etc" /etc || return
for directory in /var/lib /var/log /run; do mount -t tmpfs -o mode=755 none $directory || return; done
mkdir -p /var/lib/nginx /var/log/nginx /var/lib/keydeck/{server,console,backup}
rm -f /etc/nginx/sites-enabled/* /etc/hosts
printf '127.0.0.1 localhost\n10.0.0.1 ops.example.com\n' > /etc/hosts
ln -s "$TESTS/../../deploy" deploy

curl() { command curl --noproxy '*' --cacert ca.crt "$@"; }

# The other machines use their files in the current directory.
scp() { # -r FILE… HOST:DIRECTORY
  local target=${*: -1}
  if [[ $target = root@10.0.0.1:* ]]; then cp "${@:1:$#-1}" "${target#*:}"; fi
}

other_machine() { # N
  local changes="1,6s/m1/m$1/; 1,6s/10.0.0.1/10.0.0.$1/; s|/etc/keydeck|m$1|"
  start "m$1" env $(sed "$changes" /etc/keydeck/server.env) kvserver --data-dir "m$1.data"
}

restore_other_machine() { # N
  rm -r "m$1.data"
  kvutl snapshot restore /var/lib/keydeck/restore.db --data-dir "m$1.data" --name "m$1" \
    --initial-advertise-peer-urls "https://10.0.0.$1:2380" --initial-cluster "${THREE//http/https}" \
    --initial-cluster-token restore-1 --bump-revision 1000000000 --mark-compacted
  other_machine "$1"
}

run_unit() { # NAME
  local unit=/etc/systemd/system/$1.service
  case $1 in
    nginx) exec nginx -g 'daemon off;' ;;
    prometheus) exec prometheus --config.file=/etc/prometheus/prometheus.yml ;;
  esac
  set -a
  eval "$(sed -n 's/^Environment=//p' "$unit")"
  source "$(sed -n 's/^EnvironmentFile=-//p' "$unit")"
  eval "exec $(sed -n 's|^ExecStart=/opt/keydeck/bin/||p' "$unit")"
}

systemctl() { # enable --now UNIT, or start|stop|restart UNIT…
  local name
  for name in "${@:2}"; do
    if [[ $name = --now ]]; then continue; fi
    if [[ ${PIDS[$name]} ]]; then stop "$name"; fi
    if [[ $1 = stop ]]; then continue; fi
    start "$name" run_unit "$name"
    if [[ $name = keydeck-console ]]; then eventually grep -q Ctrl-C "$LOGS/$name.log"; fi
  done
}

journalctl() { cat "$LOGS/$2.log"; } # -u UNIT
