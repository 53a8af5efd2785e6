# All fields of an app file, with their defaults.
name: everything          # unique within the tenant; lower-case letters, digits, dashes
tenant: default           # default: the value of --tenant
project: shop             # a group of apps within the tenant
aliases: [web_1]          # further names for callers of the project
all_ports: true           # callers of the project reach every port by TCP; default false
image: registry.example/team/everything:1.2   # as loaded by `bellows image load`; or sha256:<64 hex digits>
command: [/bin/server]    # default: the image's entrypoint
args: [--listen, "8080"]  # default: the image's arguments
env:                      # in addition to the image's environment
  LOG_LEVEL: debug
  VERSION: 1.10           # numbers and booleans are used as written
user: www-data            # name or id, and optionally a group: 1000:1000; default: the image's
workdir: /srv             # default: the image's
hostname: everything      # of all replicas; default: the id of each replica
extra_hosts: {mail: 192.0.2.1, web_1: self}   # entries of /etc/hosts; `self` is the replica's own address
read_only: true           # read-only file system, except /dev/shm; default false
init: true                # default true: an init of Bellows is process 1, reaps processes and forwards signals; false: the app is process 1
shm_size: 32Mi            # size of /dev/shm, which counts as memory; default: `resources.scratch`, or 64Mi if that is on disk
ulimits:                  # default: nofile 65536, core 0
  nofile: 10000           # both limits; -1 means no limit
  nproc: {soft: 100, hard: 200}
sysctls:                  # of the replica's own network and IPC namespace: net.*, kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.*
  net.core.somaxconn: 1024

resources:                # reserved for each replica, and its limits
  cpu: 0.5                # CPUs: 250m, 0.5, 2; default 100m, without a limit
  cpu_limit: 2            # CPUs that the replica may use while others leave them idle; default: `cpu`
  memory: 128Mi           # 64Mi, 1Gi, 1G; default 64Mi
  memory_limit: 256Mi     # memory that the replica may use while the node has some left; default: `memory`, or 512Mi without `memory`
  processes: 64           # processes and threads; default 256
  scratch: 32Mi           # files that the replica writes; default 64Mi
  scratch_on: disk        # default memory; on disk, `scratch` is 10Gi by default
  log: 8Mi                # stored log; default 16Mi
  cpu_weight: 200         # priority when the CPU is overloaded, 100 is normal; default: in proportion to `cpu`
  io:                     # limits of disk access per second: reads of the image and, with cgroup v2, writes of the log; default: no limits
    read: 50Mi            # bytes
    write: 10Mi
    read_operations: 1000
    write_operations: 200

replicas: 4               # default 1, or the number of `bellows scale`; or `policy`, as in web.yaml and demand.yaml

ports:                    # a replica is ready when the first port accepts connections
  - name: web
    port: 8080
    protocol: http        # http (default: HTTP/1.1), http2 (without TLS, for gRPC) or tcp; clients can use HTTP/1.1 or HTTP/2 for both
  - 9090                  # short for {port: 9090}

routes:                   # requests that are sent to the app; every node accepts them; default: none
  - host: web.example.org # default: any host
    path: /api            # path prefix, in complete segments; default: any path
    max_body: 10Mi        # larger requests get status 413; default: no limit
    timeouts:
      request: 30s        # until the replica starts its response; default 2m, none for gRPC
      idle: 10m           # without transferred data; default 2m for responses with a length, none for streams and WebSockets
      keep_alive: 75s     # until the next request on a client's connection; default 75s
    to: web               # name or number of a port above; default: the first
  - listen: 8000          # port of the nodes; default: the HTTP ports that all apps share
    tls: true             # use TLS with the nodes' certificates; default false
    to: 9090
  - listen: 8001
    loopback: true        # only on 127.0.0.1 of each node; default false
  - host: shop.example.org
    tls: auto             # get and renew a certificate by ACME, and redirect HTTP to HTTPS
  - host: intranet.example.org
    tls:
      secret: web-tls     # the same with your own certificate: a secret with the chain and its key in PEM

concurrency:              # concurrent requests of each replica
  limit: 10               # maximum, further requests wait; default: no limit
hold:                     # requests that each node queues while no replica can take them; further ones get status 503
  requests: 1000          # default 1000
  bytes: 16Mi             # size of their bodies together; default 16Mi
  time: 10s               # for each request; default 10s
slow_start: 5s            # time over which a new replica's share of requests grows to its full size; default 0s
sticky: {header: X-User}  # sends the requests of a session to one replica; also `cookie`

egress: true              # allow connections to other machines; default false. Other replicas and the node itself are never reachable
security:                 # default: no changes
  drop_capabilities: [net_raw, mknod]   # of chown, dac_override, fowner, fsetid, kill, setgid, setuid, setpcap, net_bind_service, ...
  deny_calls: [ptrace, process_vm_readv]   # system calls that fail with EPERM
  add_capabilities: [sys_nice]             # `bellows settings add --allow-capability` must permit them; of sys_ptrace, ipc_lock, ...
  add_calls: [io_uring_setup]              # `bellows settings add --allow-call` must permit them; of io_uring_enter, userfaultfd, perf_event_open, ...

stop_signal: QUIT         # default: the image's, or TERM
stop_grace: 10s           # time between SIGTERM and SIGKILL; default 10s
drain_deadline: 2m        # how long a replica may finish its requests before it is stopped; default 2m
min_ready: 10s            # how long a replica of a new revision must stay ready before the others are replaced; default 5s
stop_on_errors: false     # a rollout goes on although the new revision fails more requests; default true
rollback_after: 10m       # a new revision that does not work within this time is rolled back; default never
strategy: recreate        # all old replicas are stopped before a new one starts; default rolling
before_release:           # must succeed once before a new revision starts
  command: [/bin/server]
  args: [migrate]
  retries: 1              # default 0
  deadline: 10m           # default: none

constraints:              # conditions on the labels of nodes; all must hold
  - label: zone
    in: [a, b]
  - label: disk
    not_in: [spinning]
  - label: gpu
    exists: false

spread:                   # spread evenly over the values of a node label, or over all nodes with `by: node`
  by: zone
  max_skew: 1             # default 1
  when_full: relax        # relax (default): exceed max_skew and report it; refuse: leave replicas unplaced and report it
max_per_node: 2           # default: no limit

when_cut_off:             # what an agent does when it loses all controllers; default: keep_running
  stop_after: 5m

health:                   # health checks of each replica; default: none
  startup:                # the other checks start when this one has passed; if it fails, the app is restarted in place
    exec: [test, -f, /tmp/started]   # a program in the replica; passes with exit code 0
    period: 1s
    failure_threshold: 60
  liveness:               # if it fails, the app is restarted in place
    tcp: 9090             # passes when the port accepts a connection
  readiness:              # while it fails, the replica gets no requests
    http:                 # passes with status 200 to 399
      port: 8080
      path: /healthz      # default /
      headers: {X-Probe: bellows}
      follow_redirects: true   # the page that a redirect names decides; default false
    initial_delay: 2s     # time from the start of the app to the first check; default 0s
    period: 5s            # time between checks; default 10s
    timeout: 500ms        # a check that takes longer has failed; default 1s
    success_threshold: 2  # successes in a row that count as passed; default 1, the only value for the other checks
    failure_threshold: 3  # failures in a row that count as failed; default 3
logs: {max_age: 30d, max_size: 1Gi, access: true}
prometheus: {port: 9100, path: /stats}  # each replica's own metrics
labels: {team: shop}
allow: [billing/api]                    # apps of other tenants that may call it
files:
  - {path: /etc/web.conf, content: "workers 2\nlog off\n", mode: "0440", owner: www-data}
  - {path: /etc/web.key, base64: /wAB}
  - {path: /etc/web.d, entries: [{path: log.conf, content: "log off", mode: "0444"}]}
  - {path: /srv/model, packed_file: "sha256:0a1b"}     # what a `from` above 250 KiB becomes
  - {path: /srv/site, packed_folder: "sha256:2c3d"}
secrets:
  - api-key                             # /run/secrets/api-key
  - {name: tls-key, file: tls.key, signal: HUP}
  - {name: db-password, env: DB_PASSWORD}
  - {name: db-password, env: DB_URL, template: "postgres://web:{secret:url}@db/web"}
# A shared volume keeps all replicas on its node, so `apply` refuses it together with `spread` and `max_per_node` above.
volumes: [{name: cache, path: /var/cache/web, size: 1Gi, shared: true, read_only: true, copy: false, owner: www-data, on_new_image: update, on_conflict: keep, gitignore: [/uploads/], tracked: true, checkout: laptop}]
host_folders: [{source: /srv/media, path: /media, writable: false}]
tmpfs: [{path: /tmp, size: 16Mi}]
disposable: [/var/cache/pages]
