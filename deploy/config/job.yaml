# A job that runs every night.
name: report
image: web:1.2
kind: job
command: [/bin/report]
depends_on: [web]         # the schedule begins when this app is ready
retries: 2                # default 0
deadline: 1h              # over all attempts; default: none
schedule:                 # default: once when it is applied
  cron: "30 2 * * *"
  time_zone: Europe/Berlin   # default UTC
  overlap: replace        # if the last run has not finished: skip (default), allow or replace
  missed: skip            # after an outage of the controllers: run_once (default) or skip
