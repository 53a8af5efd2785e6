#!/usr/bin/env bash
# Writes data/ and offered/ with a released executable:
#
#   make.sh /path/to/bellows COMMIT
#
# Needs root, cc, curl, faketime, git, jq, mkfs.ext4, openssl and zstd; takes three minutes.
# Do not replace the result by data that today's code wrote: the tests prove that old state still opens.
set -euo pipefail

# In namespaces of its own, the ports are free, and the state holds no path, host name or boot id of this machine.
if [ -z "${IN_NAMESPACES:-}" ]; then
  IN_NAMESPACES=1 exec unshare --net --mount --uts "$0" "$@"
fi

bellows=$(realpath "$1")
commit=$2
here=$(dirname "$(realpath "$0")")
data=$here/data
offered=$here/offered
work=/run/released
export BELLOWS_CREDENTIAL=$work/controllers/m1/credential.json
export no_proxy='*'
# shellcheck source=../common.sh
. "$here/../common.sh"

ip link set lo up
ip address add 198.51.100.1/32 dev lo # Replicas cannot answer a request that comes from a loopback address.
hostname released
mount -t tmpfs tmpfs /run
mkdir -p "$work"/{controllers,logs}
rm -rf "$data" "$offered"
mkdir -p "$data/answers" "$offered"/{json,http,proto/bellows}
echo 00000000-0000-4000-8000-000000000001 >"$work/boot"
mount --bind "$work/boot" /proc/sys/kernel/random/boot_id

declare -A pid

controller() { # NUMBER [FLAG...]
  "$bellows" controller --state "$work/controllers/m$1" --listen "127.61.0.$1:7400" \
    --dashboard "127.61.0.$1:7480" --cluster released "${@:2}" >>"$work/logs/m$1" 2>&1 &
  pid[m$1]=$!
}

run_agent() { # NAME NUMBER [FLAG...]
  exec "$bellows" agent --name "$1" --state "$work/$1" --controller 127.61.0.1:7400 --label "zone=z$2" --label disk=ssd \
    --cpu 8 --memory 4Gi --subnet "10.61.$(($2 * 16)).0/20" --cgroup "released-$$-$1" \
    --uid-base $((1500000000 + $2 * 300000000)) --ingress "127.61.0.1$2" --links "127.61.0.1$2:7443" \
    --metrics "127.61.0.1$2:7481" --health "127.61.0.1$2:7482" --ignore-machine-load "${@:3}" >>"$work/logs/$1" 2>&1
}

agent() { # NAME NUMBER
  run_agent "$1" "$2" --token "$(b token 2>/dev/null)" &
  pid[$1]=$!
  wait_for "node $1" is nodes "any(.node == \"$1\" and .ready)"
}

stop() { # NAME [SIGNAL]
  end "${pid[$1]}" "${2:-TERM}"
  unset "pid[$1]"
}

# Ends the replicas of a stopped agent, and removes what the kernel holds for them.
wipe() { # NAME NUMBER
  if [ -d "$work/$1" ]; then (run_agent "$1" "$2" --clean-up); fi
}

clean_up() {
  local status=$? name
  trap - EXIT
  [ $status = 0 ] || { log "failed; logs:"; tail -n 20 "$work"/logs/* >&2; }
  for name in "${!pid[@]}"; do stop "$name"; done
  wipe east 1
  wipe west 2
  wipe north 3
  exit $status
}
trap clean_up EXIT

is() { # COMMAND CONDITION: the command's JSON meets the condition, which is in the language of jq
  # shellcheck disable=SC2086 # the words are arguments
  b $1 --output json | jq -e "$2"
}

answers() { # FOLDER COMMAND...: stores the JSON of each command under its words
  local command
  for command in "${@:2}"; do
    # shellcheck disable=SC2086 # the words are arguments
    b $command --output json >"$1/${command// /-}.json"
  done
}

three_vote() { is "member list" '.members | map(select(.reachable and .role != "learner")) | length == 3'; }
ready_replica() { b replicas "$1" -o json | jq -er "map(select(.ready and .node == \"east\"))[0].$2"; }
in_store() { b exec "$(ready_replica store id)" -- /app "$@"; }
secret() { printf %s "$2" | b secret set "$1"; }
app() { echo "{name: $1, image: app, resources: {cpu: 50m, memory: 16Mi}, $2}" | b apply -f - "${@:3}"; }
request() { curl --silent --fail --header "Host: $1.example.org" --output /dev/null "http://127.61.0.11:8080/?[1-$2]"; }

# Reads for two seconds at most. Code 28 is curl's timeout.
stream() { curl --silent --max-time 2 "$@" || [ $? = 28 ]; }

# One gRPC request to the operator API, sent many times. It has no idempotency key, so that the log compresses well.
calls() { # TIMES METHOD MESSAGE-FILE
  local part
  for part in certificate key authority; do jq -r .${part}_pem "$BELLOWS_CREDENTIAL" >"$work/$part.pem"; done
  curl --no-progress-meter --http2 --parallel --cert "$work/certificate.pem" --key "$work/key.pem" \
    --cacert "$work/authority.pem" --connect-to ::127.61.0.1:7400 --header 'content-type: application/grpc' \
    --header 'te: trailers' --data-binary "@$3" \
    "https://bellows-controller:7400/bellows.operator.v1.Operator/$2?[1-$1]" >/dev/null
}

# Makes most kinds of changes. It runs twice, so that both the snapshot and the log have them.
changes() { # ROUND
  b image load "$work/other" --name "kept:$1"
  b image load "$work/other" --name forgotten:1
  b image rm forgotten:1
  b registry set "registry-$1.example" --mirror mirror.example/cache --plain-http --blocked
  printf "registry password" | b registry login "registry-$1.example" --username deploy --password-stdin
  b settings add --allow-writable-host-folder "team-b:/srv/$1"
  secret forgotten "removed at once"
  b secret rm forgotten
  secret password "password $1"
  b wait store --timeout 30s
  b member rotate-key
  b user add "user-$1" --role deployer --tenant team-b >/dev/null
  b user add "revoked-$1" --role viewer >/dev/null
  b user rm "revoked-$1"
  b api-token create "scaler-$1" --role deployer --app many --action scale >/dev/null
  b quota set team-b --replicas "5$1" --cpu 20 --memory 32Gi --volumes 1Gi --priority 0
  b settings add --acme-directory https://127.61.0.99/directory --acme-email "ops-$1@example.org"
  b run report
  app "nightly-$1" "kind: job, args: [exit, '0'], schedule: {cron: '30 2 * * *', time_zone: Europe/Berlin, missed: skip, overlap: replace}"
  b scale elastic 2 --for 1h --tenant team-b
  b scale elastic --resume --tenant team-b
  for count in 8 2 3; do b scale many $count --wait --timeout 30s; done
  b restart many --wait --timeout 30s

  app "reverted-$1" "args: [run], min_ready: 1s, rollback_after: 2s" --wait
  wait_for "a proven revision" is "history reverted-$1" 'any(.worked)'
  app "reverted-$1" "args: [exit, '3'], min_ready: 1s, rollback_after: 2s"
  wait_for "the rollback" is "history reverted-$1" 'length == 3'

  agent north 3
  app lost "args: [run], constraints: [{label: zone, in: [z3]}], volumes: [{name: lost, path: /data, size: 16Mi}]" --wait
  stop north KILL
  wait_for "a lost node" is nodes 'any(.node == "north" and .liveness == "down")'
  b rm lost
  b node rm north
  b volume rm lost
  wipe north 3
  rm -r "$work/north"
}

log "controllers and nodes"
controller 1 --allow-capability sys_nice --allow-call io_uring_setup --allow-host-folder /usr/share
wait_for "the controller" b status
cp "$work/controllers/m1/authority.pem" "$work/signer.pem" # The controller seals it when another one joins.
agent east 1
agent west 2
for number in 2 3; do
  controller $number --join 127.61.0.1:7400 --token "$(b token --controller 2>/dev/null)"
  wait_for "controller $number" is "member list" ".members | map(select(.role != \"learner\")) | length == $number"
done

log "images, secrets and apps"
image "$work/layout" by-hand
image "$work/other" again
b image load "$work/layout" --name app
b image load "$work/layout" --name registry.example/team/other:2
secret key "the key"
secret password "password 0"
b apply -f "$here/apps.yaml"
b wait everything store many --timeout 30s
request store 50
changes 1

log "a snapshot, which needs 10,000 log entries"
printf '\0\0\0\0\10\12\4west\20\2' >"$work/cordon" # length, node "west", state cordoned
calls 10000 SetNodeState "$work/cordon"
for member in m1 m2 m3; do wait_for "the snapshot of $member" test -e "$work/controllers/$member/raft/snapshot"; done

log "changes that only the log has"
b uncordon west
changes 2
b rm nightly-1 && b rm nightly-2 # What a scheduled job does depends on the date.
b drain west --deadline 1s --wait
stop west
b node rm west
b wait everything store many --timeout 30s

log "volumes"
in_store write /data/row "in the backup"
b volume backup data "$data/volume.ext4.zst"
b volume restore data "$data/volume.ext4.zst" # Starts a new generation.
b orphan rm replaced/default/data/east # It would expire after a day.
b wait store --timeout 30s
in_store write /data/row "on the node"

log "history, until the next sample of two minutes"
request store 50
# Samples are taken every 5 seconds. The leader merges them at the first one after each even minute.
sleep $((5 + 120 - ($(date +%s) + 5) % 120))
for member in m1 m2 m3; do # A record begins with the number of its series and its time.
  wait_for "a merged sample on $member" env LC_ALL=C grep -qaP '\x08\x03\x10[\x80-\xff]{5}[\x00-\x7f]\x1a' \
    "$work/controllers/$member/history"
done

log "what the release offers"
# With accounts, all pages would need a log-in. The snapshot and the log still have them.
for round in 1 2; do b user rm user-$round && b api-token rm scaler-$round; done
b settings rm --require-login
b schema >"$offered/app.schema.json"
b completions fish | zstd -19 --quiet -o "$offered/cli.fish.zst"
for name in types operator access node member log ingress; do
  git -C "$here" show "$commit:proto/bellows/$name.proto" >"$offered/proto/bellows/$name.proto"
done
answers "$offered/json" apps nodes replicas status top "stats store" "explain store" "explain unplaced" "explain east" \
  "image inspect app" "volume ls" token dashboard "scale many 3" "wait store" "uncordon east" whoami "job ls" \
  "operation ls" "quota ls"
curl --silent http://127.61.0.1:7480/api/v1/openapi.json | zstd -19 --quiet -o "$offered/http/openapi.json.zst"
curl --silent http://127.61.0.1:7480/targets | jq . >"$offered/http/targets.json"
stream http://127.61.0.1:7480/live | sed -n 's/^data: {/{/p' | jq --slurp first >"$offered/http/live.json"
{ curl --silent http://127.61.0.1:7480/metrics && curl --silent http://127.61.0.11:7481/metrics; } |
  sed -E '/^# HELP/d; /^#/!s/ [^ ]+$//; s/\b(app|tenant|node|kind)="[^"]*"/\1/g' | sort -u >"$offered/metrics.txt"
for route in "GET "{/,/apps,/nodes,/replicas,/images,/controllers,/events,/search?q=east,/node?name=east} \
  "GET "{/app?name=default/store,/action,/login,/updates/,/updates/apps,/page.css,/page.js,/charts.js,/live} \
  "GET "{/metrics,/targets,/health,/api/v1/openapi.json,/api/v1/apps} "POST "{/action,/logout}; do
  stream --output /dev/null --write-out "$route %{http_code} %{content_type}\n" --request "${route% *}" \
    "http://127.61.0.1:7480${route#* }"
done >"$offered/http/routes.txt"

log "a backup, and containers that end while no agent watches"
# The agent keeps only the latest records, and one of them must tell of a SIGTERM.
for count in 4 3; do b scale many $count --wait --timeout 30s; done
printf "released passphrase" | b backup "$data/cluster.backup" --passphrase-stdin
b events --output json | zstd -19 --quiet -o "$data/events.jsonl.zst"
b audit --output json | tail -n 100 | zstd -19 --quiet -o "$data/audit.jsonl.zst"
b logs store --all --timestamps >"$data/store.log"
many=$(ready_replica many address)
stop east KILL
curl --silent --show-error --max-time 10 "http://$many:8080/exit" >/dev/null
wait_for "its exit code in its record" grep -rlaP '\x01\0\0\0\0\x09\0\0' "$work/east/runtime/containers" --include record
for member in m3 m2 m1; do stop $member; done
save controllers "$work/controllers"

# The folder is copied while the replicas run, as a power cut leaves it. The volumes are copied once they are unmounted.
cp -a "$work/east" "$work/saved"
wipe east 1
detached() { [ -z "$(losetup --associated "$1")" ]; }
for volume in "$work"/east/volumes/*; do wait_for "the end of the mount of $volume" detached "$volume"; done
cp -a "$work/east/volumes" "$work/saved"
# The only file that the release did not write. Its certificate for the node ends after a year, so the cluster's
# authority signs it again for the years 1970 to 2161.
openssl x509 -x509toreq -copy_extensions copy -in "$work/east/identity/certificate.pem" -key "$work/east/identity/key.pem" |
  faketime 1970-01-02 openssl x509 -req -copy_extensions copy -CA "$work/signer.pem" -days 70000 \
    -out "$work/saved/identity/certificate.pem"
save agent "$work/saved"
install -m 644 "$work/saved/journal" "$data/journal"

log "answers about this state, without agents"
for number in 1 2 3; do controller $number; done
wait_for "a quorum" three_vote
answers "$data/answers" apps nodes status "member list" "settings ls" "secret ls" "volume ls" "registry ls" "image ls" \
  "history "{everything,store,many} "get "{everything,store,newer,standby,migrated,report} "job ls" "operation ls" "quota ls"
chmod 644 "$data"/*.*
du -ab "$data" "$offered"
