name: ${NAME:-sample}
include: [extra/compose.yaml]
x-common: &common
  image: shop:${TAG}
  environment: {LEVEL: info, DEBUG: True, ANSWER: yes, TAG: null}
services:
  web:
    <<: *common
    command: serve --title "a \"b\"" 'c\d' e\ f "" x#y
    env_file: [web.env, {path: absent.env, required: false}]
    ports: ["8000:80", "127.0.0.1:9000-9001:90-91"]
    volumes: ["data:/data", "data:/cache"]
    labels: [team=shop, empty]
    depends_on: {test: {condition: service_completed_successfully}}
    healthcheck: {test: echo $$HOME, interval: 1m30s, retries: 5}
    mem_limit: 1.5g
  test:
    <<: *common
    entrypoint: [run, "${EMPTY:-a}", "${EMPTY-b}", "${TAG:+c}", "${NONE:-${TAG}}", "$TAG.x", "5$", "${COMPOSE_PROJECT_NAME}"]
    command: first && second
  worker:
    extends: {file: base/services.yaml, service: base}
    environment: [QUEUE=mail]
    ports: ["7000:70"]
    user: "1000"
  debug: {image: debug, profiles: [debug]}
  old: {image: old}
volumes: {data: {name: data}, page_cache: {}}
