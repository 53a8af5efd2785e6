ARG REGISTRY=docker.io/library
FROM $REGISTRY/python:3.13-slim
RUN pip install celery django gunicorn psycopg2-binary redis
ENV DJANGO_SETTINGS_MODULE=shop.settings
WORKDIR /app
COPY . .
USER nobody
