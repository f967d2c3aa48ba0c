# For `make bench ONLY=proxy`, which fills in the words between at signs. Traefik sets the forwarded headers by default.
http:
  routers:
    bench: {rule: "Host(`bench.internal`)", service: task, tls: {}}
  services:
    task:
      loadBalancer:
        servers: [{url: "http://@BACKEND@"}]
tls:
  certificates: [{certFile: "@PEM@", keyFile: "@PEM@"}]
