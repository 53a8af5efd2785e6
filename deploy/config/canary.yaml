# An app whose new revisions get a growing share of the requests. `bellows promote shop` ends the second step.
name: shop
image: shop:2
replicas: 4
ports: [8080]
routes: [{host: shop.example.org}]
sticky: {cookie: shop-replica}
canary:
  - {share: 5%, for: 10m}
  - {share: 25%}
