//! The differences that the manual lists, and when each applies.

use super::commands::Step;
use super::pair::Outcome;

/// Text of the row in `docs/reference/differences.md` that explains why the outcomes differ.
pub(super) fn explanation(step: &Step, has_pushed: bool, skep: &Outcome, docker: &Outcome) -> Option<&'static str> {
    let only_codes_differ =
        (skep.stayed, &skep.output, &skep.objects) == (docker.stayed, &docker.output, &docker.objects);
    let only_objects_differ = (skep.stayed, &skep.output, skep.code) == (docker.stayed, &docker.output, docker.code);
    // The names of the objects that differ, other than in which anonymous volumes they are or mount.
    let differing: Vec<&String> = (skep.objects.keys().chain(docker.objects.keys()))
        .filter(|name| !name.starts_with("volume anonymous"))
        .filter(|name| {
            let [own, other] = [skep, docker].map(|outcome| {
                let lines = outcome.objects.get(*name)?.lines();
                Some(lines.filter(|line| !line.contains("/anonymous=")).collect::<Vec<_>>())
            });
            own != other
        })
        .collect();
    let is_recreated_only_by_docker = |name: &&String| {
        let is_new =
            |outcome: &Outcome| outcome.objects.get(*name).is_some_and(|description| description.starts_with("new\n"));
        is_new(docker) && !is_new(skep)
    };
    let is_resumed_only_by_docker = |name: &&String| {
        let begins = |outcome: &Outcome, text| outcome.objects.get(*name).is_some_and(|it| it.starts_with(text));
        begins(skep, "kept\npaused") && begins(docker, "restarted\n")
    };
    let lacks_containers = |service: &String| {
        let prefixes = [format!("container /shop-{service}-"), format!("container /named-{service}")];
        !skep.objects.keys().any(|name| prefixes.iter().any(|it| name.starts_with(it)) && !name.contains("-run"))
    };
    let keeps_more = differing.iter().all(|name| !docker.objects.contains_key(*name));
    let has_failed_container = skep.objects.values().any(|description| description.contains("exited"));
    let creates = ["up", "create", "scale", "run"].contains(&step.command.as_str());
    Some(match (step.command.as_str(), skep.code, docker.code) {
        (_, 125.., 1 | 130) if only_codes_differ => "the exit code after",
        ("logs", 0, 130) if !skep.stayed && skep.output == docker.output => "`logs --follow`",
        ("up" | "start" | "restart", 1, 0) if only_codes_differ && !step.may_stay() && has_failed_container => {
            "when a container fails at once"
        }
        (_, 1, 1) if creates => "a service that cannot be created or started",
        (_, 1, _) if creates && differing.iter().any(is_resumed_only_by_docker) => "a paused container",
        ("start", 1, 0) if step.arguments.iter().any(lacks_containers) => "`start SERVICE`",
        _ if only_objects_differ && differing.is_empty() => "anonymous volumes",
        _ if has_pushed && only_objects_differ && differing.iter().any(is_recreated_only_by_docker) => {
            "the manifest of a built image"
        }
        ("down", ..) if only_objects_differ && keeps_more && step.names_services() => "`down SERVICE`",
        _ => return None,
    })
}
