# The fields of an app file, and one app for each way in which a replica can end.
name: everything
image: registry.example/team/other:2
command: [/app]
args: [serve, "8080"]
env: {LOG_LEVEL: debug, VERSION: 1.10}
labels: {team: shop}
user: "1000:1000"
workdir: /
hostname: everything
read_only: true
init: true
shm_size: 2Mi
ulimits: {nofile: 1000, nproc: {soft: 100, hard: 200}}
sysctls: {net.core.somaxconn: 1024}
resources:
  cpu: 0.05
  cpu_limit: 1
  memory: 16Mi
  memory_limit: 32Mi
  processes: 64
  scratch: 4Mi
  log: 1Mi
  cpu_weight: 200
replicas: 1
ports:
  - {name: web, port: 8080, protocol: http}
  - {name: grpc, port: 8081, protocol: http2}
  - {name: raw, port: 8082, protocol: tcp, proxy_protocol: true}
routes:
  - {host: web.example.org, path: /api, max_body: 10Mi, to: web, timeouts: {request: 30s, idle: 10m, keep_alive: 1m}}
  - {listen: 18461, to: raw}
  - {listen: 18462, tls: true, to: grpc}
concurrency: {limit: 10, target: 7}
hold: {requests: 500, bytes: 8Mi, time: 5s}
slow_start: 5s
allow: [team-b/elastic]
egress: [{to: 192.0.2.0/24, ports: [443]}]
security:
  drop_capabilities: [net_raw, mknod]
  deny_calls: [ptrace]
  add_capabilities: [sys_nice]
  add_calls: [io_uring_setup]
stop_grace: 3s
drain_deadline: 30s
min_ready: 1s
rollback_after: 10m
constraints:
  - {label: zone, in: [z1]}
  - {label: disk, not_in: [spinning]}
  - {label: gpu, exists: false}
spread: {by: zone, max_skew: 1, when_full: relax}
max_per_node: 2
when_cut_off: {stop_after: 5m}
health:
  startup: {exec: [/app, exit, "0"], period: 1s, failure_threshold: 60}
  liveness: {tcp: 8080, initial_delay: 1s}
  readiness:
    http: {port: 8080, path: /healthz, headers: {X-Probe: bellows}}
    period: 1s
    timeout: 500ms
    success_threshold: 2
    failure_threshold: 3
files: [{path: /etc/web.conf, content: "workers 2\n", mode: "0440", owner: "1000"}]
secrets: [{name: key, file: tls.key, mode: "0440", owner: "1000", signal: none}]
volumes: [{name: cache, path: /cache, size: 16Mi, shared: true}]
host_folders: [{source: /usr/share, path: /share, writable: false}]
tmpfs: [{path: /tmp, size: 2Mi}]
---
name: store
image: app
args: [serve, "8080"]
resources: {cpu: 50m, memory: 16Mi}
ports: [8080]
logs: {max_age: 366d, max_size: 16Mi, access: true}
routes: [{host: store.example.org}]
min_ready: 1s
constraints: [{label: zone, in: [z1]}]
files: [{path: /etc/store.conf, content: "size = 3"}]
secrets: [key, {name: password, env: PASSWORD}]
volumes: [{name: data, path: /data, size: 16Mi}]
---
name: elastic
tenant: team-b
image: app
args: [serve, "8080"]
resources: {cpu: 50m, memory: 16Mi}
ports: [8080]
routes: [{host: elastic.example.org}]
policy:
  min: 1
  max: 6
  idle_grace: 2s
  spare: 1
  up: {copies: 5, per: 10s}
  down: {copies: 2, per: 1m}
  concurrency: {target: 5}
  requests_per_second: {target: 100}
  cpu: {target: 60%}
  memory: {target: 80%}
---
name: many
image: app
args: [serve, "8080"]
resources: {cpu: 50m, memory: 16Mi}
ports: [8080]
replicas: 3
drain_deadline: 2s
min_ready: 1s
---
name: exits
image: app
args: [exit, "3"]
init: false
resources: {cpu: 50m, memory: 16Mi}
constraints: [{label: zone, in: [z1]}]
---
name: crashes
image: app
args: [crash]
resources: {cpu: 50m, memory: 16Mi}
constraints: [{label: zone, in: [z1]}]
---
name: eats
image: app
args: [eat]
resources: {cpu: 50m, memory: 16Mi}
constraints: [{label: zone, in: [z1]}]
---
# Only this app has `io`, because a replica with it cannot start where the state folder is on no block device.
name: missing
image: app
command: [/no-such-program]
resources:
  cpu: 50m
  memory: 16Mi
  io: {read: 50Mi, write: 10Mi, read_operations: 1000, write_operations: 200}
constraints: [{label: zone, in: [z1]}]
---
name: unplaced
image: app
args: [run]
constraints: [{label: zone, in: [nowhere]}]
replicas: 7
---
# The fields that were new in version 0.3. No node takes this app, so that the time of day changes nothing.
name: newer
project: shop
image: app
args: [serve, "8080"]
aliases: [newer_app]
all_ports: true
extra_hosts: {db.example.org: 192.0.2.7, me: self}
stop_signal: INT
priority: -1
disruption_budget: 10%
resources: {memory: 16Mi, scratch: 64Mi, scratch_on: disk}
constraints: [{label: zone, in: [nowhere]}]
ports: [8080]
prometheus: {port: 9100, path: /metrics}
routes:
  - {host: newer.example.org, no_wake: [{path: /healthz}, {user_agent: UptimeRobot}]}
  - {listen: 18463, loopback: true}
health: {readiness: {http: {port: 8080, path: /, follow_redirects: true}}}
files:
  - {path: /etc/key.bin, base64: AP8=}
  - {path: /etc/conf.d, entries: [{path: a, content: text}, {path: b, link: a}]}
secrets: [{name: key, env: URL, template: "db://{secret:url}@db"}]
policy:
  min: 1
  max: 9
  idle_grace: auto
  concurrency: {target: 5}
  metrics:
    - {name: backlog, target: 10, redis: {address: "many:8080", list: jobs}}
    - {name: lag, target: 500, fallback: 1, prometheus: {url: "http://many:8080", query: "sum(lag)"}}
    - {name: messages, target: 20, http: {url: "http://many:8080/", field: messages}}
    - {name: orders, target: 20, pushed: {max_age: 1m}}
  schedule: [{start: "0 8 29 2 *", end: "1 8 29 2 *", time_zone: Europe/Berlin, min: 2, max: 9}]
---
name: standby
image: app
args: [serve, "8080"]
resources: {cpu: 50m, memory: 16Mi}
constraints: [{label: zone, in: [z1]}]
ports: [8080]
routes: [{host: standby.example.org}]
policy: {min: 0, max: 2, idle_grace: 2s, standby: 1, standby_mode: frozen, warm_up: {path: /}, concurrency: {target: 5}}
---
name: migrated
image: app
args: [run]
resources: {cpu: 50m, memory: 16Mi}
strategy: recreate
depends_on: [many]
before_release: {command: [/app], args: [exit, "0"], retries: 1, deadline: 1m}
---
name: report
kind: job
image: app
args: [exit, "0"]
resources: {cpu: 50m, memory: 16Mi}
retries: 2
deadline: 1h
---
# The fields that are new in this release, and an image for two architectures. No node takes this app.
name: newest
image: both
args: [serve, "8080"]
constraints: [{label: zone, in: [nowhere]}]
ports: [8080]
sticky: {header: X-Session}
stop_on_errors: false
canary: [{share: 5%, for: 10m}, {share: 50%}]
policy:
  min: 1
  max: 3
  metrics:
    - {name: jobs, target: 10, redis: {address: "many:8080", library: bullmq, queue: mail, prefix: shop}}
    - name: messages
      target: 20
      http: {url: "http://many:8080/", headers: {Accept: text/plain, Authorization: {secret: key}}}
---
# This is the app's second revision. Its rollout waits at the second step.
name: canary
image: app
args: [serve, "8080"]
env: {REVISION: "2"}
resources: {cpu: 50m, memory: 16Mi}
constraints: [{label: zone, in: [z1]}]
ports: [8080]
min_ready: 1s
sticky: cookie
canary: [{share: 10%}, {share: 50%}]
---
# It needs more than the default reservation, so the leader records its measured memory.
name: measured
image: app
args: [hold, "80"]
resources: {cpu: 50m}
constraints: [{label: zone, in: [z1]}]
