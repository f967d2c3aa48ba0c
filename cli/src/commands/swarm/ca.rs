//! `swarm ca`: shows or rotates the swarm's root CA certificate.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt;
use skep_common::input;
use skep_engine::docker::swarm::ExternalCa;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::root::{NextRoot, Rotation};

use crate::args::swarm::Ca;
use crate::commands::service::converge::{StatusLines, format_progress_bar};
use crate::context::{self, Node};
use crate::format::output;

pub(super) fn show_or_rotate_ca(node: &Node, args: &Ca) -> Result<i32> {
    validate_ca_flags(args)?;
    let next_root = NextRoot {
        certificate: args.ca_cert.as_deref().map(read_pem_file).transpose()?,
        key: args.ca_key.as_deref().map(read_pem_file).transpose()?,
        external_cas: external_cas_if_any(&args.external_ca),
        node_cert_expiry_ns: args.cert_expiry,
    };
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        if args.rotate {
            swarm.rotate_root(&next_root).await?;
            if args.detach || !wait_for_ca_rotation(&swarm, args.quiet).await? || args.quiet {
                return Ok(0);
            }
        }
        output::print_line(swarm.root_certificate().await?.trim())?;
        Ok(0)
    })
}

/// Validates the flags by Docker's rules.
fn validate_ca_flags(args: &Ca) -> Result<()> {
    let flags = [
        ("ca-cert", args.ca_cert.is_some()),
        ("ca-key", args.ca_key.is_some()),
        ("cert-expiry", args.cert_expiry.is_some()),
        ("external-ca", !args.external_ca.is_empty()),
    ];
    if let Some((flag, _)) = flags.iter().find(|(_, is_set)| *is_set && !args.rotate) {
        bail!("`--{flag}` flag requires the `--rotate` flag to update the CA");
    }
    match (&args.ca_cert, &args.ca_key) {
        (None, None) if !args.external_ca.is_empty() => bail!(
            "rotating to an external CA requires the `--ca-cert` flag to specify the external CA's cert - to add an external \
             CA with the current root CA certificate, use the `update` command instead"
        ),
        (Some(_), None) if args.external_ca.is_empty() => {
            bail!("the --ca-cert flag requires that a --ca-key flag and/or --external-ca flag be provided as well")
        }
        (None, Some(_)) => bail!("the --ca-key flag requires that a --ca-cert flag be provided as well"),
        _ => Ok(()),
    }
}

/// The external CAs to set; `None` if no flag was given.
fn external_cas_if_any(external_cas: &[ExternalCa]) -> Option<Vec<ExternalCa>> {
    (!external_cas.is_empty()).then(|| external_cas.to_vec())
}

fn read_pem_file(path: &Path) -> Result<String> {
    input::read_text(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Shows the rotation's progress until it completes. Returns false if the user interrupts.
async fn wait_for_ca_rotation(swarm: &Swarm, quiet: bool) -> Result<bool> {
    let mut rotation_progress = swarm.follow_root_rotation();
    let mut status_lines = StatusLines::new(quiet);
    let mut ctrl_c_future = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        tokio::select! {
            // Cancel-safe: an update is either taken or still in the stream.
            progress = rotation_progress.next() => match progress {
                Some(progress) => show_rotation_progress(&mut status_lines, &progress?),
                None => return Ok(true),
            },
            // Cancel-safe: the future is pinned and resumes.
            _ = &mut ctrl_c_future => {
                output::print_line(
                    "Operation continuing in background.\n\
                     Use `skep node ls --format '{{.Hostname}} {{.TLSStatus}}'` to check progress."
                )?;
                return Ok(false);
            }
        }
    }
}

fn show_rotation_progress(status_lines: &mut StatusLines, rotation: &Rotation) {
    status_lines.set_line("desired root digest", &rotation.digest);
    // `label_padding` aligns the two progress bars, because the second bar's label is one letter shorter.
    for (name, label_padding, rotated_count) in
        [("  rotated TLS certificates", "", rotation.certificates), ("  rotated CA certificates", " ", rotation.roots)]
    {
        let progress_text = format!("{rotated_count}/{} nodes", rotation.nodes);
        let line = if status_lines.is_terminal() {
            format!("{label_padding}{} {progress_text}", format_progress_bar(rotated_count, rotation.nodes))
        } else {
            progress_text
        };
        status_lines.set_line(name, &line);
    }
    if !rotation.missing.is_empty() {
        let names = rotation.missing.join(", ");
        status_lines.set_line(
            "waiting for",
            &format!("{names} (start them again, or remove those that are lost for good with \"skep node rm\")"),
        );
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn invalid_swarm_ca_flags_are_rejected_with_docker_messages() {
        let file = || Some("x.pem".into());
        let refused = |args: Ca| validate_ca_flags(&args).unwrap_err().to_string();
        assert!(
            validate_ca_flags(&Ca::default()).is_ok()
                && validate_ca_flags(&Ca { rotate: true, ..Ca::default() }).is_ok()
        );
        assert_eq!(
            refused(Ca { ca_cert: file(), ..Ca::default() }),
            "`--ca-cert` flag requires the `--rotate` flag to update the CA"
        );
        let half = Ca { ca_cert: file(), rotate: true, ..Ca::default() };
        let expected = "the --ca-cert flag requires that a --ca-key flag and/or --external-ca flag be provided as well";
        assert_eq!(refused(half), expected);
        let external =
            |ca_cert| Ca { external_ca: vec![ExternalCa::default()], rotate: true, ca_cert, ..Ca::default() };
        assert!(refused(external(None)).starts_with("rotating to an external CA requires the `--ca-cert` flag"));
        assert!(validate_ca_flags(&external(file())).is_ok());
    }
}
