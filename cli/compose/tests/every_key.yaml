# Every key that the Compose specification has below services, networks, volumes, secrets and configs, but for `models`, which
# is refused with all that is below it. Each has a line of its own, and says something that would not be without it.
services:
  web:
    image: nginx
    annotations: {a: b}
    attach: false
    blkio_config:
      device_read_bps:
        -
          path: /dev/sda
          rate: 12mb
      device_read_iops: [{path: /dev/sda, rate: 120}]
      device_write_bps: [{path: /dev/sda, rate: 1024k}]
      device_write_iops: [{path: /dev/sda, rate: 30}]
      weight: 300
      weight_device:
        -
          path: /dev/sda
          weight: 400
    build:
      additional_contexts: {base: ./base}
      args: {A: b}
      cache_from: [cache]
      cache_to: [cache]
      context: .
      dockerfile: Dockerfile.web
      dockerfile_inline: FROM scratch
      entitlements: [network.host]
      extra_hosts: {a: 10.0.0.1}
      isolation: default
      labels: {a: b}
      network: host
      no_cache: true
      no_cache_filter: [tests]
      platforms: [linux/arm64]
      privileged: true
      provenance: true
      pull: true
      sbom: true
      secrets: [word]
      shm_size: 64m
      ssh: [default]
      tags: [web]
      target: web
      ulimits: {nofile: 5}
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    cgroup: host
    cgroup_parent: /shop
    command: sleep 5
    configs:
      -
        source: page
        target: /srv/page
        uid: "5"
        gid: "6"
        mode: 0400
      - template
      - greeting
    container_name: shop
    cpu_count: 2
    cpu_percent: 50
    cpu_period: 50ms
    cpu_quota: 25000
    cpu_rt_period: 500ms
    cpu_rt_runtime: 400ms
    cpu_shares: 512
    cpus: 0.5
    cpuset: 0-1
    credential_spec:
      config: page
      file: spec.json
      registry: spec
    depends_on:
      db:
        condition: service_healthy
        restart: true
      nobody:
        required: false
    develop:
      watch:
        -
          path: ./app
          action: sync+exec
          target: /app
          ignore: [tests]
          include: [src]
          initial_sync: true
          exec:
            command: reload
    device_cgroup_rules: ["c 1:3 mr"]
    devices:
      -
        source: /dev/fuse
        target: /dev/f
        permissions: r
    dns: 10.0.0.1
    dns_opt: [rotate]
    dns_search: [example.com]
    domainname: example.com
    entrypoint: /start
    env_file:
      -
        path: words.env
        format: raw
      -
        path: nobody.env
        required: false
    environment: {A: b}
    expose: [90]
    extends:
      service: base
      file: base.yaml
    external_links: [other]
    extra_hosts: {a: 10.0.0.1}
    gpus:
      -
        driver: amd
        count: 2
        capabilities: [printing]
        options: {a: b}
      -
        device_ids: ["3"]
    group_add: [7]
    healthcheck:
      test: exit 0
      interval: 5s
      timeout: 4s
      retries: 2
      start_period: 3s
      start_interval: 1s
    hostname: shop
    init: true
    ipc: host
    isolation: default
    label_file: words.env
    labels: {a: b}
    links: ["db:store"]
    logging:
      driver: syslog
      options: {tag: shop}
    mac_address: "02:42:0a:00:00:01"
    mem_limit: 64m
    mem_reservation: 32m
    mem_swappiness: 10
    memswap_limit: 128m
    networks:
      back:
      front:
        aliases: [site]
        driver_opts: {a: b}
        gw_priority: 1
        interface_name: lan
        ipv4_address: 10.0.0.5
        ipv6_address: "fd00::5"
        link_local_ips: [169.254.0.5]
        mac_address: "02:42:0a:00:00:05"
        priority: 1
    oom_kill_disable: true
    oom_score_adj: 5
    pid: host
    pids_limit: 50
    platform: linux/arm64
    ports:
      -
        name: page
        mode: host
        host_ip: 10.0.0.1
        target: 80
        published: "8080"
        protocol: udp
        app_protocol: http
    post_start:
      -
        command: [begin]
        environment: {A: b}
        privileged: true
        user: "5"
        working_dir: /a
    pre_start:
      -
        command: [prepare]
        environment: {A: b}
        image: busybox
        per_replica: true
        privileged: true
        user: "5"
        working_dir: /a
    pre_stop: [{command: end}]
    privileged: true
    provider:
      type: cloud
      options: {a: b}
    pull_policy: refresh
    pull_refresh_after: 1d
    read_only: true
    restart: always
    runtime: other
    scale: 2
    secrets:
      -
        source: word
        target: password
        uid: "5"
        gid: "6"
        mode: 0400
      - key
    security_opt: [no-new-privileges]
    shm_size: 64m
    stdin_open: true
    stop_grace_period: 5s
    stop_signal: SIGINT
    storage_opt: {size: 1g}
    sysctls: {net.core.somaxconn: 5}
    tmpfs: /tmp
    tty: true
    ulimits:
      nofile:
        soft: 5
        hard: 6
    use_api_socket: true
    user: "5"
    userns_mode: host
    uts: host
    volumes:
      -
        type: bind
        source: /a
        target: /a
        read_only: true
        consistency: cached
        bind:
          create_host_path: true
          propagation: rslave
          recursive: disabled
      -
        type: bind
        source: /b
        target: /b
        bind:
          selinux: z
      -
        type: volume
        source: data
        target: /c
        volume:
          labels: {a: b}
          nocopy: true
          subpath: d
      -
        type: tmpfs
        target: /e
        tmpfs:
          mode: 0700
          size: 1m
      -
        type: image
        source: busybox
        target: /f
        image:
          subpath: bin
      - kept:/kept
    volumes_from: [db]
    working_dir: /a
  db:
    image: db
    healthcheck:
      disable: true
    network_mode: host
  work:
    image: work
    deploy:
      endpoint_mode: dnsrr
      labels: {a: b}
      mode: replicated-job
      placement:
        constraints: [node.role == manager]
        max_replicas_per_node: 1
        preferences:
          -
            spread: node.labels.zone
      replicas: 2
      resources:
        limits:
          cpus: 0.5
          memory: 64m
          pids: 50
        reservations:
          cpus: 0.1
          devices:
            -
              driver: amd
              count: 2
              capabilities: [printing]
              options: {a: b}
            -
              device_ids: ["3"]
          generic_resources:
            -
              discrete_resource_spec:
                kind: ssd
                value: 1
          memory: 32m
      restart_policy:
        condition: on-failure
        delay: 5s
        max_attempts: 3
        window: 10s
      rollback_config:
        delay: 5s
        failure_action: continue
        max_failure_ratio: 0.5
        monitor: 10s
        order: stop-first
        parallelism: 2
      update_config:
        delay: 5s
        failure_action: rollback
        max_failure_ratio: 0.5
        monitor: 10s
        order: start-first
        parallelism: 2
  hidden:
    profiles: [debug]
  stranger:
    image: stranger
    configs: [there]
    secrets: [there]
networks:
  front:
    name: shop-front
    attachable: true
    driver: macvlan
    driver_opts: {a: b}
    enable_ipv4: true
    enable_ipv6: true
    internal: true
    ipam:
      driver: other
      config:
        -
          subnet: 10.0.0.0/24
          ip_range: 10.0.0.0/25
          gateway: 10.0.0.254
          aux_addresses: {printer: 10.0.0.9}
      options: {a: b}
    labels: {a: b}
  back:
    external:
      name: back-before
volumes:
  data:
    name: shop-data
    driver: other
    driver_opts: {a: b}
    labels: {a: b}
  kept:
    external:
      name: kept-before
secrets:
  word:
    name: shop-word
    environment: WORD
    labels: {a: b}
    template_driver: golang
  key:
    file: /dev/null
    driver: vault
    driver_opts: {a: b}
  there:
    external:
      name: there-before
configs:
  page:
    name: shop-page
    content: hello
    labels: {a: b}
    template_driver: golang
  template:
    file: /dev/null
  greeting:
    environment: WORD
  there:
    external:
      name: there-before
