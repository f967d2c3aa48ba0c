//! The static options of Traefik 1, where their syntax differs.

use crate::flat::{Options, is_enabled, is_within};

/// Parses the value of `--entrypoints`, as `Name:https Address::443 TLS`.
pub(crate) fn parse_entrypoint(text: &str) -> Result<Options, String> {
    let fields = text.split_whitespace().map(|field| field.split_once(':').unwrap_or((field, "true")));
    let mut fields: Options = fields.map(|(key, value)| (key.to_ascii_lowercase(), value.to_owned())).collect();
    let name = fields.remove("name").ok_or("its flag --entrypoints has no Name")?.to_ascii_lowercase();
    if let Some(files) = fields.get_mut("tls").filter(|value| *value != "true") {
        let files = std::mem::replace(files, "true".to_owned());
        fields.insert("tls.certificates".to_owned(), files);
    }
    Ok(fields.into_iter().map(|(key, value)| (format!("entrypoints.{name}.{key}"), value)).collect())
}

pub(crate) fn is_version1(options: &Options) -> bool {
    ["docker", "defaultentrypoints", "acme"].iter().any(|section| is_enabled(options, section))
}

/// Renames Traefik 1's `acme` section to a certificate resolver named `default`, as later versions configure it.
pub(crate) fn rename_acme(options: Options) -> Options {
    let rename_key =
        |key: String| if is_within(&key, "acme") { format!("certificatesresolvers.default.{key}") } else { key };
    options.into_iter().map(|(key, value)| (rename_key(key), value)).collect()
}
