# An app that scales on queues, metrics and the clock. It shows every source; a real app usually has one.
name: signals
image: worker:1.2
priority: -10             # other apps may take its capacity
disruption_budget: 10%     # replaced at a time by rollouts, drains and rebalancing
ports: [8080]
routes:
  - host: signals.example.org
    no_wake:                # these requests neither wake the app nor keep it awake
      - {path: /healthz, user_agent: UptimeRobot}
policy:
  min: 0
  max: 50
  metrics:                  # the metric that needs the most replicas decides
    - name: backlog
      target: 10            # waiting and running jobs for each replica
      fallback: 3           # at least this many replicas while the value cannot be read
      redis:
        address: queue:6379
        database: 1
        list: jobs
        in_progress: [jobs:running]
        period: 500ms
        tls: true
        ca: {secret: queue-ca}
        username: reader
        password: {secret: queue-password}
    - name: mails
      target: 5
      redis: {address: "queue:6379", library: bullmq, queue: mail, prefix: shop}
    - name: events
      target: 100
      redis: {address: "queue:6379", stream: events, group: workers}
    - name: lag
      target: 500
      prometheus:
        url: https://prometheus:9090
        query: sum(consumer_lag)
        ca: {secret: prometheus-ca}
        token: {secret: prometheus-token}
        headers: {X-Scope-OrgID: shop}
    - name: rate
      target: 0.5
      prometheus: {url: "http://prometheus:9090", query: "sum(rate(orders_total[1m]))", username: reader, password: {secret: prometheus-password}}
    - name: messages
      target: 20
      http:
        url: http://rabbitmq:15672/api/queues/%2F/jobs
        field: messages
        username: monitor
        password: {secret: rabbitmq-password}
    - name: uploads
      target: 5
      http: {url: "https://api:8443/waiting", ca: {secret: api-ca}, token: {secret: api-token}, headers: {X-Api-Key: {secret: api-key}}}
    - name: orders
      target: 20
      pushed: {max_age: 1m} # bellows metric set signals orders 42
  schedule:
    - {start: "0 8 * * 1-5", end: "0 18 * * 1-5", time_zone: Europe/Berlin, min: 5, max: 80}
