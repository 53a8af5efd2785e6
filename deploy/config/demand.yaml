# An app that scales with its requests, down to zero replicas. Try: bellows apply -f demand.yaml
name: demand
image: web:1.2
ports: [8080]
routes:
  - host: demand.example.org
policy:
  min: 0                  # needs a target for requests: the first request waits until a replica has started
  max: 20
  idle_grace: 30s
  spare: 0                # additional ready replicas for sudden load
  standby: 2              # started, but out of service and mostly in swap; a request wakes one in milliseconds
  standby_mode: frozen    # default: running, which lets timers and background work go on
  warm_up:                # loads the app, and shows which memory its requests use
    path: /
  concurrency:
    target: 7             # concurrent requests for each replica, estimated from request rate and response time
  requests_per_second:
    target: 200           # for each replica; the target that needs the most replicas decides
  memory:
    target: 80%           # of resources.memory
  up:                     # maximum rate of scaling up; default: no limit
    copies: 10
    per: 1s
  down:
    copies: 2
    per: 10s
concurrency:
  limit: 10
resources:
  cpu: 250m
  memory: 64Mi
