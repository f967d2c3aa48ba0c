//! Error messages for the Docker commands and flags that skep does not support, by design or not yet. Each names an
//! alternative.

const NO_REMOTE_HOSTS: &str = "skep reaches other hosts only over SSH; use -H ssh://HOST or SKEP_HOST";
const CHECKPOINTS: &str = "skep has no checkpoints; use criu";
const DOCKER_COMPOSE: &str = "use Docker Compose itself, with `skep api` as its daemon";
const CLUSTER_VOLUMES: &str = "skep has no cluster volumes (CSI); use --opt to mount NFS or CIFS";

/// Why there is no such flag, in place of "unknown flag". `path` is the command's, without the program's name.
pub(super) fn unsupported_flag_hint(path: &str, name: &str) -> Option<&'static str> {
    let (parent_command, subcommand) = path.rsplit_once(' ').unwrap_or(("", path));
    Some(match (parent_command, subcommand, name) {
        ("", "", "-c" | "--context") => NO_REMOTE_HOSTS,
        ("", "", name) if name.starts_with("--tls") => NO_REMOTE_HOSTS,
        ("", "", "--config") => "the variable DOCKER_CONFIG names the directory of docker's config.json",
        ("" | "container", "run" | "create", name) => return unsupported_run_flag_hint(name),
        ("" | "container", "start", "--checkpoint" | "--checkpoint-dir") => CHECKPOINTS,
        ("", "images", "--tree") | ("image", "ls", "--tree") => "skep stores one platform for each image",
        ("" | "image" | "builder", "build", "--attest") => "use --provenance or --sbom",
        ("" | "image" | "builder", "build", "--no-cache-filter") => "use --no-cache, or change an ARG of that stage",
        ("" | "image" | "builder", "build", "--check" | "--call") => "skep does not lint Dockerfiles; use hadolint",
        ("" | "image" | "builder", "build", "--builder") => {
            "skep has no builder instances; set BUILDKIT_HOST to choose a BuildKit"
        }
        ("", "compose", "--dry-run") | ("compose", _, "--dry-run") => DOCKER_COMPOSE,
        ("", "compose", "--all-resources")
        | ("compose", "up", "-w" | "--watch")
        | ("compose", "build", "--builder" | "--check" | "--print" | "--provenance" | "--sbom")
        | (
            "compose",
            "config",
            "--environment"
            | "--lock-image-digests"
            | "--models"
            | "--no-consistency"
            | "--no-env-resolution"
            | "--no-normalize"
            | "--no-path-resolution"
            | "--resolve-image-digests"
            | "--variables",
        ) => DOCKER_COMPOSE,
        ("builder", "prune", "--keep-storage") => "the build cache limits its own size; use --filter until=DURATION",
        (
            "volume",
            _,
            "--availability"
            | "--cluster"
            | "--group"
            | "--limit-bytes"
            | "--required-bytes"
            | "--scope"
            | "--secret"
            | "--sharing"
            | "--topology-preferred"
            | "--topology-required"
            | "--type",
        ) => CLUSTER_VOLUMES,
        _ => return None,
    })
}

/// Of `run` and `create`.
fn unsupported_run_flag_hint(name: &str) -> Option<&'static str> {
    Some(match name {
        "--cpu-count" | "--cpu-percent" | "--io-maxbandwidth" | "--io-maxiops" => {
            "it applies only to Windows containers"
        }
        "--use-api-socket" => "use --volume /var/run/docker.sock:/var/run/docker.sock",
        _ => return None,
    })
}

/// The same for a command.
pub(super) fn unsupported_command_hint(path: &str) -> Option<&'static str> {
    Some(match path {
        "plugin" => "skep has no plugins; use volume --opt for mounts, and the Container Device Interface for devices",
        "context" => NO_REMOTE_HOSTS,
        "checkpoint" => CHECKPOINTS,
        "manifest" => "skep does not create multi-platform manifests; use buildah manifest or skopeo",
        "trust" => "skep does not sign images; use cosign or notation",
        "buildx" => "use skep build, which needs no other program, or uses the BuildKit at BUILDKIT_HOST",
        "scout" => "skep does not scan images for vulnerabilities; use trivy or grype",
        "compose attach" | "compose bridge" | "compose commit" | "compose events" | "compose export"
        | "compose publish" | "compose stats" | "compose volumes" | "compose watch" => DOCKER_COMPOSE,
        "volume update" => CLUSTER_VOLUMES,
        _ => return None,
    })
}
