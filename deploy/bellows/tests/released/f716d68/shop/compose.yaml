# The Compose project of the tenant team-b. Its variables come from .env.
name: shop
services:
  web:
    image: app
    command: [serve, "8080"]
    environment:
      GREETING: ${GREETING}
      DB_HOST: db
    ports: ["${WEB_PORT}:8080"]
    volumes: [./web.conf:/etc/web.conf:ro]
    depends_on:
      db: {condition: service_healthy}
    restart: always
  db:
    image: database # It has `VOLUME /cache` and `EXPOSE 5432`.
    command: [serve, "5432"]
    secrets: [password]
    volumes: [data:/data]
    healthcheck: {test: [CMD, /app, exit, "0"], interval: 1s, start_period: 1m, start_interval: 1s}
    restart: on-failure:3
  worker:
    image: app
    command: [run]
    depends_on: [db]
    x-bellows: {priority: 3}
  # It has exited, and is not restarted.
  once:
    image: app
    command: [exit, "0"]
secrets:
  password: {environment: DB_PASSWORD}
volumes:
  data:
    x-bellows: {size: 16Mi}
  db--cache:
    x-bellows: {size: 16Mi}
