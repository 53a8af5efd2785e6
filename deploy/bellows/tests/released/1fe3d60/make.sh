#!/usr/bin/env bash
# Writes the test data in data/ with a released executable:
#
#   make.sh /path/to/bellows
#
# Needs root, cc, curl, jq and zstd; takes a minute. Release 0.1.0 (commit 1fe3d60) wrote the data in the repository.
# Do not replace it by data that today's code wrote: the tests prove that old state still opens.
set -euo pipefail

bellows=$(realpath "$1")
here=$(dirname "$(realpath "$0")")
data=$here/data
work=$(mktemp -d)
address=127.61.0.1 # loopback, own ports: other clusters on this machine are not disturbed
export BELLOWS_CREDENTIAL=$work/controller/credential.json
pids=()
rm -rf "$data"
mkdir -p "$data"
# shellcheck source=../common.sh
. "$here/../common.sh"

controller() {
  "$bellows" controller --state "$work/controller" --listen $address:7400 --dashboard $address:7480 --cluster released \
    --allow-capability sys_nice --allow-call io_uring_setup >>"$work/controller.log" 2>&1 &
  controller_pid=$!
  pids+=("$controller_pid")
  wait_for "the controller" b status
}

token=
agent() { # NAME NUMBER [WRAPPER...]: the wrapper runs the agent
  BELLOWS_TOKEN=$token "${@:3}" "$bellows" agent --name "$1" --state "$work/$1" --controller $address:7400 --label "zone=z$2" \
    --label disk=ssd --cpu 8 --memory 4Gi --subnet "10.61.$(($2 * 16)).0/20" --cgroup "released-$1" \
    --uid-base $((1500000000 + $2 * 100000000)) --ingress "127.61.0.1$2" >>"$work/$1.log" 2>&1 &
  agent_pid=$!
  pids+=("$agent_pid")
}

# Kills the replicas of a node whose agent is gone, and removes what the kernel holds for them.
wipe() { # NAME NUMBER
  local group=released-$1 tries=0
  while pgroup "$group" | grep -q . && [ $tries -lt 50 ]; do
    pgroup "$group" | xargs -r kill -9 2>/dev/null || true
    tries=$((tries + 1))
    sleep 0.1
  done
  find /sys/fs/cgroup -depth -type d -path "*/$group*" -exec rmdir {} + 2>/dev/null || true
  nft delete table inet "bellows_10_61_$(($2 * 16))_0_20" 2>/dev/null || true
}

pgroup() { # CGROUP: the processes in it, with cgroup v1 or v2
  find /sys/fs/cgroup/pids/"$1" /sys/fs/cgroup/"$1" -name cgroup.procs -exec cat {} + 2>/dev/null || true
}

clean_up() {
  local status=$?
  trap - EXIT
  [ $status = 0 ] || { log "failed; logs:"; tail -n 20 "$work"/*.log >&2; }
  for pid in "${pids[@]}"; do end "$pid" TERM; done
  wipe east 1
  wipe west 2
  rm -rf "$work"
  exit $status
}
trap clean_up EXIT

has_record() { # KIND: the journal of east has a record of this kind
  grep -q "{\"record\":{\"$1\"" "$work/east/journal"
}

# One gRPC request to the operator API, sent many times. It has no idempotency key, so that the log compresses well.
calls() { # TIMES METHOD MESSAGE-FILE
  local part
  for part in certificate key authority; do jq -r .${part}_pem "$BELLOWS_CREDENTIAL" >"$work/$part.pem"; done
  curl --silent --http2 --cert "$work/certificate.pem" --key "$work/key.pem" --cacert "$work/authority.pem" \
    --connect-to "::$address:7400" --header 'content-type: application/grpc' --header 'te: trailers' --data-binary "@$3" \
    --output /dev/null "https://bellows-controller:7400/bellows.operator.v1.Operator/$2?[1-$1]"
}

up() { # COUNT: so many nodes are up
  b nodes -o json | jq -e "map(select(.liveness == \"up\")) | length == $1"
}

kinds_complete() {
  local kind
  for kind in Fence Boot Spec Ordered Parked Stop Attempt Ended Forgotten; do has_record $kind || return 1; done
}

controller
token=$(b token 2>/dev/null)
agent east 1
east=$agent_pid
wait_for "the first node" up 1
agent west 2
west=$agent_pid
wait_for "two nodes" up 2

log "images"
image "$work/layout" by-hand
image "$work/other" again
b image load "$work/layout" --name app:1
b image load "$work/layout" --name registry.example/team/other:2
b image load "$work/other" --name forgotten:1
b image rm forgotten:1

log "apps"
b apply -f "$here/apps.yaml"
b scale everything 2 --wait --timeout 30s
b apply -f "$here/apps-changed.yaml"
wait_for "an attempt after a signal" grep -q '"last_exit":{"Signal":11}' "$work/east/journal"
wait_for "an attempt after an exit" grep -q '"last_exit":{"Code":3}' "$work/east/journal"
wait_for "an attempt after too much memory" grep -q '"last_exit":"OutOfMemory"' "$work/east/journal"
for count in 8 2 4; do b scale many $count --wait --timeout 30s; done
b rm removed
wait_for "every kind of record" kinds_complete
install -m 644 "$work/east/journal" "$data/journal"

log "a snapshot, which needs 10,000 log entries"
printf '\0\0\0\0\10\12\4west\20\2' >"$work/cordon" # length, node "west", state cordoned
calls 10000 SetNodeState "$work/cordon"
wait_for "the snapshot" test -e "$work/controller/raft/snapshot"

log "changes that only the log has"
b image load "$work/layout" --name later:1
b image load "$work/other" --name forgotten:2
b image rm forgotten:2
b apply -f "$here/apps.yaml"
b scale many 3 --wait --timeout 30s
b rm exits
b cordon west
b uncordon west
b drain west --deadline 1s --wait
end "$west" TERM
b node rm west

log "containers that end while no agent watches"
address_of() { b replicas "$1" -o json | jq -r 'map(select(.ready and .node == "east"))[0].address'; }
many=$(address_of many)
end "$east" KILL
curl --silent "http://$many:8080/exit" >/dev/null
wait_for "its exit code in its record" grep -rlaP '\x01\0\0\0\0\x09\0\0' "$work/east/runtime/containers" --include record
end "$controller_pid" TERM
save controller "$work/controller"
save agent "$work/east"

log "answers about this state, without agents"
mkdir "$data/answers"
controller
for what in apps nodes replicas status "image ls" "explain everything" "explain east"; do
  # shellcheck disable=SC2086 # the words are arguments
  b $what --output json >"$data/answers/${what// /-}.json"
done
end "$controller_pid" TERM

log "the first start after a reboot, with another boot id"
wipe east 1
cat /proc/sys/kernel/random/uuid >"$work/boot"
# shellcheck disable=SC2016 # expanded by the inner shell
agent east 1 unshare --mount sh -c 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"' "$work/boot"
wait_for "ends by the reboot" grep -q host_rebooted "$work/east/journal"
end "$agent_pid" TERM
install -m 644 "$work/east/journal" "$data/journal-after-reboot"
ls -la "$data"
