# Everything whose meaning depends on the stack's name, the directory, the variables or the profiles.
include: [sub/included.yaml]
services:
  web:
    image: web:${TAG:-1}
    command: serve ${FLAGS:---fast --quiet} '$$HOME'
    env_file: web.env
    environment: [WORD, UNSET, PRICE=$$5, EMPTY=, NOTHING=null, "${KEY:-K}=${WORD}", "STACK=$$${COMPOSE_PROJECT_NAME}"]
    extra_hosts: ["${PEER:-peer}:${ADDRESS:-10.0.0.1}"]
    links: ["db:sql"]
    depends_on: [built, "${NEEDS:-included}"]
    ports: ["${PORT:-8080}:80", {target: "${INNER:-81}", x-skep: {source: client}}]
    volumes: ["./${PAGES:-a/../pages}:/srv:ro", "${LOGS:-/var/log}:/log", "~/cache:/cache", "${VOLUME:-named}:/named"]
    secrets: [{source: password, target: PASSWORD, x-skep: {type: env}}, existing]
    configs: [greeting, page]
    read_only: false
    restart: "no"
    deploy:
      replicas: ${REPLICAS:-2}
      restart_policy: {}
      labels:
        - traefik.http.routers.${COMPOSE_PROJECT_NAME}.rule=Host(`${COMPOSE_PROJECT_NAME}.internal`)
        - literal$$key=$$value
    x-skep:
      anti_affinity: [inactive]
      routes:
        - ${COMPOSE_PROJECT_NAME}.test:80,basic-auth=password
        - {host: b.test, target: "${INNER:-81}", https-redirect: false}
  db:
    image: db
    entrypoint: []
    user: ""
    env_file: sub/literal.env
    environment: {B: 2}
    volumes: ["data:/data", {type: bind, source: "${LOGS:-/var/log}/db", target: /log}]
  built: {build: .}
  active: {image: tool, profiles: [tools]}
  inactive: {image: tool, profiles: [debug], volumes: ["dumps:/dumps"]}
volumes:
  data:
    x-skep:
      backup: {target: offsite, schedule: "${SCHEDULE:-0 3 * * *}", pre_hook: dump $$DATABASE}
  dumps:
    x-skep:
      backup: {target: offsite, schedule: "0 4 * * *"}
  named: {name: "${COMPOSE_PROJECT_NAME}-files"}
secrets:
  password: {file: web.env}
  existing: {external: true}
configs:
  greeting: {environment: GREETING}
  page: {content: "${WORD} for $$5"}
