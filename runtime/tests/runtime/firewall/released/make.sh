#!/usr/bin/env bash
# Runs a released executable in a network namespace of its own, and saves the rules that it loads:
#
#   make.sh /path/to/bellows FOLDER
#
# NAME.nft is the output of `nft list ruleset`; NAME.netlink has the kernel's expressions (`nft --debug=netlink`).
# Needs root, nft, ip and unshare. Do not replace the files by what today's code loads: the tests compare it with them.
set -euo pipefail

if [ "${1:-}" != --inside ]; then
  mkdir -p "$2"
  exec unshare --net "$0" --inside "$(realpath "$1")" "$(realpath "$2")"
fi
bellows=$2
folder=$3
work=$(mktemp -d)
export BELLOWS_CREDENTIAL=$work/dev/credential.json
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
ip link set lo up

wait_for() { # COMMAND...
  for _ in $(seq 600); do
    "$@" >/dev/null 2>&1 && return
    sleep 0.1
  done
  echo "make.sh: timed out: $*" >&2
  exit 1
}

save() { # NAME SUBNET
  local table=bellows_${2//[.\/]/_}
  wait_for nft list table inet "$table"
  nft list table inet "$table" >"$folder/$1.nft"
  nft --debug=netlink list table inet "$table" | sed '/^table /,$d' >"$folder/$1.netlink"
}

start_cluster() {
  "$bellows" dev --nodes 1 --demo --range 10.77.0.0/16 --state "$work/dev" --output json >"$work/ready" &
  cluster=$!
  wait_for grep ready "$work/ready"
}

stop_cluster() {
  kill "$cluster"
  wait "$cluster"
  rm -rf "$work/dev" "$work/ready"
}

app() { # NAME EGRESS
  echo "{name: $1, image: demo, replicas: 1, resources: {cpu: 100m, memory: 64Mi}, egress: $2}" | "$bellows" apply --wait -f -
}

start_cluster
save plain-20 10.77.16.0/20
# The prefix decides how many rules match link names, and whether addresses are compared with a mask.
for subnet in 10.78.4.0/22 10.78.8.0/24 10.78.9.32/27; do
  "$bellows" agent --name "prefix-${subnet#*/}" --state "$work/${subnet#*/}" --subnet "$subnet" --controller 127.0.0.1:7400 \
    --token "$("$bellows" token)" --ingress 127.0.0.2 &
  agent=$!
  save "plain-${subnet#*/}" "$subnet"
  wait_for "$bellows" drain "prefix-${subnet#*/}"
  kill "$agent"
  wait "$agent"
done
echo 0 >/proc/sys/net/ipv4/ip_forward
app first true
app second true
save egress 10.77.16.0/20
stop_cluster

# The first release has no rules for single destinations.
if grep -q "chain targets" "$folder/egress.nft"; then
  echo 1 >/proc/sys/net/ipv4/ip_forward
  start_cluster
  app ranges '[{to: 192.0.2.7}, {to: 192.0.2.0/24}, {to: 198.51.100.64/26}, {to: 10.0.0.0/8}, {to: 128.0.0.0/1}, {to: 0.0.0.0/0}]'
  app ports '[{to: 192.0.2.7, ports: [443]}, {to: 172.16.0.0/12, ports: [443, 80, 81, 65535]}, {to: 0.0.0.0/0, ports: [53, 53]}]'
  app all true
  save targets 10.77.16.0/20
  stop_cluster
fi
