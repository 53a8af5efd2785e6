# The app of `bellows dev --demo`. Its image is built from the running executable.
name: demo
image: demo
ports: [{name: http, port: 8080, protocol: http}]
# NODE_ADDRESS stands for the first node's. The route without a host stays free for the user's own app.
routes: [{host: NODE_ADDRESS}, {host: localhost}]
resources: {memory: 64Mi, processes: 64, scratch: 16Mi, log: 1Mi}
policy: {min: 0, max: 10, idle_grace: 5s, concurrency: {target: 4}}
