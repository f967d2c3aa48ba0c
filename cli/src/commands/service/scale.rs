//! `service scale`.

use std::num::IntErrorKind;

use anyhow::{Result, bail};

use super::converge;
use crate::args::service::Scale;
use crate::context::{self, Node};
use crate::failure::{self, Failure};
use crate::format::output;

/// Implements `skep service scale`.
pub(crate) fn scale_services(node: &Node, args: &Scale) -> Result<i32> {
    let mut scale_targets = Vec::new();
    for text in &args.services {
        let Some((name, count)) = text.split_once('=') else {
            let message = format!("invalid scale specifier '{text}'.\nSee 'skep service scale --help'.");
            return Err(Failure { message, code: 1 }.into());
        };
        match count.parse::<u64>() {
            Ok(count) => scale_targets.push((name, count)),
            Err(error) => {
                let reason = match error.kind() {
                    IntErrorKind::PosOverflow => "value out of range",
                    _ => "invalid syntax",
                };
                bail!("{name}: invalid replicas value {count}: strconv.ParseUint: parsing {count:?}: {reason}");
            }
        }
    }
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut scaled_services = Vec::new();
        let mut exit_code = 0;
        for (name, replicas) in scale_targets {
            match swarm.scale_service(name, replicas).await {
                Ok(changed_service) => {
                    output::print_line(format!("{name} scaled to {replicas}"))?;
                    changed_service.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
                    scaled_services.push(changed_service.id);
                }
                Err(error) => {
                    eprintln!("{}", failure::to_printable_failure(&error.into()).message);
                    exit_code = 1;
                }
            }
        }
        let options = converge::WaitOptions::without_deploy(false, &args.limits);
        converge::wait_unless_detached(&swarm, &scaled_services, args.detach, options).await?;
        Ok(exit_code)
    })
}
