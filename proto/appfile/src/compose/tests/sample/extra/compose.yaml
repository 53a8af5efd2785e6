services:
  cache: {image: "cache:${TAG}-${FLAVOUR}", expose: [6379]}
