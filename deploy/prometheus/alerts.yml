# Alerts for a Bellows cluster. `severity: page` needs action now, `severity: ticket` on the next working day.
groups:
  - name: bellows
    rules:
      - alert: BellowsNobodyLeads
        expr: max(bellows_leading) == 0 or absent(bellows_leading)
        for: 15s
        labels: {severity: page}
        annotations:
          summary: The cluster has no leader
          description: Running replicas keep serving, but none are placed, replaced or scaled. Check the logs of the controllers.
      - alert: BellowsInvariantBroken
        expr: bellows_check_violations > 0
        labels: {severity: page}
        annotations:
          summary: The controller found {{ $value }} violations of its own invariants
          description: This is a bug in Bellows. Keep the controller's state folder and log, and report it.
      - alert: BellowsNodesDown
        expr: bellows_nodes{liveness!="up"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} nodes are {{ $labels.liveness }}"
          description: "`bellows nodes` lists them, `bellows events` shows since when."
      - alert: BellowsCopiesUnplaced
        expr: bellows_copies{state="unplaced"} > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} replicas have no node"
          description: "`bellows apps` lists apps that are short of replicas, `bellows explain APP` shows why no node can take them."
      - alert: BellowsSlowToStart
        # Without `ignoring`, the two sides never match: their `state` differs.
        expr: bellows_copies{state="starting"} > 0 and ignoring(state) delta(bellows_copies{state="ready"}[2m]) == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Replicas have been starting for two minutes, and none became ready
          description: The image may still be downloading, or the app may crash. See `bellows replicas` and `bellows logs`.
      - alert: BellowsLogBehind
        expr: bellows_raft_proposals_waiting > 100
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} changes are waiting for the Raft log"
          description: The disk of a controller's state folder is slow, or too few controllers answer.
      # A replacement looks healthy until it fails too. The range bridges that time, and `without` a change of the leader.
      - alert: BellowsCrashLoop
        expr: max without (instance) (max_over_time(bellows_app_trouble{kind="crash_loop"}[90s]))
        for: 3m
        labels: {severity: page}
        annotations:
          summary: Replicas of {{ $labels.tenant }}/{{ $labels.app }} keep crashing
          description: "`bellows logs APP --previous` shows the last attempt, `bellows explain APP` the exit code. After a release, use `bellows rollback APP`."
      - alert: BellowsFailedRun
        expr: max without (instance) (max_over_time(bellows_app_trouble{kind="failed_run"}[90s]))
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: A job or migration for {{ $labels.tenant }}/{{ $labels.app }} has failed
          description: "`bellows job ls APP` shows the cause, `bellows job logs RUN` the output. `bellows run APP` repeats a job, `bellows restart APP` a migration."
      - alert: BellowsFailingChecks
        expr: max without (instance) (max_over_time(bellows_app_trouble{kind="failing_checks"}[90s]))
        for: 3m
        labels: {severity: page}
        annotations:
          summary: Replicas of {{ $labels.tenant }}/{{ $labels.app }} fail their checks
          description: "`bellows apps` names the check and its result. Check the port, the path and the apps that this one calls."
      - alert: BellowsStuckRelease
        expr: max without (instance) (max_over_time(bellows_app_trouble{kind="stuck_release"}[90s]))
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The release of {{ $labels.tenant }}/{{ $labels.app }} does not finish
          description: "`bellows explain APP` shows what the new replicas wait for. Apply a corrected file, or use `bellows rollback APP`."
      - alert: BellowsMetricMissing
        expr: bellows_app_trouble{kind="metric"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: A metric of {{ $labels.tenant }}/{{ $labels.app }} has no value
          description: "The app does not follow that metric, and does not scale down. `bellows explain APP` shows the cause."
      - alert: BellowsNoCapacity
        expr: bellows_app_trouble{kind="no_capacity"} > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: No node has room for {{ $labels.tenant }}/{{ $labels.app }}
          description: "`bellows explain APP` names what is missing. Add or uncordon a node, or lower the app's `resources`."
      - alert: BellowsNoControllerAnswers
        expr: absent(up{job="bellows"} == 1)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: No controller answers
          description: "Replicas keep serving. Check `journalctl -u bellows-controller` and the network between Prometheus and the controllers."
      - alert: BellowsCertificateEnds
        # The leader renews those from ACME, whose whole lifetime may be shorter than this.
        expr: bellows_certificate_expiry_timestamp_seconds{certificate!="acme"} - time() < 21 * 86400
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A certificate ends within 21 days
          description: "The label `certificate` says which. `bellows doctor` and the manual's page on alerts name the remedy."
      - alert: BellowsCertificateFails
        expr: max without (instance) (max_over_time(bellows_app_trouble{kind="certificate"}[90s]))
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: A route of {{ $labels.tenant }}/{{ $labels.app }} gets no new certificate
          description: "`bellows explain APP` shows the cause, the end of the present certificate, and the time of the next order."
      - alert: BellowsVolumeProblem
        expr: max without (instance) (max_over_time(bellows_volume_problem[90s])) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Volume {{ $labels.tenant }}/{{ $labels.volume }} is nearly full, read-only or missing
          description: "`bellows volume ls` names the problem. For a full volume, delete data or raise its `size` in the app file."
      - alert: BellowsDiskAlmostFull
        expr: bellows_disk_free_bytes / bellows_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A disk has less than a tenth free
          description: "Make room with `bellows image prune`, `bellows volume rm` or `bellows volume move`. A controller stops when its disk is full."
