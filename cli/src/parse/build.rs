//! Parses the `build` flags for secrets, SSH agents, caches, attestations and output.

use std::collections::BTreeMap;
use std::path::PathBuf;

use skep_engine::host::images::{BuildPlace, BuildSecret};
use skep_image::Reference;

use super::csv;

/// One `--secret`: `id=ID[,src=FILE | ,env=VARIABLE]`. With neither, the variable or else the file named ID is used. An unset variable
/// is an error, where Docker gives an empty secret.
pub(crate) fn parse_build_secret(
    text: &str,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<(String, BuildSecret), String> {
    let (mut id, mut secret_type, mut source, mut env_variable) = (None, None, None, None);
    for (key, value) in parse_key_value_pairs(text)? {
        match key.as_str() {
            "id" => id = Some(value),
            "type" => secret_type = Some(value),
            "src" | "source" => source = Some(value),
            "env" => env_variable = Some(value),
            _ => return Err(format!("unexpected key '{key}' in '{text}'")),
        }
    }
    let id = id.ok_or_else(|| format!("secret missing ID in '{text}'"))?;
    match secret_type.as_deref() {
        None | Some("file") => {}
        Some("env") => env_variable = env_variable.or_else(|| source.take()),
        Some(secret_type) => return Err(format!("unsupported secret type {secret_type:?}")),
    }
    let is_source_unspecified = secret_type.is_none() && source.is_none() && env_variable.is_none();
    let to_secret = |value: String| BuildSecret::Value(value.into_bytes());
    let secret = match (env_variable, environment(&id).filter(|_| is_source_unspecified)) {
        (Some(name), _) => to_secret(environment(&name).ok_or_else(|| {
            format!(
                "variable {name} of build secret {id} is not set: set it, to an empty value if the build needs none"
            )
        })?),
        (None, Some(value)) => to_secret(value),
        (None, None) => BuildSecret::File(PathBuf::from(source.unwrap_or_else(|| id.clone()))),
    };
    Ok((id, secret))
}

/// Parses one `--ssh` value, `ID[=SOCKET|KEY,…]`. The default socket is that of the user's SSH agent.
pub(crate) fn parse_ssh_agent(
    text: &str,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<(String, PathBuf), String> {
    let (id, explicit_socket) = text.split_once('=').unwrap_or((text, ""));
    let mut sockets = [Some(explicit_socket.to_owned()), environment("SSH_AUTH_SOCK")].into_iter().flatten();
    let socket = sockets.find(|socket| !socket.is_empty());
    let socket = socket.ok_or("invalid empty ssh agent socket: make sure SSH_AUTH_SOCK is set")?;
    Ok((id.to_owned(), PathBuf::from(socket)))
}

/// Parses one `--cache-from` or `--cache-to` value: registry references, or `type=KIND,KEY=VALUE`.
pub(crate) fn parse_cache_locations(text: &str) -> Result<Vec<BuildPlace>, String> {
    if !text.contains('=') {
        let to_location = |name: String| BuildPlace {
            kind: "registry".to_owned(),
            attributes: BTreeMap::from([("ref".to_owned(), name)]),
        };
        return Ok(csv::split_csv_fields(text)?.into_iter().map(to_location).collect());
    }
    let location = parse_typed_attributes(text)?;
    match location.kind.as_str() {
        "" => Err(format!("a cache needs a type: {text:?}")),
        "local" => Err("a cache in a directory is not supported: use type=registry or type=inline".to_owned()),
        _ => Ok(vec![location]),
    }
}

/// Like `parse_cache_locations`, for skep's builder, which keeps caches only in registries.
pub(crate) fn parse_cache_repositories(text: &str) -> Result<Vec<String>, String> {
    let to_repository = |location: BuildPlace| {
        let name = location.attributes.get("ref").filter(|_| location.kind == "registry");
        let name = name.ok_or_else(|| format!("only BuildKit has a cache of type {}", location.kind))?;
        name.parse::<Reference>().map(|name| name.canonical()).map_err(|error| error.to_string())
    };
    parse_cache_locations(text)?.into_iter().map(to_repository).collect()
}

/// `--provenance` and `--sbom`: the attributes if enabled, otherwise `None`. Giving attributes enables it.
pub(crate) fn parse_attestation_flag(text: &str) -> Option<String> {
    match csv::parse_go_bool(text) {
        Some(is_enabled) => is_enabled.then(String::new),
        None => Some(text.to_owned()).filter(|text| !text.is_empty()),
    }
}

/// `--output`: `type=KIND,dest=PATH,KEY=VALUE`, a directory, or `-` for an archive. Returns the exporter and its
/// destination.
pub(crate) fn parse_output_flag(text: &str) -> Result<(BuildPlace, Option<String>), String> {
    if !text.contains('=') {
        let exporter_type = if text == "-" { "tar" } else { "local" };
        return Ok((BuildPlace { kind: exporter_type.to_owned(), ..BuildPlace::default() }, Some(text.to_owned())));
    }
    let mut exporter = parse_typed_attributes(text)?;
    if exporter.kind.is_empty() {
        return Err("type is required for output".to_owned());
    }
    if exporter.kind == "registry" {
        exporter.kind = "image".to_owned();
        exporter.attributes.insert("push".to_owned(), "true".to_owned());
    }
    let destination = exporter.attributes.remove("dest");
    match (exporter.kind.as_str(), &destination) {
        ("local" | "tar" | "oci", None) => Err(format!("dest is required for {} output", exporter.kind)),
        _ => Ok((exporter, destination)),
    }
}

fn parse_typed_attributes(text: &str) -> Result<BuildPlace, String> {
    let mut attributes: BTreeMap<String, String> = parse_key_value_pairs(text)?.into_iter().collect();
    Ok(BuildPlace { kind: attributes.remove("type").unwrap_or_default(), attributes })
}

fn parse_key_value_pairs(text: &str) -> Result<Vec<(String, String)>, String> {
    let parse_pair = |field: String| match field.split_once('=') {
        Some((key, value)) => Ok((key.trim().to_lowercase(), value.to_owned())),
        None => Err(format!("invalid field '{field}' must be a key=value pair")),
    };
    csv::split_csv_fields(text)?.into_iter().map(parse_pair).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn environment(name: &str) -> Option<String> {
        ["TOKEN", "SSH_AUTH_SOCK"].contains(&name).then(|| format!("/{name}"))
    }

    #[test]
    fn build_secret_flag_parses_file_and_env_sources() {
        let value = |text: &str| BuildSecret::Value(text.as_bytes().to_vec());
        for (text, id, expected) in [
            ("id=a,src=/x", "a", BuildSecret::File("/x".into())),
            ("type=file,id=TOKEN", "TOKEN", BuildSecret::File("TOKEN".into())),
            ("id=TOKEN,src=/x", "TOKEN", BuildSecret::File("/x".into())),
            ("id=a,env=TOKEN", "a", value("/TOKEN")),
            ("type=env,id=a,src=TOKEN", "a", value("/TOKEN")),
            ("id=TOKEN", "TOKEN", value("/TOKEN")),
            ("id=a", "a", BuildSecret::File("a".into())),
        ] {
            assert_eq!(parse_build_secret(text, environment), Ok((id.to_owned(), expected)), "{text}");
        }
        assert!(parse_build_secret("id=TOKEN,env=UNSET", environment).unwrap_err().contains("UNSET of build secret"));
        for text in ["src=/x", "id", "id=a,x=y", "type=x,id=a"] {
            assert!(parse_build_secret(text, environment).is_err(), "{text}");
        }
        assert_eq!(parse_ssh_agent("default", environment), Ok(("default".to_owned(), "/SSH_AUTH_SOCK".into())));
        assert_eq!(parse_ssh_agent("a=/s", environment), Ok(("a".to_owned(), "/s".into())));
        assert!(parse_ssh_agent("a", |_| None).is_err());
    }

    #[test]
    fn build_output_and_cache_flags_parse_short_and_long_syntax() {
        let (exporter, destination) = parse_output_flag("type=tar,dest=a.tar,x=y").unwrap();
        assert_eq!(
            (exporter.kind.as_str(), exporter.attributes.len(), destination.as_deref()),
            ("tar", 1, Some("a.tar"))
        );
        assert_eq!(parse_output_flag("-").unwrap().0.kind, "tar");
        assert_eq!(parse_output_flag("out").unwrap().0.kind, "local");
        assert_eq!(parse_output_flag("type=docker").unwrap().1, None);
        let pushed = parse_output_flag("type=registry").unwrap().0;
        assert_eq!((pushed.kind.as_str(), pushed.attributes["push"].as_str()), ("image", "true"));
        assert!(parse_output_flag("dest=x").is_err() && parse_output_flag("type=local").is_err());
        assert_eq!(parse_cache_locations("a,b").unwrap().len(), 2);
        assert_eq!(parse_cache_locations("type=inline").unwrap()[0].kind, "inline");
        assert!(parse_cache_locations("type=local,src=x").is_err() && parse_cache_locations("ref=x").is_err());
        let repositories = ["docker.io/library/a:1", "r.example:5000/b:cache"];
        assert_eq!(parse_cache_repositories("a:1,r.example:5000/b:cache").unwrap(), repositories);
        assert_eq!(parse_cache_repositories("type=registry,ref=a:1,mode=max").unwrap(), repositories[..1]);
        assert_eq!(parse_cache_repositories("type=gha").unwrap_err(), "only BuildKit has a cache of type gha");
    }

    #[test]
    fn attestation_flag_accepts_booleans_and_options() {
        let parsed = ["true", "false", "", "mode=max"].map(parse_attestation_flag);
        assert_eq!(parsed, [Some(String::new()), None, None, Some("mode=max".to_owned())]);
    }
}
