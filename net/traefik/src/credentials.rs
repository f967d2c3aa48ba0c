//! Keeps credentials out of the store and off the screen. Keys always stay, so that their options are still reported.

use crate::load::Configuration;

const REMOVED: &str = "<removed>";

impl Configuration {
    /// Removes the values that skep has no use for, and that may be credentials.
    pub(crate) fn remove_unused_values(&mut self) {
        let unused_static = self.static_options.iter_mut().filter(|(key, _)| !is_used_static(key));
        let unused_dynamic = self.dynamic_options.iter_mut().filter(|(key, value)| is_unused_credential(key, value));
        for (_, value) in unused_static.chain(unused_dynamic) {
            if !["", "true", "false"].contains(&value.to_ascii_lowercase().as_str()) {
                REMOVED.clone_into(value);
            }
        }
    }

    /// A copy for display, without password hashes, the values of request headers, and URLs with a user or a query.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let mut redacted_config = self.clone();
        for (key, value) in &mut redacted_config.dynamic_options {
            let is_private_url = key.ends_with(".address") && value.contains(['@', '?']);
            if is_private_url || key.contains(".basicauth.users") || key.contains(".customrequestheaders.") {
                "<hidden>".clone_into(value);
            }
        }
        redacted_config
    }
}

fn is_used_static(key: &str) -> bool {
    match key.split(['.', '[']).collect::<Vec<_>>()[..] {
        ["entrypoints", _, "auth", ..] | ["entrypoints", _, "tls", "certificates" | "defaultcertificate", ..] => false,
        ["docker", "tls" | "endpoint", ..] => false,
        ["docker" | "constraints" | "defaultentrypoints" | "insecureskipverify", ..] => true,
        ["providers", "docker" | "swarm", "tls" | "endpoint" | "username" | "password", ..] => false,
        ["providers", "docker" | "swarm" | "file", ..] => true,
        ["entrypoints" | "core" | "serverstransport" | "skep" | "ping", ..] => true,
        ["certificatesresolvers", _, "acme", "eab", ..] => false,
        ["certificatesresolvers", ..] => true,
        _ => false,
    }
}

fn is_unused_credential(key: &str, value: &str) -> bool {
    match key.split(['.', '[']).collect::<Vec<_>>()[..] {
        _ if value.contains("PRIVATE KEY-----") => true,
        [_, "middlewares", _, "plugin" | "digestauth", ..] | [_, "middlewares", _, "ratelimit", "redis", ..] => true,
        [_, "services", _, _, "healthcheck", "headers", ..] => true,
        [_, "services", .., "url"] => value.contains('@'),
        _ => false,
    }
}
