#!/usr/bin/env bash
# Writes data/ and offered/ with a released executable:
#
#   make.sh /path/to/bellows COMMIT
#
# Needs root, cc, curl, faketime, git, jq, mkfs.ext4, openssl and zstd; takes four minutes.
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
mkdir -p "$data"/{answers,credentials} "$offered"/{json,http,proto/bellows}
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

answers() { # FOLDER COMMAND...: stores the JSON of each command under its words, with _ for their own hyphens
  local command name
  for command in "${@:2}"; do
    name=${command//-/_}
    # shellcheck disable=SC2086 # the words are arguments
    b $command --output json >"$1/${name// /-}.json"
  done
}

three_vote() { is "member list" '.members | map(select(.reachable and .role != "learner")) | length == 3'; }
ready_replica() { b replicas "$1" -o json | jq -er "map(select(.ready and .node == \"east\"))[0].$2"; }
in_store() { b exec "$(ready_replica store id)" -- /app "$@"; }
in_shop_db() { b exec shop-db --tenant team-b -- /app "$@"; }
as() { b --credential "$data/credentials/$1.json" "${@:2}"; }
with_passphrase() { printf "released passphrase" | b "$@" --passphrase-stdin; }
has_metric() { curl --silent "$leader/metrics" | grep "$1"; }
at_step() { b explain canary | grep "step $1 of 2"; }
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

# An OCI layout whose image has a manifest for each architecture. The program is the same, and never runs on Arm.
image_for_both() { # FOLDER
  local architecture digest
  for architecture in amd64 arm64; do
    image "$1" both $architecture
    jq ".manifests[0] + {platform: {architecture: \"$architecture\", os: \"linux\"}}" "$1/index.json"
  done | jq --slurp '{schemaVersion: 2, manifests: .}' >"$work/index"
  digest=$(sha256sum <"$work/index" | cut -d' ' -f1)
  cp "$work/index" "$1/blobs/sha256/$digest"
  jq --null-input --arg digest "sha256:$digest" --argjson size "$(stat -c %s "$work/index")" \
    '{schemaVersion: 2, manifests: [{mediaType: "application/vnd.oci.image.index.v1+json", $digest, $size}]}' >"$1/index.json"
}

# Prints the certificate, signed again by the cluster's authority for the years 1970 to 2161.
sign_again() { # CERTIFICATE KEY
  openssl x509 -x509toreq -copy_extensions copy -in "$1" -key "$2" |
    faketime 1970-01-02 openssl x509 -req -copy_extensions copy -CA "$work/signer.pem" -days 70000
}

# Stores the credential file that the command prints. Only the dates of its certificate are changed.
credential() { # NAME COMMAND...
  local part
  b "${@:2}" >"$work/account.json"
  for part in certificate key; do jq -r .${part}_pem "$work/account.json" >"$work/account-$part.pem"; done
  sign_again "$work/account-certificate.pem" "$work/account-key.pem" >"$work/signed.pem"
  jq --rawfile signed "$work/signed.pem" '.certificate_pem = $signed' "$work/account.json" >"$data/credentials/$1.json"
}

# Makes most kinds of changes. It runs twice, so that both the snapshot and the log have them.
changes() { # ROUND
  b image load "$work/both" --name "kept:$1"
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
  credential "user-$1" user add "user-$1" --role admin --tenant team-b --valid 1m
  b user set "user-$1" --role deployer
  b user renew "user-$1" --valid 2m
  credential "revoked-$1" user add "revoked-$1" --role viewer
  b user rm "revoked-$1"
  b api-token create "scaler-$1" --role deployer --app many --action scale --valid 1m >"$data/credentials/scaler-$1.token"
  b quota set team-b --replicas "5$1" --cpu 20 --memory 32Gi --volumes 1Gi --disk 100Gi --priority 5
  b settings add --acme-directory https://127.61.0.99/directory --acme-email "ops-$1@example.org"
  b run report
  app "nightly-$1" "kind: job, args: [exit, '0'], schedule: {cron: '30 2 * * *', time_zone: Europe/Berlin, missed: skip, overlap: replace}"
  b scale elastic 2 --for 1h --tenant team-b
  b scale elastic --resume --tenant team-b
  for count in 8 2 3; do b scale many $count --wait --timeout 30s; done
  b restart many --wait --timeout 30s
  app "stopped-$1" "project: stopped-$1, args: [run]" --wait
  b project stop "stopped-$1"

  app "reverted-$1" "args: [run], min_ready: 1s, rollback_after: 2s" --wait
  wait_for "a proven revision" is "history reverted-$1" 'any(.worked)'
  app "reverted-$1" "args: [exit, '3'], min_ready: 1s, rollback_after: 2s"
  wait_for "the rollback" is "history reverted-$1" 'length == 3'

  agent north 3
  app lost "args: [run], constraints: [{label: zone, in: [z3]}], volumes: [{name: lost, path: /data, size: 16Mi}]" --wait
  with_passphrase backup --all --keep 1 "$work/backups"
  stop north KILL
  wait_for "a lost node" is nodes 'any(.node == "north" and .liveness == "down")'
  b rm lost
  b node rm north
  b restore --volumes "$work/backups" # Records which node succeeds the removed one.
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
image "$work/database" database amd64 '"Volumes":{"/cache":{}},"ExposedPorts":{"5432/tcp":{}}'
image_for_both "$work/both"
b image load "$work/layout" --name app
b image load "$work/database" --name database
b image load "$work/both" --name both
b image load "$work/layout" --name registry.example/team/other:2
secret key "the key"
secret password "password 0"
app canary "args: [serve, '8080'], ports: [8080], min_ready: 1s, constraints: [{label: zone, in: [z1]}]" --wait
wait_for "a proven revision" is "history canary" 'any(.worked)'
b apply -f "$here/apps.yaml"
b wait everything store many --timeout 30s
request store 50
wait_for "the first step of the canary" at_step 1

log "accounts and a Compose project"
# No account is valid for more than ten years. These expire at once, so that no test can depend on their dates.
credential ann user add ann --role deployer --valid 1m
credential ci api-token create ci --role deployer --tenant team-b --as-credential --valid 1m
b quota set team-b --priority 5
b cordon west # The volumes must be on the node that stays.
as ci apply -f "$here/shop"
b wait shop-web shop-db shop-worker --tenant team-b --timeout 30s
b uncordon west
changes 1

log "a snapshot, which needs 10,000 log entries"
b shutdown-notice --in 1h --state "$work/west"
b cordon west
# Pushed metrics are the only change without an audit record. With 10,000 of those, each backup would have 800 KiB.
app queue "args: [run], policy: {min: 0, max: 1, metrics: [{name: orders, target: 20, pushed: {}}]}"
printf '\0\0\0\0\30\12\7default\22\5queue\32\6orders' >"$work/push" # length, tenant, app, metric; the value is 0
calls 10000 SetMetric "$work/push"
for member in m1 m2 m3; do wait_for "the snapshot of $member" test -e "$work/controllers/$member/raft/snapshot"; done

log "changes that only the log has"
b rm queue # What Bellows says about it depends on the age of its value.
b shutdown-notice --cancel --state "$work/west"
wait_for "the end of the notice" is nodes 'any(.node == "west" and .state == "cordoned")'
b uncordon west
b promote canary
wait_for "the second step of the canary" at_step 2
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
in_store write /data/row "in the folder"
in_shop_db write /data/order "in the folder"
in_shop_db write /cache/page "of the image"

log "history, until the next sample of two minutes"
request store 50
# Samples are taken every 5 seconds. The leader merges them at the first one after each even minute.
sleep $((5 + 120 - ($(date +%s) + 5) % 120))
for member in m1 m2 m3; do # A record begins with the number of its series and its time.
  wait_for "a merged sample on $member" env LC_ALL=C grep -qaP '\x08\x03\x10[\x80-\xff]{5}[\x00-\x7f]\x1a' \
    "$work/controllers/$member/history"
done

log "backups, and containers that end while no agent watches"
# The agent keeps only the latest records, and one of them must tell of a SIGTERM.
for count in 4 3; do b scale many $count --wait --timeout 30s; done
credential leaked api-token create leaked --role viewer --tenant default --as-credential --valid 3650d
with_passphrase backup --all --keep 1 "$work/backups"
save backups "$work/backups"
with_passphrase backup "$data/cluster.backup"
in_store write /data/row "on the node"
in_shop_db write /data/order "on the node"
before=$(sha256sum "$work/east/revocations")
b api-token rm leaked # The backups lack this revocation, and the node has it.
has_revocation() { [ "$(sha256sum "$work/east/revocations")" != "$before" ]; }
wait_for "the revocation on the node" has_revocation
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
# The only file in the folder that the release did not write. Its certificate for the node ends after a year.
sign_again "$work/east/identity/"{certificate,key}.pem >"$work/saved/identity/certificate.pem"
save agent "$work/saved"
install -m 644 "$work/saved/journal" "$data/journal"

log "answers about this state, without agents"
for number in 1 2 3; do controller $number; done
wait_for "a quorum" three_vote
answers "$data/answers" apps nodes status "member list" "settings ls" "secret ls" "volume ls" "registry ls" "image ls" \
  "history "{everything,store,many} "get "{everything,store,newer,standby,migrated,report} "job ls" "operation ls" "quota ls" \
  "get "{newest,canary,measured} "history canary" "user ls" {apps,"volume ls","secret ls","api-token ls"}" --tenant=team-b" \
  "get shop-"{web,db,worker,once}" --tenant=team-b"

log "what the release offers"
# The data is saved, so the cluster may change. As in the tests, the agent starts on its saved folder after a reboot.
rm -r "$work/east"
cp -a "$work/saved" "$work/east"
echo 00000000-0000-4000-8000-000000000002 >"$work/boot"
run_agent east 1 &
pid[east]=$!
b wait everything store many --timeout 60s
leader=$(b member list --output json | jq -er '.members[] | select(.role == "leader").dashboard')
# With accounts, all pages would need a log-in.
for kind in user api-token; do
  for name in $(b $kind ls --output json | jq -r '.[].name | select(. != "admin")'); do b $kind rm "$name"; done
done
b settings rm --require-login
request store 50
wait_for "the requests in the metrics" has_metric '^bellows_app_requests_total.*app="store".* [1-9]'
b schema >"$offered/app.schema.json"
b completions fish | zstd -19 --quiet -o "$offered/cli.fish.zst"
for name in types operator access node member log ingress; do
  git -C "$here" show "$commit:proto/bellows/$name.proto" >"$offered/proto/bellows/$name.proto"
done
answers "$offered/json" apps nodes replicas status top "stats store" "explain store" "explain unplaced" "explain east" \
  "image inspect app" "volume ls" token dashboard "scale many 3" "wait store" "uncordon east" whoami "job ls" \
  "operation ls" "quota ls" "tenant ls"
curl --silent "$leader/api/v1/openapi.json" | zstd -19 --quiet -o "$offered/http/openapi.json.zst"
curl --silent "$leader/targets" | jq . >"$offered/http/targets.json"
stream "$leader/live" | sed -n 's/^data: {/{/p' | jq --slurp first >"$offered/http/live.json"
{ curl --silent "$leader/metrics" && curl --silent http://127.61.0.11:7481/metrics; } |
  sed -E '/^# HELP/d; /^#/!s/ [^ ]+$//; s/\b(app|tenant|node|kind)="[^"]*"/\1/g' | sort -u >"$offered/metrics.txt"
for route in "GET "{/,/apps,/nodes,/replicas,/images,/controllers,/events,/search?q=east,/node?name=east} \
  "GET "{/app?name=default/store,/action,/login,/updates/,/updates/apps,/page.css,/page.js,/charts.js,/live} \
  "GET "{/metrics,/targets,/health,/api/v1/openapi.json,/api/v1/apps} "POST "{/action,/logout}; do
  stream --output /dev/null --write-out "$route %{http_code} %{content_type}\n" --request "${route% *}" \
    "$leader${route#* }"
done >"$offered/http/routes.txt"

chmod 644 "$data"/*.* "$data"/credentials/*
du -ab "$data" "$offered"
