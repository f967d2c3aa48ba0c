//! The `tls` section of a router or an entrypoint, and the TLS options that it names.

use std::collections::BTreeMap;

use super::labels::{Labels, TEXT};
use crate::error::{Error, Result, bail, error};
use crate::{HostMatch, values};

const FIXED_PARAMETERS: &str = "the proxy speaks TLS 1.2 and 1.3 with its own ciphers";

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct RouterTls {
    pub(super) resolver: Option<String>,
    pub(super) domains: Vec<HostMatch>,
    /// The name of the set of TLS options; `None` for the default options.
    options: Option<String>,
}

impl RouterTls {
    /// Reads a `tls` section; `None` if TLS is off.
    pub(super) fn read(mut labels: Labels) -> Result<Option<Self>> {
        let is_enabled = labels.is_enabled()?;
        let to_lowercase = |text: &str| Ok(text.to_ascii_lowercase());
        let mut tls = Self {
            resolver: labels.optional("certresolver", to_lowercase)?,
            options: labels
                .optional("options", to_lowercase)?
                .filter(|name| !matches!(&**name, "default" | "default@file")),
            domains: Vec::new(),
        };
        for (key, names) in Vec::from_iter(labels.values.extract_if(.., |key, _| key.starts_with("domains["))) {
            for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
                match values::host(name) {
                    Ok(host) => tls.domains.push(host),
                    Err(error) => labels.warn(&key, error.context("it gets no certificate")),
                }
            }
        }
        labels.finish()?;
        Ok(is_enabled.then_some(tls))
    }
}

/// The named sets of TLS options in Traefik's files. A set that skep cannot enforce has the reason as its value.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct TlsOptions(BTreeMap<String, Option<Error>>);

impl TlsOptions {
    pub(super) fn read(labels: Labels) -> Self {
        Self(labels.children().into_iter().map(|(name, option_set)| (name, check_set(option_set).err())).collect())
    }

    /// Returns an error if the Traefik TLS options for this router require a check that skep's proxy cannot perform, such as client
    /// certificates. The `default` options are always checked too, because Traefik falls back to them when routers for one host name
    /// different options.
    pub(super) fn restriction(&self, tls: &RouterTls) -> Option<&Error> {
        let names = tls.options.iter().map(|name| name.trim_end_matches("@file")).chain(["default"]);
        names.filter_map(|name| self.0.get(name)).flatten().next()
    }

    pub(super) fn check_defined(&self, tls: &RouterTls, is_in_file: bool) -> Result<()> {
        let Some(name) = &tls.options else { return Ok(()) };
        if !name.strip_suffix("@file").or(is_in_file.then_some(name)).is_some_and(|name| self.0.contains_key(name)) {
            bail!(
                "the tls.options {name:?} are unknown, and may require client certificates: name them as NAME@file, and \
                 give their file to `skep route import`"
            );
        }
        Ok(())
    }
}

/// Reports the TLS handshake parameters, which do not affect which clients are admitted.
pub(super) fn report_parameters(option_set: &mut Labels) {
    option_set.accept_default("minversion", "VersionTLS12");
    option_set.accept_default("maxversion", "VersionTLS13");
    option_set.accept_default("snistrict", "false");
    option_set.no_effect(
        &["minversion", "maxversion", "ciphersuites", "curvepreferences", "alpnprotocols"],
        FIXED_PARAMETERS,
    );
    option_set.no_effect(&["preferserverciphersuites", "disablesessiontickets"], FIXED_PARAMETERS);
    option_set.no_effect(&["snistrict"], "a client that names no known host gets the fallback certificate");
}

fn check_set(mut option_set: Labels) -> Result<()> {
    option_set.ignore(&[""]);
    report_parameters(&mut option_set);
    let mut client_auth_options = option_set.subtree("clientauth");
    match client_auth_options.optional("clientauthtype", TEXT)?.as_deref() {
        Some("NoClientCert") => {}
        None if client_auth_options.is_empty() => {}
        Some("RequestClientCert") => client_auth_options.warn("", "the proxy asks for no client certificate"),
        _ => {
            let error =
                error!("the proxy cannot check client certificates: publish the port, and check them in the service");
            return Err(client_auth_options.error("", error));
        }
    }
    option_set.finish()
}
