//! Converts Docker's build flags to attributes of BuildKit's Dockerfile frontend.

use std::collections::{BTreeMap, HashMap};

use bollard_buildkit_proto::moby::buildkit::v1::{CacheOptions, CacheOptionsEntry, Exporter, SolveRequest};
use serde::Serialize;
use skep_builder::BuildImage;
use skep_common::error::{Error, Result};
use skep_common::human::parse_binary_size;
use skep_image::Reference;

const FRONTEND: &str = "dockerfile.v0";
/// The entitlement that a build on the host network needs.
const HOST_NETWORK: &str = "network.host";
/// The `build` flags that are supported with BuildKit; any other flag is rejected. Each is either converted to a frontend attribute in this
/// module or handled when the build context and Dockerfile are located.
const OPTIONS: [&str; 12] = [
    "add-host",
    "build-arg",
    "build-context",
    "file",
    "label",
    "network",
    "platform",
    "provenance",
    "sbom",
    "shm-size",
    "target",
    "ulimit",
];

/// Docker's `type=KIND,KEY=VALUE`: where a build's result or its cache goes, or comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BuildPlace {
    /// The value of the `type` key in `type=KIND,KEY=VALUE`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The key-value pairs other than `type`.
    #[serde(rename = "Attrs")]
    pub attributes: BTreeMap<String, String>,
}

/// Builds the solve request, without its build and session ids.
pub(crate) fn build_solve_request(
    request: &BuildImage,
    input_attributes: Vec<(String, String)>,
    output: &BuildPlace,
    cache_locations: [&[BuildPlace]; 2],
) -> Result<SolveRequest> {
    let [cache_imports, cache_exports] = cache_locations;
    let mut attributes = build_frontend_attributes(request)?;
    attributes.extend(input_attributes);
    if !cache_imports.is_empty() {
        // The frontend does not see the cache options of the solve request.
        attributes.insert("cache-imports".to_owned(), serde_json::to_string(cache_imports).unwrap_or_default());
    }
    let mut exporter_attributes: HashMap<String, String> = output.attributes.clone().into_iter().collect();
    if !request.tags.is_empty() {
        let names: Vec<String> = request.tags.iter().map(Reference::canonical).collect();
        exporter_attributes.insert("name".to_owned(), names.join(","));
    }
    let entitlements = request.values("network").filter(|network| *network == "host");
    Ok(SolveRequest {
        // BuildKit releases before 0.13 read the deprecated fields; later ones read `exporters`.
        exporter_deprecated: output.kind.clone(),
        exporter_attrs_deprecated: exporter_attributes.clone(),
        exporters: vec![Exporter { r#type: output.kind.clone(), attrs: exporter_attributes }],
        frontend: FRONTEND.to_owned(),
        frontend_attrs: attributes,
        cache: Some(CacheOptions {
            imports: to_cache_option_entries(cache_imports),
            exports: to_cache_option_entries(cache_exports),
            ..CacheOptions::default()
        }),
        entitlements: entitlements.map(|_| HOST_NETWORK.to_owned()).collect(),
        ..SolveRequest::default()
    })
}

/// Parses the image names in the attributes of a BuildKit exporter.
pub(crate) fn parse_exported_image_names(exporter_attributes: &HashMap<String, String>) -> Vec<Reference> {
    let image_names = exporter_attributes.get("name").into_iter().flat_map(|names| names.split(','));
    image_names.filter_map(|name| name.parse().ok()).collect()
}

fn to_cache_option_entries(locations: &[BuildPlace]) -> Vec<CacheOptionsEntry> {
    let to_entry = |location: &BuildPlace| CacheOptionsEntry {
        r#type: location.kind.clone(),
        attrs: location.attributes.clone().into_iter().collect(),
    };
    locations.iter().map(to_entry).collect()
}

fn build_frontend_attributes(request: &BuildImage) -> Result<HashMap<String, String>> {
    let unsupported_option = request.options.iter().find(|(name, _)| !OPTIONS.contains(&name.as_str()));
    let unsupported_option = unsupported_option.map(|(name, _)| name.as_str()).or(request.squash.then_some("squash"));
    if let Some(name) = unsupported_option {
        let message = format!("BuildKit does not support --{name}: leave it out, or unset BUILDKIT_HOST");
        return Err(Error::bad_argument(message));
    }
    let mut attributes = HashMap::new();
    for name in ["build-arg", "label"] {
        for value in request.values(name) {
            let (key, value) = value.split_once('=').unwrap_or((value, ""));
            attributes.insert(format!("{name}:{key}"), value.to_owned());
        }
    }
    let mut set_attribute = |name: &str, value: Option<String>| {
        attributes.extend(value.map(|value| (name.to_owned(), value)));
    };
    for name in ["target", "platform"] {
        set_attribute(name, request.values(name).last().map(str::to_owned));
    }
    for name in ["provenance", "sbom"] {
        set_attribute(&format!("attest:{name}"), request.values(name).last().map(str::to_owned));
    }
    set_attribute("no-cache", request.no_cache.then(String::new));
    set_attribute("image-resolve-mode", request.pull.then(|| "pull".to_owned()));
    set_attribute("force-network-mode", request.values("network").last().map(parse_network_mode).transpose()?);
    set_attribute("shm-size", request.values("shm-size").last().map(parse_shm_size).transpose()?);
    set_attribute(
        "ulimit",
        Some(request.values("ulimit").collect::<Vec<_>>().join(",")).filter(|joined| !joined.is_empty()),
    );
    let hosts = request.values("add-host").map(parse_extra_host).collect::<Result<Vec<_>>>()?;
    set_attribute("add-hosts", Some(hosts.join(",")).filter(|joined| !joined.is_empty()));
    Ok(attributes)
}

fn parse_network_mode(mode: &str) -> Result<String> {
    match mode {
        "host" | "none" => Ok(mode.to_owned()),
        _ => Err(Error::bad_argument(format!("network mode {mode:?} not supported by buildkit: use host or none"))),
    }
}

fn parse_shm_size(text: &str) -> Result<String> {
    parse_binary_size(text).map(|size| size.to_string()).map_err(|error| Error::bad_argument(error.to_string()))
}

/// Parses an `--add-host` value: `NAME:ADDRESS` or `NAME=ADDRESS`.
fn parse_extra_host(text: &str) -> Result<String> {
    let name_and_address = text.split_once('=').or_else(|| text.split_once(':'));
    let (name, address) = name_and_address.ok_or_else(|| Error::bad_argument(format!("invalid host {text}")))?;
    Ok(format!("{name}={}", address.trim_matches(['[', ']'])))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn request(options: &[(&str, &str)]) -> BuildImage {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        BuildImage { options, ..BuildImage::default() }
    }

    #[test]
    fn build_flags_convert_to_buildkit_frontend_attributes() {
        let request = BuildImage {
            pull: true,
            no_cache: true,
            tags: vec!["a".parse().unwrap(), "r.example/b:2".parse().unwrap()],
            ..request(&[
                ("build-arg", "A=b=c"),
                ("label", "k"),
                ("network", "host"),
                ("add-host", "x:::1"),
                ("add-host", "y=10.0.0.1"),
                ("ulimit", "nofile=1:2"),
                ("ulimit", "nproc=3"),
                ("shm-size", "1m"),
                ("target", "t"),
                ("provenance", "mode=max"),
                ("file", "f"),
            ])
        };
        let from = BuildPlace {
            kind: "registry".to_owned(),
            attributes: BTreeMap::from([("ref".to_owned(), "r.example/cache".to_owned())]),
        };
        let output = BuildPlace { kind: "docker".to_owned(), ..BuildPlace::default() };
        let inputs = vec![("filename".to_owned(), "x".to_owned())];
        let solve = build_solve_request(&request, inputs, &output, [std::slice::from_ref(&from), &[]]).unwrap();
        let attrs: BTreeMap<&str, &str> =
            solve.frontend_attrs.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let expected = BTreeMap::from([
            ("build-arg:A", "b=c"),
            ("label:k", ""),
            ("force-network-mode", "host"),
            ("add-hosts", "x=::1,y=10.0.0.1"),
            ("ulimit", "nofile=1:2,nproc=3"),
            ("shm-size", "1048576"),
            ("target", "t"),
            ("attest:provenance", "mode=max"),
            ("no-cache", ""),
            ("image-resolve-mode", "pull"),
            ("filename", "x"),
            ("cache-imports", r#"[{"Type":"registry","Attrs":{"ref":"r.example/cache"}}]"#),
        ]);
        assert_eq!(attrs, expected);
        assert_eq!(solve.entitlements, [HOST_NETWORK]);
        assert_eq!(solve.exporters[0].attrs["name"], "docker.io/library/a:latest,r.example/b:2");
        assert_eq!(solve.exporter_attrs_deprecated, solve.exporters[0].attrs);
        assert_eq!(parse_exported_image_names(&solve.exporters[0].attrs), request.tags);
    }

    #[test]
    fn build_flags_unsupported_by_buildkit_are_rejected() {
        for (name, value) in [("memory", "1g"), ("network", "app"), ("shm-size", "x"), ("add-host", "x")] {
            assert!(build_frontend_attributes(&request(&[(name, value)])).is_err(), "{name}");
        }
        let squashed = BuildImage { squash: true, ..BuildImage::default() };
        assert!(build_frontend_attributes(&squashed).unwrap_err().to_string().contains("--squash"));
    }
}
