//! `service rm`.

use anyhow::Result;

use crate::args::service::Remove;
use crate::context::{self, Node};
use crate::failure;

/// Implements `skep service rm`.
pub(crate) fn remove_services(node: &Node, args: &Remove) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut warnings = Vec::new();
        let remove =
            async |name: &str| swarm.remove_service(name).await.map(|new_warnings| warnings.extend(new_warnings));
        let result = failure::for_each_name_async(&args.services, remove).await;
        warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
        result
    })
}
