//! `skep route import-certs`: takes over the certificates in Traefik's `acme.json`.

use anyhow::{Context, Result, ensure};
use skep_engine::swarm::routes::{ACME_JSON_BYTES_MAX, CertificateOutcome};

use crate::context::{self, Node};
use crate::format::output;
use crate::remote;

pub(super) fn run(node: &Node, path: &str) -> Result<i32> {
    let file = remote::read_file(path, ACME_JSON_BYTES_MAX).with_context(|| format!("cannot read {path}"))?;
    let (mut has_usable_cert, mut has_failed) = (false, false);
    let print_outcome = |host: &str, outcome| {
        let outcome_label = match outcome {
            CertificateOutcome::Imported => "imported",
            CertificateOutcome::Unchanged => "the swarm already has this certificate or a better one",
            CertificateOutcome::Skipped(reason) => return eprintln!("WARNING: {host}: skipped: {reason}"),
            CertificateOutcome::Refused(reason) => {
                has_failed = true;
                return eprintln!("Error: {host}: {reason}");
            }
        };
        has_usable_cert = true;
        has_failed |= output::print_line(format!("{host}: {outcome_label}")).is_err();
    };
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        swarm.import_certificates(&file, print_outcome).await.with_context(|| format!("cannot import {path}"))
    })?;
    ensure!(has_usable_cert, "no certificate of {path} was imported");
    Ok(has_failed.into())
}
