# A second revision of two apps of apps.yaml.
name: everything
image: registry.example/team/other:2
command: [/app]
args: [serve, "8080"]
env: {LOG_LEVEL: info, VERSION: 1.10}
resources:
  cpu: 0.05
  memory: 16Mi
  processes: 64
  scratch: 4Mi
  log: 1Mi
  cpu_weight: 200
replicas: 2
ports:
  - {name: web, port: 8080, protocol: http}
  - {name: grpc, port: 8081, protocol: http2}
  - {name: raw, port: 8082, protocol: tcp}
routes:
  - {host: web.example.org, path: /api, max_body: 10Mi, to: web}
  - {listen: 18461, to: raw}
concurrency: {limit: 10, target: 7}
hold: {requests: 500, bytes: 8Mi, time: 5s}
slow_start: 5s
egress: false
security:
  drop_capabilities: [net_raw, mknod]
  deny_calls: [ptrace]
  add_capabilities: [sys_nice]
  add_calls: [io_uring_setup]
stop_grace: 3s
drain_deadline: 30s
constraints:
  - {label: zone, in: [z1, z2]}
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
---
name: elastic
tenant: team-b
image: app:1
args: [serve, "8080"]
env: {REVISION: 2}
resources: {cpu: 50m, memory: 16Mi}
ports: [8080]
routes: [{host: elastic.example.org}]
policy:
  min: 1
  max: 8
  idle_grace: 2s
  spare: 1
  up: {copies: 5, per: 10s}
  down: {copies: 2, per: 1m}
  concurrency: {target: 5}
  requests_per_second: {target: 100}
  cpu: {target: 60%}
  memory: {target: 80%}
