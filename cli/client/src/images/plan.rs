//! Decides which builds a stack needs, and for which platform. Runs no program.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow, ensure};
use skep_compose::Project;
use skep_compose::model::{Build, Service};

use super::flags::{build_context_path, build_flags, build_order, image_name, secret_variables};

/// One planned invocation of the image builder.
#[derive(Debug)]
pub(super) struct PlannedBuild<'a> {
    /// The image's names, each with the keys of the Compose services that use that name.
    pub(super) names: BTreeMap<String, Vec<String>>,
    pub(super) platform: String,
    pub(super) flags: Vec<String>,
    pub(super) context: String,
    pub(super) inline_dockerfile: Option<&'a str>,
    /// The environment variables that its secrets name.
    pub(super) variables: BTreeMap<String, String>,
}

/// A platform as `os/architecture` in Go's names. The variant is dropped, because nodes report none.
#[must_use]
pub fn normalize_platform(platform: &str) -> String {
    let platform = platform.to_ascii_lowercase();
    let (os, rest) = platform.split_once('/').unwrap_or(("linux", &platform));
    format!("{os}/{}", skep_common::to_go_architecture(rest.split('/').next().unwrap_or_default()))
}

/// Checks that one of the node platforms in `node_platforms` can run images built for `platform`.
///
/// # Errors
/// No node's platform can run such images.
pub fn require_node_platform(platform: &str, node_platforms: &BTreeSet<String>) -> Result<()> {
    ensure!(
        node_platforms.contains(&normalize_platform(platform)),
        "the image is for {platform}, but the swarm's nodes are {}: build it for their platform",
        join(node_platforms)
    );
    Ok(())
}

fn join(platforms: &BTreeSet<String>) -> String {
    platforms.iter().map(String::as_str).collect::<Vec<_>>().join(" and ")
}

/// The builds of a project, dependencies first. Services with equal `build` sections share one.
pub(super) fn plan_builds<'a>(
    project: &'a Project,
    node_platforms: &BTreeSet<String>,
) -> Result<Vec<PlannedBuild<'a>>> {
    let mut builds: Vec<PlannedBuild<'a>> = Vec::new();
    for (key, service, build) in build_order(project, &project.services_in_dependency_order())? {
        let build_error = |reason: String| anyhow!(project.key_error(&["services", key, "build"], reason));
        let name = image_name(&project.usual_name, key, service);
        if name.contains('@') {
            return Err(build_error(format!("a build cannot produce {name}: remove the digest from the image's name")));
        }
        let platform =
            choose_platform(service, build, node_platforms).map_err(|error| build_error(error.to_string()))?;
        let flags = build_flags(project, &project.usual_name, key, build, Some(platform))?;
        let (context, inline_dockerfile) = (build_context_path(project, build), build.dockerfile_inline.as_deref());
        let is_same_build = |planned: &PlannedBuild<'_>| {
            planned.flags == flags && planned.context == context && planned.inline_dockerfile == inline_dockerfile
        };
        if let Some(conflicting_services) =
            builds.iter().filter(|planned| !is_same_build(planned)).find_map(|planned| planned.names.get(&name))
        {
            return Err(build_error(format!(
                "{name} is built differently for {}: use two image names",
                conflicting_services.join(", ")
            )));
        }
        match builds.iter_mut().find(|planned| is_same_build(planned)) {
            Some(same_build) => same_build.names.entry(name).or_default().push(key.to_owned()),
            None => {
                let services_by_image = [(name, vec![key.to_owned()])].into();
                builds.push(PlannedBuild {
                    names: services_by_image,
                    platform: platform.clone(),
                    flags,
                    context,
                    inline_dockerfile,
                    variables: secret_variables(project, build),
                });
            }
        }
    }
    Ok(builds)
}

/// The service's platform, or else the only one that both the nodes and `build.platforms` have.
fn choose_platform<'a>(
    service: &'a Service,
    build: &'a Build,
    node_platforms: &'a BTreeSet<String>,
) -> Result<&'a String> {
    if let Some(platform) = service.platform.as_ref().filter(|platform| !platform.is_empty()) {
        return require_node_platform(platform, node_platforms).map(|()| platform);
    }
    let candidate_platforms: Vec<&String> = match build.platforms.as_slice() {
        [] => node_platforms.iter().collect(),
        listed_platforms => {
            listed_platforms.iter().filter(|platform| node_platforms.contains(&normalize_platform(platform))).collect()
        }
    };
    let node_platforms = join(node_platforms);
    match candidate_platforms.as_slice() {
        [platform] => Ok(platform),
        [] => Err(anyhow!(
            "platforms lists {}, but the swarm's nodes are {node_platforms}",
            build.platforms.join(" and ")
        )),
        _ => Err(anyhow!(
            "the swarm's nodes are {node_platforms}, and one image is built: list one platform under platforms"
        )),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_compose::{Environment, Request, load};

    use super::*;

    /// The names and the platform of each build, or the error.
    fn plan(services: &str, nodes: &[&str]) -> String {
        let request = Request {
            files: vec!["/shop/compose.yaml".into()],
            directory: "/shop".into(),
            name: Some("staging".to_owned()),
            environment: Environment::new(),
            env_files: Vec::new(),
            profiles: Vec::new(),
            services: Vec::new(),
            is_raw: false,
            read: &|path| match path.ends_with("compose.yaml") {
                true => Ok(format!("services: {{{services}}}")),
                false => Err(std::io::ErrorKind::NotFound.into()),
            },
        };
        let project = load(&request).unwrap().project;
        match plan_builds(&project, &nodes.iter().map(|node| normalize_platform(node)).collect()) {
            Ok(builds) => {
                builds.iter().map(|it| format!("{:?} {:?}", it.names, it.flags)).collect::<Vec<_>>().join("\n")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn stack_build_targets_node_platform_and_rejects_mismatch() {
        let (arm, mixed) = (&["linux/aarch64"][..], &["linux/aarch64", "linux/x86_64"][..]);
        for (keys, nodes, expected) in [
            ("build: .", arm, "--platform=linux/arm64"),
            ("build: {platforms: [linux/amd64, linux/arm64/v8]}", arm, "--platform=linux/arm64/v8"),
            ("build: ., platform: linux/amd64", mixed, "--platform=linux/amd64"),
            ("build: ., platform: linux/amd64", arm, "is for linux/amd64, but the swarm's nodes are linux/arm64"),
            ("build: {platforms: [linux/s390x]}", arm, "lists linux/s390x, but the swarm's nodes are linux/arm64"),
            ("build: .", mixed, "linux/amd64 and linux/arm64, and one image is built"),
        ] {
            let planned = plan(&format!("app: {{{keys}}}"), nodes);
            assert!(planned.contains(expected), "{keys}: {planned}");
        }
    }

    #[test]
    fn stack_build_merges_equal_builds_and_rejects_conflicting_image_name() {
        let nodes = ["linux/amd64"];
        let planned =
            plan("a: {build: ., image: app}, b: {build: ., image: app}, c: {build: .}, d: {image: x}", &nodes);
        assert_eq!(planned, r#"{"app": ["a", "b"], "shop-c": ["c"]} ["--platform=linux/amd64"]"#);
        let refused = plan("a: {build: ., image: app}, b: {build: ./b, image: app}", &nodes);
        assert!(refused.contains("services.b.build: app is built differently for a"), "{refused}");
    }
}
