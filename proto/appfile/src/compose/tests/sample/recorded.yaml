name: sample
services:
  cache:
    expose:
      - "6379"
    image: cache:1.2-slim
    networks:
      default: null
  test:
    command:
      - first
    entrypoint:
      - run
      - a
      - ""
      - c
      - "1.2"
      - 1.2.x
      - 5$$
      - sample
    environment:
      ANSWER: 'yes'
      LEVEL: info
      TAG: "1.2"
    image: shop:1.2
    networks:
      default: null
  web:
    command:
      - serve
      - --title
      - a "b"
      - c\d
      - e f
      - ""
      - x#y
    depends_on:
      test:
        condition: service_completed_successfully
        required: true
    environment:
      ANSWER: 'yes'
      COLON: value
      DEBUG: "true"
      DOUBLE: "1.2\t\"x\" $$TAG"
      EARLIER: a#b!
      HASH: a#b
      LEVEL: debug
      LINES: |-
        first
        second
      MAJOR: "1"
      PLAIN: a b
      SINGLE: $$TAG \n it's
      TAG: "1.2"
    healthcheck:
      test:
        - CMD-SHELL
        - echo $$HOME
      interval: 1m30s
      retries: 5
    image: shop:1.2
    labels:
      empty: ""
      team: shop
    mem_limit: "1610612736"
    networks:
      default: null
    ports:
      - mode: ingress
        target: 80
        published: "8000"
        protocol: tcp
      - mode: ingress
        host_ip: 127.0.0.1
        target: 90
        published: "9000"
        protocol: tcp
      - mode: ingress
        host_ip: 127.0.0.1
        target: 91
        published: "9001"
        protocol: tcp
      - mode: ingress
        target: 443
        published: "8443"
        protocol: tcp
    volumes:
      - type: volume
        source: data
        target: /data
        volume: {}
      - type: volume
        source: page_cache
        target: /cache
        read_only: true
        volume: {}
  worker:
    cpus: 0.5
    command:
      - work
      - fast
    environment:
      FROM_BASE: "1"
      KEPT: "1"
      QUEUE: mail
    image: worker
    networks:
      default: null
    ports:
      - mode: ingress
        target: 70
        published: "7001"
        protocol: tcp
networks:
  default:
    name: sample_default
volumes:
  data:
    name: data
  page_cache:
    name: sample_page_cache
x-common:
  environment:
    ANSWER: 'yes'
    DEBUG: true
    LEVEL: info
    TAG: null
  image: shop:1.2
