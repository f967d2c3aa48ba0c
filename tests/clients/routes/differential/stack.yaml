# The differential test adds the generated labels to `app`. The ports are in host mode, so that Traefik sees the client's address.
services:
  app:
    image: busybox
    command: /usr/bin/python3 -B /scripts/task.py /data/requests.log /data/ca/server.pem
    stop_signal: SIGKILL
    volumes: ["/usr:/usr:ro", "/usr/lib:/lib:ro", "/usr/lib64:/lib64:ro", "${SCRIPTS}:/scripts:ro", "${DATA}:/data"]
  proxy:
    image: nginx
    command: /traefik --configfile=/data/${PROFILE}/static.yaml
    stop_signal: SIGKILL
    ports:
      - {published: 8080, target: 80, mode: host}
      - {published: 8443, target: 443, mode: host}
    volumes: ["${TRAEFIK}:/traefik:ro", "${DATA}:/data:ro", "/var/run/docker.sock:/var/run/docker.sock:ro"]
