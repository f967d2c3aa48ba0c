//! Reads the files and directories of Traefik's file provider.

use std::collections::{BTreeMap, BTreeSet};

use skep_routes::Severity;

use crate::files::{Entry, MISSING, Reader, read_text};
use crate::flat::{self, Options, is_within};
use crate::report::Report;

/// The maximum number of paths to read. The limit also ends symbolic link loops.
const PATHS_MAX: usize = 1000;

pub(crate) fn is_dynamic_key(key: &str) -> bool {
    ["http", "tcp", "udp", "tls"].iter().any(|section| is_within(key, section))
}

/// Reads Traefik's dynamic options from `paths` with `reader`. The `usersfile` files that those options name are read with
/// `reference_reader`.
pub(crate) fn read(
    paths: &[String],
    reader: Reader<'_>,
    reference_reader: Reader<'_>,
    environment: &[String],
    migration_report: &mut Report,
) -> Options {
    let mut merged_config = Merged::default();
    let mut pending_paths = Vec::from_iter(paths.iter().rev().cloned());
    for _ in 0..PATHS_MAX {
        let Some(path) = pending_paths.pop() else { break };
        let extension = flat::extension(&path);
        let is_config_file = paths.contains(&path) || ["yml", "yaml", "toml"].contains(&extension.as_str());
        let fix_hint = "name copies of all dynamic files with --traefik-dynamic";
        match reader(&path) {
            Ok(Entry::Directory(names)) => {
                pending_paths.extend(names.iter().rev().map(|name| format!("{}/{name}", path.trim_end_matches('/'))));
            }
            Ok(_) if !is_config_file => {}
            // Ignore a read error only if the extension shows that the path is not Traefik configuration. Any other unreadable path is
            // reported, because it may be a directory of configuration files.
            Err(_) if !is_config_file && ["json", "pem", "key", "crt", "log"].contains(&extension.as_str()) => {}
            Ok(Entry::File(bytes)) => match parse(&path, &bytes, environment) {
                Ok(options) => merged_config.add(&path, options, migration_report),
                Err(reason) => migration_report.add_unread(&path, reason),
            },
            Ok(Entry::Missing) => migration_report.add_unread(&path, format!("{MISSING}; {fix_hint}")),
            Err(reason) => migration_report.add_unread(&path, format!("{reason}; {fix_hint}")),
        }
    }
    if let Some(path) = pending_paths.last() {
        migration_report.add_unread(path, format!("there are more than {PATHS_MAX} files and directories: name fewer"));
    }
    inline_users(&mut merged_config.options, reference_reader, migration_report);
    merged_config.options
}

fn parse(path: &str, bytes: &[u8], environment: &[String]) -> Result<Options, String> {
    flat::parse(path, &crate::template::render(&flat::decode(bytes)?, environment)?)
}

#[derive(Default)]
struct Merged {
    options: Options,
    /// The file that defines each router, middleware and so on.
    origins: BTreeMap<String, String>,
}

impl Merged {
    /// Adds the options of one file. If two files define the same router, middleware or service, their options are never combined.
    fn add(&mut self, path: &str, mut options: Options, report: &mut Report) {
        for section in ["routers", "middlewares", "services"] {
            if options.keys().any(|key| is_within(key, section)) {
                report.add(Severity::Warning, path, format!("its section {section} is not read: put it below http"));
            }
        }
        let had_options = !options.is_empty();
        options.retain(|key, _| is_dynamic_key(key));
        if had_options && options.is_empty() {
            return report.add(
                Severity::Warning,
                path,
                "it has no section http, tcp, udp or tls, so it adds no dynamic option",
            );
        }
        report.sources.push(path.to_owned());
        let mut duplicate_names = BTreeSet::new();
        for (key, value) in options {
            let parts = Vec::from_iter(key.split('.').take(3));
            if parts.len() < 3 && ["", "true"].contains(&value.as_str()) {
                // An empty section.
                continue;
            }
            if is_within(&key, "tls.certificates") {
                let message = "tls.certificates is not imported: put each chain and its key in a secret, and name it with \
                               tls=secret:NAME in a route of its host";
                report.add(Severity::Warning, path, message);
            } else if is_within(&key, "tls.stores") {
                let message = "tls.stores is not imported: put the default certificate and its key in a secret, and name it \
                               with `skep swarm update --proxy-fallback-cert`";
                report.add(Severity::Warning, path, message);
            } else if self.origins.entry(parts.join(".")).or_insert_with(|| path.to_owned()) == path {
                self.options.insert(key, value);
            } else {
                duplicate_names.insert(parts.join("."));
            }
        }
        // Traefik's names are case-sensitive, so if several files define a name, skep may not choose the same definition as Traefik.
        for (name, first_file) in self.origins.iter().filter(|(name, _)| duplicate_names.contains(*name)) {
            report.add_unread(path, format!("{name} is also defined in {first_file}: rename or remove one"));
        }
    }
}

/// Inlines the users of each `usersfile` option. If the file cannot be read, the option is left in place, so that the routers that use it
/// are rejected.
fn inline_users(options: &mut Options, reader: Reader<'_>, report: &mut Report) {
    for name in flat::children(options, "http.middlewares") {
        let [file_key, users_key] =
            ["usersfile", "users"].map(|key| format!("http.middlewares.{name}.basicauth.{key}"));
        let Some(path) = options.get(&file_key).filter(|path| !path.is_empty()).cloned() else { continue };
        let users = read_text(reader, &path).and_then(|text| {
            let lines = Vec::from_iter(text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#')));
            if lines.iter().any(|line| line.contains(',') || line.matches(':').count() != 1) {
                return Err("a line is not NAME:HASH".to_owned());
            }
            let inline_entries = options.get(&users_key).into_iter().flat_map(|list| list.split(',')).map(str::trim);
            // If a user is listed more than once, the last password applies.
            let all_users = lines.into_iter().chain(inline_entries).filter(|user| !user.is_empty());
            let by_name = BTreeMap::from_iter(all_users.map(|user| (user.split(':').next(), user)));
            Ok(Vec::from_iter(by_name.into_values()).join(","))
        });
        match users {
            Ok(users) => {
                options.remove(&file_key);
                options.insert(users_key, users);
                report.sources.push(path);
            }
            Err(reason) => {
                let message = format!("{reason}; list the users of the middleware {name} in its option `users`");
                report.add(Severity::Warning, &path, message);
            }
        }
    }
}
