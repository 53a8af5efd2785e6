#!/usr/bin/env bash
# A one-node Kubernetes beside `bellows dev --nodes 1`: the same image, watched by the same observer, one after the other.
#   B=bellows [N=50] [ROLL=20] [REST=16] [LOGS=DIR] kubernetes.sh [kubernetes] [bellows]
# Needs root, cgroup v1, from conda-forge on the PATH: kubernetes-server kubernetes-node kubernetes-client etcd,
# and from Debian: containerd crun containernetworking-plugins nftables busybox-static umoci iproute2 openssl curl python3.
# Each system has network, mount, PID and cgroup namespaces of its own, and no route to the outside.
#
# A replica is ready when it has answered an HTTP request: "direct" at its own address, "routed" through the Service or the ingress.
# In favour of Kubernetes: QPS limits of 1,000, no pause between kube-proxy's updates, crun, no readiness probe to wait for, no token
# volume, no leader election, curl instead of kubectl, and no DNS, ingress or metrics server in its memory and CPU.
# Against it: Debian's containerd and conda-forge's etcd are old, and the control plane shares its cores with the node, as Bellows's does.
set -euo pipefail
export N=${N:-50} ROLL=${ROLL:-20} REST=${REST:-16}
export APP='trap exit TERM; echo $V $HOSTNAME >/tmp/index.html; /bin/httpd -f -p 8000 -h /tmp & wait'
hierarchies() { grep -v -e ^0: -e :name= /proc/self/cgroup; }
daemon() { "$@" >"$LOGS/${1##*/}.log" 2>&1 & }
retry() { for _ in $(seq 200); do "$@" >/dev/null 2>&1 && return 0; sleep 0.3; done; echo "never worked: $*" >&2; tail -n 3 "$LOGS"/*.log >&2; exit 1; }

start_kubernetes() {
  # kubelet sets these for the whole machine, and has no option not to. It gets plain files, and the real ones are read-only here.
  for d in vm kernel fs; do mount --bind -o ro /proc/sys/$d /proc/sys/$d; done
  for k in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
    cat /proc/sys/$k >"${k##*/}"; mount --bind "${k##*/}" /proc/sys/$k
  done
  ip route add 10.96.0.0/24 dev lo src 10.99.0.1
  export KUBECONFIG=$PWD/kubeconfig ROUTED_ADDRESS=10.96.0.80
  openssl genrsa -out key 2>/dev/null; echo local,admin,1,system:masters >tokens; mkdir cni
  echo '{"cniVersion": "1.0.0", "name": "pods", "type": "ptp",
    "ipam": {"type": "host-local", "subnet": "10.98.0.0/16", "routes": [{"dst": "10.96.0.0/14"}]}}' >cni/pods.conf
  cat >kubeconfig <<I
clusters: [{name: c, cluster: {server: "https://10.99.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: u, user: {token: local}}]
contexts: [{name: c, context: {cluster: c, user: u}}]
current-context: c
I
  cat >containerd.toml <<I
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/img:pause"
restrict_oom_score_adj = true # for a root without CAP_SYS_RESOURCE, like kubelet's oomScoreAdj
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {BinaryName = "crun"}
I
  cat >kubelet.yaml <<I
--- {apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, kubeAPIQPS: 1000, kubeAPIBurst: 1000, maxPods: 500,
  oomScoreAdj: 0, failSwapOn: false, failCgroupV1: false, resolvConf: "", volumePluginDir: $PWD/plugins, makeIPTablesUtilChains: false,
  imageGCHighThresholdPercent: 100, evictionHard: {memory.available: 100Mi}}
I
  cat >proxy.yaml <<I
--- {apiVersion: kubeproxy.config.k8s.io/v1alpha1, kind: KubeProxyConfiguration, mode: nftables, nftables: {minSyncPeriod: 1ms},
  oomScoreAdj: 0, conntrack: {maxPerCore: 0}, clientConnection: {kubeconfig: $KUBECONFIG, qps: 1000, burst: 1000}}
I
  daemon etcd --data-dir etcd
  daemon containerd -c containerd.toml
  daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.99.0.1 --cert-dir certs --token-auth-file tokens \
    --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer local --service-account-{,signing-}key-file=key
  retry kubectl get --raw /readyz
  for i in pause web; do tar -C "$work/$i" -c . | ctr -n k8s.io images import --base-name localhost/img - >/dev/null; done
  daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false --kube-api-{qps,burst}=1000
  daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --kube-api-{qps,burst}=1000 --flex-volume-plugin-dir plugins
  daemon kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip 10.99.0.1
  retry kubectl wait --for condition=Ready node/node --timeout 0
  daemon kube-proxy --config proxy.yaml
  retry kubectl get serviceaccount default
  kubectl create service clusterip web --clusterip $ROUTED_ADDRESS --tcp 8080:8000 >/dev/null
  echo "$(kubelet --version), $(containerd --version | cut -d' ' -f1,3), $(crun --version | sed -n 1p), $(etcd --version | sed -n 1p)"
  want() { # want REPLICAS VERSION
    curl -fksS --noproxy '*' -X PATCH -H 'Authorization: Bearer local' -H 'Content-Type: application/apply-patch+yaml' \
      'https://10.99.0.1:6443/apis/apps/v1/namespaces/default/deployments/web?fieldManager=me' -d "
      {apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: $1, selector: {matchLabels: {app: web}},
       template: {metadata: {labels: {app: web}}, spec: {automountServiceAccountToken: false, dnsPolicy: Default, containers: [
        {name: web, image: 'localhost/img:web', imagePullPolicy: Never, env: [{name: V, value: $2}],
         resources: {requests: {cpu: 10m}, limits: {memory: 32Mi}}}]}}}}"
  }
  listed() { kubectl get pods -o name | wc -l; }
}

start_bellows() {
  export BELLOWS_CREDENTIAL=$PWD/state/credential.json ROUTED_ADDRESS=127.0.0.1
  cp "$B" bellows # shares no memory with another Bellows on the machine
  daemon ./bellows dev --nodes 1 --state "$PWD/state" --output json
  retry grep '"ready"' "$LOGS/bellows.log"
  ./bellows image load "$work/web" --name web >/dev/null 2>&1
  ./bellows --version
  want() { # want REPLICAS VERSION [FIELD]
    ./bellows apply -f - <<<"{name: web, image: web, replicas: $1, env: {V: $2}, ports: [8000], routes: [{host: web.test}],
      resources: {cpu: 10m, cpu_limit: $CPUS, memory: 32Mi}, ${3:-}}"
  }
  listed() { ./bellows replicas web -o json | grep -c '"address"' || true; }
}

observe() { python3 -Iu - "$1" <<'PY'
import os, re, socket, statistics, subprocess, sys, time
N, ROLL, REST = (int(os.environ[name]) for name in ("N", "ROLL", "REST"))
now = time.monotonic
def sh(command): return subprocess.check_output(["bash", "-c", command], text=True)
def say(what, result): print(f"{sys.argv[1]:11}{what:29}{result}  (load {os.getloadavg()[0]:.1f})")
def read(path):
    try:
        with open(path, "rb", 0) as file: return file.read().decode(errors="replace")
    except OSError: return ""
def used(): return int(read("/sys/fs/cgroup/cpuacct/cpuacct.usage")) / 1e9 - time.process_time()  # CPU seconds of all but the observer
def processes(): return {pid: read(f"/proc/{pid}/cmdline") for pid in os.listdir("/proc") if pid.isdigit()}
def servers(): return {pid for pid, command in processes().items() if command.startswith("/bin/httpd")}
def ask(address, port, version):  # the name of the replica that answers with this version, in a list
    try:
        with socket.create_connection((address, port), 0.2) as s:
            s.sendall(b"GET / HTTP/1.0\r\nHost: web.test\r\n\r\n")
            return re.findall(rf"\r\n\r\n{version} (\S+)", s.makefile("rb").read().decode())
    except OSError: return []
def until(done, start, pause=0.002):  # looks less often as time passes, to take little CPU; that adds a few per cent
    while not done():
        if now() - start > 90: sys.exit("gave up after 90 s")
        time.sleep(max(pause, (now() - start) / 50))
    return now() - start

def change(count, version="v1", field=""):  # seconds until so many new replicas answer and no other runs: direct, routed, CPU
    old, answered, names = servers(), set(), set()
    def direct():
        running = servers()
        for pid in running - answered - old:
            own = re.search(r"(10\.\S+)\n +/32 host LOCAL", read(f"/proc/{pid}/net/fib_trie"))
            if own and ask(own[1], 8000, version): answered.add(pid)
        return len(running) == count and running <= answered
    def routed():
        misses = 0
        while len(names) < count and misses < count:  # kube-proxy chooses at random: go on while new names turn up
            new = set(ask(os.environ["ROUTED_ADDRESS"], 8080, version)) - names
            names.update(new); misses = 0 if new else misses + 1
        return len(names) == count
    start, before = now(), used()
    sh(f"want {count} {version} '{field}'")
    result = until(direct, start), until(routed, start), used() - before
    until(lambda: int(sh("listed")) == count, now(), 0.5)  # the clean-up is not timed, and does not delay the next step
    time.sleep(1 + os.urandom(1)[0] / 256)                 # kubelet works in ticks of a second: start anywhere between them
    return result
def times(result): return "direct %.3f s, routed %.3f s, CPU %.2f s" % tuple(result)

def cost(what):  # all processes but the app's and this script's; so shims, pause and Bellows's init count
    time.sleep(REST / 4); before = used(); time.sleep(REST); cpu = (used() - before) / REST * 100
    own = [pid for pid, command in processes().items()
           if command and int(pid) not in (1, os.getpid()) and not command.startswith(("/bin/httpd", "/bin/sh"))]
    text = "".join(read(f"/proc/{pid}/smaps_rollup") for pid in own)
    pss, anon = (sum(map(int, re.findall(rf"\n{key}: +(\d+)", text))) >> 10 for key in ("Pss", "Pss_Anon"))
    kernel = int(read("/sys/fs/cgroup/memory/memory.kmem.usage_in_bytes")) >> 20
    say(what, f"{len(own)} processes, {pss} MiB PSS ({anon} anonymous), {kernel} MiB in the kernel, {cpu:.2f} % of a core")

change(1); change(0)  # warms the caches
cost("at rest")
runs = [(change(1), change(0))[0] for _ in range(5)]
say("0 -> 1, median of 5", times(map(statistics.median, zip(*runs))) + "; routed %.3f to %.3f s" % tuple(f(r[1] for r in runs) for f in (min, max)))
say(f"0 -> {N}", times(change(N)))
cost(f"with {N} replicas")
say(f"{N} -> 0", "%.3f s until no server runs" % change(0)[0])
change(ROLL)
say(f"rollout of {ROLL}", times(change(ROLL, "v2")))
if sys.argv[1] == "bellows":  # by default it tests a new revision and compares its errors, and Kubernetes does neither
    say(f"rollout of {ROLL}, no checks", times(change(ROLL, "v3", "min_ready: 0s, stop_on_errors: false")))
PY
}

if [ $$ = 1 ] && [ "${1:-}" = inside ]; then # when this process exits, the kernel kills all others of the system
  mkdir -p "$work/$2"/{lib,log}; cd "$work/$2"; export HOME=$PWD CPUS=$(nproc); unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  hostname node; ip link set lo up; ip addr add 10.99.0.1/32 dev lo
  mount -t tmpfs run /run; mount --bind lib /var/lib; mount --bind log /var/log
  umount -l /sys; mount -t sysfs -o ro sys /sys; mount -t tmpfs cgroup /sys/fs/cgroup
  for c in $(hierarchies | cut -d: -f2); do mount --mkdir -t cgroup -o $c cgroup /sys/fs/cgroup/$c; done
  "start_$2"; export -f want listed; observe "$2"; exit
fi

[ $# != 0 ] || set -- kubernetes bellows
[ -d /sys/fs/cgroup/cpuacct ] || { echo "needs cgroup v1" >&2; exit 77; }
B=$(realpath -e "$(command -v "${B:-bellows}")"); work=$(mktemp -d); LOGS=$(realpath "${LOGS:-$work}"); export B work LOGS
groups=$(hierarchies | awk -F: -v own=/peer-$$ '{ print "/sys/fs/cgroup/" $2 $3 own }') # below the caller's
stop() {
  { kill -9 $(jobs -p); wait; } 2>/dev/null || true
  for g in $groups; do [ ! -d $g ] || retry find $g -depth -type d -delete; done
}
trap 'stop; rm -rf "$work"' EXIT
mkdir -p "$LOGS" "$work"/fs/{bin,tmp}; cp /bin/busybox "$work/fs/bin/"; for a in sh sleep httpd; do ln -s busybox "$work/fs/bin/$a"; done
image() { # image NAME COMMAND...
  local i=$work/$1:$1; umoci init --layout "$work/$1"; shift
  umoci new --image "$i"; umoci insert --image "$i" "$work/fs" /; umoci config --image "$i" "${@/#/--config.cmd=}"
}
image pause /bin/sleep 10000; image web /bin/sh -c "$APP"
for system in "$@"; do
  (for g in $groups; do
    mkdir $g; for f in cpuset.{cpus,mems}; do [ ! -e $g/$f ] || cat $g/../$f >$g/$f; done; echo $BASHPID >$g/cgroup.procs
  done; exec unshare --net --mount --uts --ipc --cgroup --pid --mount-proc --kill-child bash "$0" inside "$system") &
  wait $!; stop
done
