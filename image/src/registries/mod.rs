//! Maps image names to registry endpoints: mirrors, rewritten locations, insecure and blocked registries.
//!
//! Reads both formats of containers-registries.conf(5). Later files replace entries with the same prefix. Docker's `daemon.json`
//! applies where they have no entry. Short names always belong to docker.io, as in Docker, so search lists have no effect.

mod docker;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use skep_common::ErrorKind;
use skep_common::input;
use thiserror::Error;

use self::docker::DockerSettings;
use crate::environment::Environment;
use crate::reference::{DEFAULT_DOMAIN, Reference};

const SYSTEM_FILE: &str = "/etc/containers/registries.conf";
const SYSTEM_DIRECTORY: &str = "/etc/containers/registries.conf.d";
/// The API host of docker.io.
pub(crate) const DOCKER_HUB: &str = "registry-1.docker.io";

/// Why the configuration of registries cannot be used.
#[derive(Debug, Error)]
pub enum RegistriesError {
    /// A file cannot be read.
    #[error("cannot read the registries configuration {path}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// A file is not TOML of the expected shape.
    #[error("the registries configuration {path} is malformed")]
    Malformed {
        /// The path of the configuration file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: Box<toml::de::Error>,
    },
    /// A `registries.conf` is in the version 1 format. This error is never returned, because skep reads that format.
    #[error(
        "the registries configuration {path} is in the old version 1 format ([registries.…]): \
         write [[registry]] entries instead, see containers-registries.conf(5)"
    )]
    Version1 {
        /// The path of the configuration file.
        path: PathBuf,
    },
    /// An entry in `registries.conf` is invalid.
    #[error("the registries configuration {path} has a bad entry: {reason}")]
    BadEntry {
        /// The path of the configuration file.
        path: PathBuf,
        /// Why the entry is invalid.
        reason: String,
    },
    /// The registry is blocked.
    #[error("registry {prefix} is blocked in {path}: {reference} cannot be pulled")]
    Blocked {
        /// The prefix of the `registries.conf` entry that blocks the registry.
        prefix: String,
        /// The configuration file that blocks the registry.
        path: PathBuf,
        /// The requested image.
        reference: String,
    },
}

/// How to talk to a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Scheme {
    /// TLS with certificate verification.
    Https,
    /// Plain HTTP, without TLS.
    Http,
    /// TLS without certificate verification.
    HttpsUnverified,
}

/// One endpoint that may serve a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// Name and port that are connected to, followed by the base path if a mirror's URL has one.
    pub host: String,
    /// The registry name under which credentials are stored.
    pub registry: String,
    /// The repository at this endpoint.
    pub repository: String,
    /// How to connect to the endpoint.
    pub scheme: Scheme,
    /// Whether this endpoint is a mirror of the upstream registry.
    pub is_mirror: bool,
}

/// The registry configuration: all of its entries, by image name prefix.
#[derive(Debug, Clone, Default)]
pub struct Registries {
    entries: BTreeMap<String, Entry>,
    docker: DockerSettings,
}

#[derive(Debug, Clone)]
struct Entry {
    file: PathBuf,
    location: String,
    insecure: bool,
    blocked: bool,
    mirrors: Vec<Mirror>,
}

#[derive(Debug, Clone)]
struct Mirror {
    location: String,
    insecure: bool,
    by_digest: bool,
    by_tag: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct WireFile {
    #[serde(default)]
    registry: Vec<WireEntry>,
    #[serde(default)]
    registries: WireVersion1,
}

/// The tables `[registries.insecure]` and `[registries.block]` of the version 1 format of `registries.conf`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct WireVersion1 {
    insecure: WireList,
    block: WireList,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireList {
    registries: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct WireEntry {
    prefix: Option<String>,
    location: Option<String>,
    #[serde(default)]
    insecure: bool,
    #[serde(default)]
    blocked: bool,
    #[serde(default)]
    mirror_by_digest_only: bool,
    #[serde(default)]
    mirror: Vec<WireMirror>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct WireMirror {
    location: String,
    #[serde(default)]
    insecure: bool,
    pull_from_mirror: Option<String>,
}

impl RegistriesError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            RegistriesError::Blocked { .. } => ErrorKind::Forbidden,
            RegistriesError::Read { .. }
            | RegistriesError::Malformed { .. }
            | RegistriesError::Version1 { .. }
            | RegistriesError::BadEntry { .. } => ErrorKind::Internal,
        }
    }
}

impl Registries {
    /// Loads the host's configuration, or the override in the user's environment. Missing files yield no entries.
    ///
    /// # Errors
    /// If a file cannot be read or understood.
    pub fn for_environment(environment: &Environment) -> Result<Registries, RegistriesError> {
        let mut registries = Registries::default();
        let user_config_dir = environment.containers_config_directory();
        let user_file = user_config_dir
            .as_ref()
            .map(|user_config_dir| user_config_dir.join("registries.conf"))
            .filter(|file| file.exists());
        let user_directory = user_config_dir.map(|user_config_dir| user_config_dir.join("registries.conf.d"));
        match (&environment.registries_file, user_file) {
            (Some(path), _) => registries.load_conf_file(path)?,
            // A user's own `registries.conf` replaces all of the system's registry configuration files.
            (None, Some(file)) => registries.load_conf_file(&file)?,
            (None, None) => registries = Registries::load(Path::new(SYSTEM_FILE), Path::new(SYSTEM_DIRECTORY))?,
        }
        if let (None, Some(directory)) = (&environment.registries_file, user_directory) {
            // When skep runs as a system service, it may lack permission to enter its `HOME` directory.
            if directory.exists() {
                registries.load_conf_directory(&directory)?;
            }
        }
        registries.docker = DockerSettings::read_daemon_json()?;
        Ok(registries)
    }

    /// Reads one file and all `*.conf` of a directory, where they exist.
    ///
    /// # Errors
    /// If a file exists but cannot be read or parsed.
    pub fn load(file: &Path, directory: &Path) -> Result<Registries, RegistriesError> {
        let mut registries = Registries::default();
        ignore_missing_file(registries.load_conf_file(file))?;
        ignore_missing_file(registries.load_conf_directory(directory))?;
        Ok(registries)
    }

    fn load_conf_file(&mut self, path: &Path) -> Result<(), RegistriesError> {
        let text =
            input::read_text_lossy(path).map_err(|source| RegistriesError::Read { path: path.into(), source })?;
        // Lossy decoding is safe: registry names are ASCII, so text in another encoding can only be in comments.
        self.add_entries_from_text(path, &text)
    }

    fn load_conf_directory(&mut self, directory: &Path) -> Result<(), RegistriesError> {
        let dir_entries = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut files: Vec<PathBuf> =
            dir_entries.map_err(|source| RegistriesError::Read { path: directory.into(), source })?;
        files.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
        files.sort();
        files.iter().try_for_each(|path| ignore_missing_file(self.load_conf_file(path)))
    }

    /// The mirrors and insecure registries of `daemon.json` as a `registries.conf`, for programs that only read that format.
    #[must_use]
    pub fn docker_settings_as_conf(&self) -> String {
        self.docker.to_registries_conf(|prefix| self.entries.contains_key(prefix))
    }

    /// Parses the text of one `registries.conf` file and adds its registry entries.
    ///
    /// # Errors
    /// If the text is not a valid `registries.conf`.
    pub fn add_entries_from_text(&mut self, path: &Path, text: &str) -> Result<(), RegistriesError> {
        let malformed_error = |source| RegistriesError::Malformed { path: path.into(), source: Box::new(source) };
        let parsed_file: WireFile = toml::from_str(text).map_err(malformed_error)?;
        let WireVersion1 { insecure, block } = parsed_file.registries;
        let version1_entries = insecure.registries.iter().chain(&block.registries).map(|name| WireEntry {
            location: Some(name.clone()),
            insecure: insecure.registries.contains(name),
            blocked: block.registries.contains(name),
            ..WireEntry::default()
        });
        for entry in version1_entries.chain(parsed_file.registry) {
            let (prefix, entry) = Entry::from_wire(path, entry)?;
            self.entries.insert(prefix, entry);
        }
        Ok(())
    }

    /// A registry's endpoints for login, without mirrors or rewriting, so that the password goes to the registry that the user named. The
    /// registry is insecure if any entry or `daemon.json` marks it so.
    #[must_use]
    pub(crate) fn login_endpoints(&self, registry: &str) -> Vec<Endpoint> {
        let is_on_registry = |address: &str| address.split('/').next() == Some(registry);
        let is_insecure = self.entries.values().any(|entry| {
            let mirrors = entry.mirrors.iter().map(|mirror| (&mirror.location, mirror.insecure));
            mirrors
                .chain([(&entry.location, entry.insecure)])
                .any(|(address, is_insecure)| is_insecure && is_on_registry(address))
        });
        endpoints_for_location(registry, is_insecure || self.docker.is_insecure(registry), false)
    }

    /// The endpoints to try for an image, in order: mirrors, then the registry itself.
    ///
    /// # Errors
    /// If the registry is blocked.
    pub(crate) fn endpoints(&self, reference: &Reference) -> Result<Vec<Endpoint>, RegistriesError> {
        let name = reference.name();
        let matching_entries = self.entries.iter().filter_map(|(prefix, entry)| {
            let prefix_length = matched_prefix_length(prefix, reference)?;
            Some((prefix.trim_start_matches('*').len(), prefix_length, prefix, entry))
        });
        let Some((_, prefix_length, prefix, entry)) = matching_entries.max_by_key(|(length, ..)| *length) else {
            let mut endpoints = self.docker.mirror_endpoints_for(reference);
            endpoints.extend(endpoints_for_location(&name, self.docker.is_insecure(reference.domain()), false));
            return Ok(endpoints);
        };
        if entry.blocked {
            let (prefix, path) = (prefix.clone(), entry.file.clone());
            return Err(RegistriesError::Blocked { prefix, path, reference: reference.familiar_reference() });
        }
        // The matched `registries.conf` prefix can be longer than the repository name if the prefix includes a tag. The remainder is then
        // empty.
        let name_suffix = name.get(prefix_length..).unwrap_or_default();
        let by_digest = reference.digest().is_some();
        let mut endpoints = Vec::new();
        for mirror in &entry.mirrors {
            if if by_digest { mirror.by_digest } else { mirror.by_tag } {
                endpoints.extend(endpoints_for_location(
                    &(mirror.location.clone() + name_suffix),
                    mirror.insecure,
                    true,
                ));
            }
        }
        let location = if entry.location.is_empty() { name } else { entry.location.clone() + name_suffix };
        endpoints.extend(endpoints_for_location(&location, entry.insecure, false));
        Ok(endpoints)
    }
}

impl Entry {
    fn from_wire(path: &Path, raw_entry: WireEntry) -> Result<(String, Entry), RegistriesError> {
        let entry_error = |reason: String| RegistriesError::BadEntry { path: path.into(), reason };
        let normalize_location = |text: &str, field: &str| {
            let text = text.trim_end_matches('/');
            if text.contains("://") {
                return Err(entry_error(format!(
                    "{field} {text:?} has a scheme; write the host only, and insecure = true for http"
                )));
            }
            if text.is_empty() || text.contains(|c: char| c.is_whitespace() || c.is_control() || "?#\\".contains(c)) {
                return Err(entry_error(format!("{field} {text:?} is not a registry or repository")));
            }
            Ok(text.to_owned())
        };
        let location = raw_entry.location.as_deref().filter(|text| !text.is_empty());
        let location = location.map(|text| normalize_location(text, "location")).transpose()?;
        let prefix = match (raw_entry.prefix.filter(|prefix| !prefix.is_empty()), &location) {
            (Some(prefix), _) => normalize_location(&prefix, "prefix")?,
            (None, Some(location)) => location.clone(),
            (None, None) => return Err(entry_error("it has neither a prefix nor a location".into())),
        };
        let is_wildcard = prefix.starts_with("*.");
        if prefix.trim_start_matches("*.").contains('*') {
            return Err(entry_error(format!("prefix {prefix:?} may have * only at its beginning, as *.example.com")));
        }
        let location = location.unwrap_or_else(|| if is_wildcard { String::new() } else { prefix.clone() });
        let mut mirrors = Vec::new();
        for mirror in raw_entry.mirror {
            let pull_mode = mirror.pull_from_mirror.as_deref().unwrap_or("all");
            let (by_digest, by_tag) = match pull_mode {
                "all" | "" => (true, !raw_entry.mirror_by_digest_only),
                "digest-only" => (true, false),
                "tag-only" => (false, true),
                unknown_mode => {
                    return Err(entry_error(format!(
                        "pull-from-mirror {unknown_mode:?} is not all, digest-only or tag-only"
                    )));
                }
            };
            let location = normalize_location(&mirror.location, "mirror location")?;
            mirrors.push(Mirror { location, insecure: mirror.insecure, by_digest, by_tag });
        }
        let (is_insecure, is_blocked) = (raw_entry.insecure, raw_entry.blocked);
        Ok((prefix, Entry { file: path.into(), location, insecure: is_insecure, blocked: is_blocked, mirrors }))
    }
}

/// The number of bytes of the reference that a prefix covers; `None` if the prefix does not match.
fn matched_prefix_length(prefix: &str, reference: &Reference) -> Option<usize> {
    if let Some(suffix) = prefix.strip_prefix('*') {
        let host = reference.domain().split(':').next()?;
        return (host.len() > suffix.len() && host.ends_with(suffix)).then_some(host.len());
    }
    let canonical_name = reference.canonical();
    let after_prefix = canonical_name.strip_prefix(prefix)?;
    let prefix_has_path = prefix.len() > reference.domain().len();
    let ends_at_boundary = after_prefix.is_empty()
        || after_prefix.starts_with('/')
        || (prefix_has_path && after_prefix.starts_with([':', '@']));
    ends_at_boundary.then_some(prefix.len())
}

/// Returns the endpoints to try for a registry or mirror `location`. For an insecure registry, HTTPS without certificate verification comes
/// before plain HTTP, so that passwords are encrypted if possible.
fn endpoints_for_location(location: &str, is_insecure: bool, is_mirror: bool) -> Vec<Endpoint> {
    let (registry, repository) = location.split_once('/').unwrap_or((location, ""));
    let host = if registry == DEFAULT_DOMAIN { DOCKER_HUB } else { registry };
    let schemes: &[Scheme] = if is_insecure { &[Scheme::HttpsUnverified, Scheme::Http] } else { &[Scheme::Https] };
    let to_endpoint = |scheme: &Scheme| Endpoint {
        host: host.into(),
        registry: registry.into(),
        repository: repository.into(),
        scheme: *scheme,
        is_mirror,
    };
    schemes.iter().map(to_endpoint).collect()
}

fn ignore_missing_file(result: Result<(), RegistriesError>) -> Result<(), RegistriesError> {
    match result {
        Err(RegistriesError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
        other_result => other_result,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    fn registries(text: &str) -> Result<Registries, RegistriesError> {
        let mut registries = Registries::default();
        registries.add_entries_from_text(Path::new("registries.conf"), text).map(|()| registries)
    }

    #[track_caller]
    fn check(text: &str, reference: &str, expected: &[&str]) {
        let endpoints = registries(text).unwrap().endpoints(&reference.parse().unwrap()).unwrap();
        let to_url = |endpoint: &Endpoint| {
            let scheme = match endpoint.scheme {
                Scheme::Https => "https",
                Scheme::Http => "http",
                Scheme::HttpsUnverified => "unverified",
            };
            format!("{scheme}://{}/{}", endpoint.host, endpoint.repository)
        };
        assert_eq!(endpoints.iter().map(to_url).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn registry_without_config_entry_is_contacted_directly() {
        check("", "nginx", &["https://registry-1.docker.io/library/nginx"]);
        check("", "quay.io/a/b", &["https://quay.io/a/b"]);
        check("", "localhost:5000/a", &["unverified://localhost:5000/a", "http://localhost:5000/a"]);
        check("", "[::1]:5000/a", &["unverified://[::1]:5000/a", "http://[::1]:5000/a"]);
        check("unqualified-search-registries = ['docker.io']", "a.io/b", &["https://a.io/b"]);
    }

    #[test]
    fn hostile_registries_conf_does_not_panic() {
        let mirror = serde_json::json!({"location": "c.io/d", "insecure": true, "pull-from-mirror": "digest-only"});
        let entry =
            serde_json::json!({"prefix": "a.io/b", "location": "b.io:5000", "blocked": false, "mirror": [mirror]});
        let valid = serde_json::json!({"unqualified-search-registries": ["docker.io"], "registry": [entry]});
        let resolve = |text: &str| registries(text)?.endpoints(&"a.io/b/app:1".parse().unwrap());
        resolve(&toml::to_string(&valid).unwrap()).unwrap();
        // Not every JSON value can be represented in TOML.
        skep_test_support::fuzz_json::each(&valid, |file| _ = toml::to_string(&file).map(|text| resolve(&text)));
    }

    #[test]
    fn registry_mirrors_precede_rewritten_location() {
        let text = r#"
            [[registry]]
            prefix = "docker.io"
            location = "10.0.0.1:5000"
            insecure = true
            [[registry.mirror]]
            location = "mirror.local/hub"
            [[registry.mirror]]
            location = "10.0.0.2:5000"
            insecure = true
            pull-from-mirror = "digest-only"
        "#;
        let real = ["unverified://10.0.0.1:5000/library/nginx", "http://10.0.0.1:5000/library/nginx"];
        check(text, "nginx", &["https://mirror.local/hub/library/nginx", real[0], real[1]]);
        let digest = crate::digest::Digest::of(b"");
        check(
            text,
            &format!("nginx@{digest}"),
            &[
                "https://mirror.local/hub/library/nginx",
                "unverified://10.0.0.2:5000/library/nginx",
                "http://10.0.0.2:5000/library/nginx",
                real[0],
                real[1],
            ],
        );
    }

    #[test]
    fn longest_registry_prefix_wins_and_matches_at_boundary() {
        let text = r#"
            [[registry]]
            prefix = "a.io"
            location = "short"
            [[registry]]
            prefix = "a.io/team"
            location = "long/x"
            [[registry]]
            prefix = "*.b.io"
            location = "wild"
            [[registry]]
            prefix = "c.io/one:tag"
            location = "pinned/one"
        "#;
        check(text, "a.io/app", &["https://short/app"]);
        check(text, "a.io/team/app", &["https://long/x/app"]);
        check(text, "a.io/team", &["https://long/x"]);
        check(text, "a.io/teamwork", &["https://short/teamwork"]);
        check(text, "a.io:5000/app", &["https://a.io:5000/app"]);
        check(text, "x.b.io/app", &["https://wild/app"]);
        check(text, "b.io/app", &["https://b.io/app"]);
        check(text, "xb.io/app", &["https://xb.io/app"]);
        check(text, "c.io/one:tag", &["https://pinned/one"]);
        check(text, "c.io/one:other", &["https://c.io/one"]);
    }

    #[test]
    fn registry_login_ignores_mirrors_and_rewritten_locations() {
        let text = "[[registry]]\nprefix='docker.io'\nlocation='10.0.0.1:5000/hub'\ninsecure=true\n\
                    [[registry.mirror]]\nlocation='m.io'\n";
        let login_targets = |registry: &str| -> Vec<(String, Scheme)> {
            let endpoints = registries(text).unwrap().login_endpoints(registry);
            endpoints.into_iter().map(|endpoint| (endpoint.host, endpoint.scheme)).collect()
        };
        let address = "10.0.0.1:5000".to_owned();
        assert_eq!(
            login_targets("10.0.0.1:5000"),
            [(address.clone(), Scheme::HttpsUnverified), (address, Scheme::Http)]
        );
        assert_eq!(login_targets("docker.io"), [(DOCKER_HUB.to_owned(), Scheme::Https)]);
        assert_eq!(login_targets("m.io"), [("m.io".to_owned(), Scheme::Https)]);
    }

    #[test]
    fn wildcard_registry_prefix_without_location_keeps_image_name() {
        check(
            "[[registry]]\nprefix='*.b.io'\ninsecure=true",
            "x.b.io/a",
            &["unverified://x.b.io/a", "http://x.b.io/a"],
        );
    }

    #[test]
    fn registries_conf_v1_lists_insecure_and_blocked_registries() {
        let text = "[registries.search]\nregistries=['a.io']\n[registries.insecure]\nregistries=['b.io']\n\
                    [registries.block]\nregistries=['c.io']";
        check(text, "nginx", &["https://registry-1.docker.io/library/nginx"]);
        check(text, "b.io/x", &["unverified://b.io/x", "http://b.io/x"]);
        assert!(registries(text).unwrap().endpoints(&"c.io/x".parse().unwrap()).is_err());
    }

    #[test]
    fn user_registries_conf_and_drop_ins_are_loaded() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(".config/containers");
        fs::create_dir_all(directory.join("registries.conf.d")).unwrap();
        fs::write(directory.join("registries.conf"), b"# f\xfcr\n[[registry]]\nprefix='a.io'\nlocation='one'").unwrap();
        fs::write(directory.join("registries.conf.d/b.conf"), "[[registry]]\nprefix='b.io'\nlocation='two'").unwrap();
        let environment = Environment { home: Some(home.path().into()), ..Environment::default() };
        let registries = Registries::for_environment(&environment).unwrap();
        let host = |name: &str| registries.endpoints(&name.parse().unwrap()).unwrap()[0].host.clone();
        assert_eq!([host("a.io/x"), host("b.io/x")], ["one", "two"]);
    }

    #[test]
    fn invalid_registries_conf_and_blocked_registry_give_clear_errors() {
        let message = |text| registries(text).unwrap_err().to_string();
        assert!(message("[[registry]]").contains("neither a prefix nor a location"));
        assert!(message("[[registry]]\nlocation='http://x'").contains("has a scheme"));
        assert!(message("[[registry]]\nprefix='a.*.b'\nlocation='x'").contains("only at its beginning"));
        assert!(message("[[registry]]\nlocation='x'\n[[registry.mirror]]\nlocation='a b'").contains("mirror location"));
        assert!(message("x = [").contains("is malformed"));
        let blocked = registries("[[registry]]\nlocation='evil.io'\nblocked=true").unwrap();
        let error = blocked.endpoints(&"evil.io/x".parse().unwrap()).unwrap_err().to_string();
        assert_eq!(error, "registry evil.io is blocked in registries.conf: evil.io/x:latest cannot be pulled");
    }

    #[test]
    fn registries_conf_drop_ins_override_in_name_order() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("registries.conf");
        let drop_ins = directory.path().join("d");
        fs::create_dir(&drop_ins).unwrap();
        let entry = |location: &str| format!("[[registry]]\nprefix='a.io'\nlocation='{location}'\n");
        fs::write(&file, entry("main")).unwrap();
        fs::write(drop_ins.join("20.conf"), entry("second")).unwrap();
        fs::write(drop_ins.join("10.conf"), entry("first")).unwrap();
        fs::write(drop_ins.join("30.ignored"), "not toml [").unwrap();
        let registries = Registries::load(&file, &drop_ins).unwrap();
        let endpoints = registries.endpoints(&"a.io/x".parse().unwrap()).unwrap();
        assert_eq!(endpoints[0].host, "second");
        assert!(Registries::load(Path::new("/nonexistent"), Path::new("/nonexistent")).is_ok());
    }
}
