# A stack for Traefik with a router for each scheme, and with middlewares that one service defines and another uses.
version: "3.8"
services:
  login:
    image: whoami
    deploy:
      labels:
        traefik.enable: "true"
        traefik.http.middlewares.sso.forwardauth.address: http://login:8080/verify
        traefik.http.middlewares.sso.forwardauth.authResponseHeaders: X-User
        traefik.http.middlewares.to-https.redirectscheme.scheme: https
        traefik.http.middlewares.to-https.redirectscheme.permanent: "true"
        traefik.http.services.login.loadbalancer.server.port: "8080"
  app:
    image: whoami
    deploy:
      labels:
        - traefik.enable=true
        - traefik.constraint-label=edge
        - traefik.http.services.office.loadbalancer.server.port=80
        - traefik.http.routers.plain.rule=Host(`office.example.com`)
        - traefik.http.routers.plain.entrypoints=web
        - traefik.http.routers.plain.middlewares=to-https
        - traefik.http.routers.office.rule=Host(`office.example.com`)
        - traefik.http.routers.office.entrypoints=websecure
        - traefik.http.routers.office.tls.certresolver=le
        - traefik.http.routers.office.middlewares=hardened,calendar
        - traefik.http.middlewares.hardened.headers.stsSeconds=600
        - traefik.http.middlewares.calendar.redirectregex.regex=^https://([^/]+)/calendar
        - traefik.http.middlewares.calendar.redirectregex.replacement=https://$${1}/dav
        - traefik.http.routers.admin.rule=Host(`office.example.com`) && PathPrefix(`/admin`)
        - traefik.http.routers.admin.entrypoints=websecure
        - traefik.http.routers.admin.tls=true
        - traefik.http.routers.admin.middlewares=admins,unprefix
        # The password is swordfish.
        - traefik.http.middlewares.admins.basicauth.users=alice:$$apr1$$labsalt1$$.R6bQMDEmHYiQoDHH12zx0
        - traefik.http.middlewares.unprefix.stripprefix.prefixes=/admin
        - traefik.http.routers.mail.rule=Host(`office.example.com`) && PathPrefix(`/mail`)
        - traefik.http.routers.mail.entrypoints=websecure
        - traefik.http.routers.mail.tls=true
        - traefik.http.routers.mail.middlewares=sso@swarm
