//! What docker has and skep has not, on purpose or not yet: said by name, with what does the work instead.

const ELSEWHERE: &str = "skep works on the machine that it is typed on: for another one, ssh HOST skep …";
const CHECKPOINTS: &str = "skep keeps no checkpoints of programs: criu does";
const CLUSTER_VOLUMES: &str = "skep has no volumes of the Container Storage Interface: --opt mounts NFS, CIFS and \
                               whatever else the kernel knows";

/// Why there is no such flag, in place of "unknown flag". `path` is the command's, without the program's name.
pub(super) fn flag(path: &str, name: &str) -> Option<&'static str> {
    let (noun, verb) = path.rsplit_once(' ').unwrap_or(("", path));
    Some(match (noun, verb, name) {
        ("", "", "-H" | "--host" | "-c" | "--context") => ELSEWHERE,
        ("", "", name) if name.starts_with("--tls") => ELSEWHERE,
        ("", "", "--config") => "the variable DOCKER_CONFIG names the directory of docker's config.json",
        ("" | "container", "run" | "create", name) => return of_run(name),
        ("" | "container", "start", "--checkpoint" | "--checkpoint-dir") => CHECKPOINTS,
        ("", "images", "--tree") | ("image", "ls", "--tree") => {
            "an image here is for one platform, and has no others below it"
        }
        ("" | "image" | "builder", "build", "--attest") => "--provenance and --sbom say the same",
        ("" | "image" | "builder", "build", "--builder") => {
            "skep keeps no builders: BUILDKIT_HOST names the BuildKit that is to build"
        }
        ("builder", "prune", "--filter" | "--keep-storage") => "the cache of builds goes as a whole",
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
fn of_run(name: &str) -> Option<&'static str> {
    Some(match name {
        "--cpu-count" | "--cpu-percent" | "--io-maxbandwidth" | "--io-maxiops" => "it is for containers of Windows",
        "--use-api-socket" => "use --volume /var/run/docker.sock:/var/run/docker.sock",
        _ => return None,
    })
}

/// The same for a command.
pub(super) fn command(path: &str) -> Option<&'static str> {
    Some(match path {
        "plugin" => {
            "skep has no plugins: --opt of volumes mounts what the kernel knows, and devices come by the Container Device \
             Interface"
        }
        "context" => ELSEWHERE,
        "checkpoint" => CHECKPOINTS,
        "manifest" => "skep makes no lists of images for several platforms: buildah manifest and skopeo do",
        "trust" => "skep does not sign images: cosign and notation do",
        "buildx" => "skep keeps no builders: skep build hands the work to buildah, or to the BuildKit at BUILDKIT_HOST",
        "scout" => "skep does not look for weaknesses in images: trivy and grype do",
        "volume update" => CLUSTER_VOLUMES,
        _ => return None,
    })
}
