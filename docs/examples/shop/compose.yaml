name: shop

x-django: &django
  build:
    context: app
    args:
      REGISTRY: ${REGISTRY:-docker.io/library}
  secrets: [password]
  volumes: [uploads:/uploads]
  depends_on:
    migrate: {condition: service_completed_successfully}
    redis: {condition: service_started}

services:
  nginx:
    image: ${REGISTRY:-docker.io/library}/nginx:1.27
    ports: ["127.0.0.1:8000:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
      - uploads:/srv/uploads:ro
    depends_on: [web]

  web:
    <<: *django
    command: gunicorn --bind :8000 --threads 4 shop.wsgi
    expose: [8000]
    x-bellows: {policy: {min: 1, max: 4}}

  worker:
    <<: *django
    command: python3 -m celery --app shop.tasks worker --concurrency 1

  migrate:
    <<: *django
    command: python3 manage.py migrate
    depends_on:
      db: {condition: service_healthy}

  report:
    <<: *django
    command: python3 manage.py report
    x-bellows: {schedule: "* * * * *"}

  redis:
    image: ${REGISTRY:-docker.io/library}/redis:7

  db:
    image: ${REGISTRY:-docker.io/library}/postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes: [data:/var/lib/postgresql/data]
    healthcheck:
      test: pg_isready --host 127.0.0.1

volumes:
  data:
    x-bellows: {size: 256Mi}
  uploads:
    x-bellows: {size: 256Mi}

secrets:
  password:
    environment: DB_PASSWORD
