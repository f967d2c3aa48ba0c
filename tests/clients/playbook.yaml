- hosts: all
  gather_facts: false
  tasks:
    - community.docker.docker_network:
        name: local
    - community.docker.docker_container:
        name: app
        image: busybox
        command: [sleep, "1000"]
        init: true
        networks: [{ name: local, aliases: [web] }]
        volumes: ["aa:/b:rw"]
        mounts:
          - { type: volume, source: data, target: /data }
          - { type: tmpfs, target: /scratch }
          - { type: bind, source: /usr, target: /host, read_only: true }
        security_opts: ["no-new-privileges:true"]
        healthcheck: { test: [CMD, "true"] }
        published_ports: ["8080:80"]
    - community.docker.docker_config:
        name: settings
        data: a
    - community.docker.docker_swarm_service:
        name: worker
        image: busybox
        args: [sleep, "1000"]
        configs: [{ config_name: settings, filename: /settings }]
        limits: { memory: 32M }
