//! The secrets that the proxy's options name.

use skep_cluster_api::ProxyOptions;

/// The purpose for which a proxy option uses a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionSecret {
    FallbackCertificate,
    DnsProvider,
    AccountBinding,
}

impl OptionSecret {
    /// The name of each secret that the proxy's options refer to, with what it is used for.
    pub fn all(options: &ProxyOptions) -> impl Iterator<Item = (&str, Self)> {
        let fixed_secrets =
            [(&*options.fallback_cert_secret, Self::FallbackCertificate), (&*options.eab_secret, Self::AccountBinding)];
        let solvers = options.dns_solvers.iter().map(|solver| (&*solver.secret, Self::DnsProvider));
        solvers.chain(fixed_secrets).filter(|(name, _)| !name.is_empty())
    }

    /// What the proxy's options use the secret `name` for.
    pub fn uses_of(options: &ProxyOptions, name: &str) -> impl Iterator<Item = Self> {
        Self::all(options).filter(move |(secret_name, _)| *secret_name == name).map(|(_, secret_role)| secret_role)
    }

    pub fn flag(self) -> &'static str {
        match self {
            Self::FallbackCertificate => "--proxy-fallback-cert",
            Self::DnsProvider => "--acme-dns",
            Self::AccountBinding => "--acme-eab",
        }
    }

    pub fn is_for_managers_only(self) -> bool {
        self != Self::FallbackCertificate
    }
}

/// Refuses a secret that must not reach a task, a proxy or a worker's backup.
pub fn check_may_leave_managers(options: &ProxyOptions, name: &str) -> Result<(), String> {
    OptionSecret::uses_of(options, name).find(|secret_role| secret_role.is_for_managers_only()).map_or(
        Ok(()),
        |secret_role| {
            Err(format!(
                "secret {name} holds the credentials of {}, which only managers may have: use another secret",
                secret_role.flag()
            ))
        },
    )
}
