terraform {
  required_providers {
    docker = { source = "registry.terraform.io/hashicorp/docker" } # Where conda-forge puts kreuzwerker/docker.
  }
}

data "docker_image" "busybox" {
  name = "busybox:latest"
}

resource "docker_network" "local" {
  name = "local"
}

resource "docker_volume" "data" {
  name = "data"
}

resource "docker_container" "app" {
  name          = "app"
  image         = data.docker_image.busybox.id
  command       = ["sleep", "1000"]
  init          = true
  security_opts = ["no-new-privileges:true"]
  networks_advanced {
    name    = docker_network.local.name
    aliases = ["web"]
  }
  mounts {
    type   = "volume"
    source = docker_volume.data.name
    target = "/data"
  }
  mounts {
    type   = "tmpfs"
    target = "/scratch"
  }
  mounts {
    type      = "bind"
    source    = "/usr"
    target    = "/host"
    read_only = true
  }
  ports {
    internal = 80
    external = 8080
  }
  healthcheck {
    test = ["CMD", "true"]
  }
}

resource "docker_config" "settings" {
  name = "settings"
  data = base64encode("a")
}

resource "docker_service" "worker" {
  name = "worker"
  task_spec {
    container_spec {
      # The provider itself adds a digest to a bare tag, and then plans to remove it.
      image = data.docker_image.busybox.repo_digest
      args  = ["sleep", "1000"]
      configs {
        config_id   = docker_config.settings.id
        config_name = docker_config.settings.name
        file_name   = "/settings"
      }
    }
  }
}
