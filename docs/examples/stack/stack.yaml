name: db
image: postgres:17
user: postgres
command: [/bin/sh, /app/db.sh]
ports: [{port: 5432, protocol: tcp}]
resources: {cpu: 250m, memory: 256Mi}
files: [{path: /app/db.sh, from: db.sh}]
secrets: [{name: db-login, signal: none}]
volumes: [{name: data, path: /data, size: 256Mi}]
---
name: api
image: python-psycopg2
command: [/usr/bin/python3, /app/api.py]
replicas: 3
ports: [8080]
resources: {cpu: 100m, memory: 128Mi}
files: [{path: /app/api.py, from: api.py}]
secrets: [db-login]
---
name: web
image: nginx:1.27
command: [/usr/sbin/nginx, -c, /app/nginx.conf]
replicas: 3
ports: [80]
routes: [{host: shop.test}]
resources: {cpu: 100m, memory: 64Mi}
files: [{path: /app/nginx.conf, from: nginx.conf}]
