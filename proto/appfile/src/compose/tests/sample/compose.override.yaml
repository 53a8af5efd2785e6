services:
  web:
    environment: [LEVEL=debug]
    ports: ["8000:80", "8443:443"]
    volumes: ["page_cache:/cache:ro"]
  test:
    environment:
      DEBUG: !reset null
  worker:
    command: [work, fast]
    ports: !override ["7001:70"]
    user: !reset
    cpus: !override 0.5
  old: !reset null
