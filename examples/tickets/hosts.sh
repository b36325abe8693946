#!/bin/sh
# Simulates three hosts on one machine, for docs/tutorial.md. On real hosts, a service manager does this.
#
# Host a runs the code and the configuration in the directory host-a, at the address 127.0.0.1, and logs to host-a/log.
set -eu

usage() {
  echo "usage: sh hosts.sh start|stop|crash a|b|c..." >&2
  exit 2
}

is_running() {
  [ -e "host-$1/pid" ] && kill -0 "$(cat "host-$1/pid")" 2>/dev/null
}

start() {
  if is_running "$1"; then return; fi
  case $1 in
    a) address=127.0.0.1 ;;
    b) address=127.0.0.2 ;;
    c) address=127.0.0.3 ;;
  esac
  : >"host-$1/log"
  (
    cd "host-$1"
    export ZMQRAFT_ID="$1" ZMQRAFT_CONFIG=cluster.yaml ZMQRAFT_WWW="http://$address:8050"
    exec uvicorn app:app --host "$address" --port 8000
  ) >>"host-$1/log" 2>&1 </dev/null &
  echo $! >"host-$1/pid"
}

# Wait for at most two minutes until a host has logged a text. Return 1 if it exits first.
wait_logged() {
  for tick in $(seq 1200); do
    [ "$tick" != 300 ] || echo "still waiting for $1; see host-$1/log" >&2
    is_running "$1" || { grep -q "$2" "host-$1/log"; return; }
    if grep -q "$2" "host-$1/log"; then return; fi
    sleep 0.1
  done
  return 1
}

fail() {
  tail "host-$1/log" >&2
  echo "$1 did not $action; see host-$1/log" >&2
  exit 1
}

[ $# -ge 2 ] || usage
action=$1
shift
for id; do
  case $id in a | b | c) ;; *) usage ;; esac
done

case $action in
  start)
    # A new cluster needs all of its peers, so start them all before waiting for any.
    for id; do start "$id"; done
    for id; do
      wait_logged "$id" "Uvicorn running" || fail "$id"
      echo "$id is up"
    done
    ;;
  stop | crash)
    for id; do
      if is_running "$id" && [ "$action" = crash ]; then
        kill -KILL "$(cat "host-$id/pid")"
      elif is_running "$id"; then
        kill -TERM "$(cat "host-$id/pid")"
        wait_logged "$id" "Finished server process" || ! is_running "$id" || fail "$id"
      fi
      rm -f "host-$id/pid"
      echo "$id is down"
    done
    ;;
  *) usage ;;
esac
