# The most common form of a stack for Traefik: a shared network, one router, one port.
version: "3.8"
services:
  app:
    image: whoami
    networks: [default, edge]
    deploy:
      labels:
        - traefik.enable=true
        - traefik.docker.network=edge
        - traefik.http.routers.wiki-${INSTANCE:-1}.rule=Host(`${DOMAIN:-wiki.localhost}`)
        - traefik.http.routers.wiki-${INSTANCE:-1}.entrypoints=https
        - traefik.http.routers.wiki-${INSTANCE:-1}.tls.certresolver=letsencrypt
        - traefik.http.services.wiki-${INSTANCE:-1}.loadbalancer.server.port=8080
  database:
    image: whoami
    deploy:
      labels:
        - traefik.enable=false
        - traefik.http.routers.database.rule=Host(`database.localhost`)
        - traefik.http.services.database.loadbalancer.server.port=80
networks:
  edge:
    external: true
