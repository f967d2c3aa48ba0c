//! `stack ls`, `stack services` and `stack ps`.

use anyhow::{Result, bail};
use serde_json::json;
use skep_common::names::natural_order;
use skep_engine::swarm::services::ListServices;
use skep_engine::swarm::services::tasks::ListTasks;
use skep_engine::swarm::stacks::{self, NAMESPACE};

use crate::args::stack::{List as Flags, Services, Tasks};
use crate::commands::service;
use crate::context::{self, Node};
use crate::format::output::List;
use crate::parse::filter;

/// Implements `skep stack ls`.
pub(super) fn list_stacks(node: &Node, args: &Flags) -> Result<i32> {
    let mut all_stacks =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.list_stacks().await?) })?;
    all_stacks.sort_by(|a, b| natural_order(&a.name, &b.name));
    let to_row = |stack: &stacks::Stack| json!({ "Name": stack.name, "Services": stack.services.to_string() });
    let rows = all_stacks.iter().map(to_row).collect();
    let stack_table = List { columns: &[("NAME", "Name"), ("SERVICES", "Services")], extra_columns: &[], rows };
    stack_table.print(args.format.as_deref(), None)?;
    Ok(0)
}

/// Implements `skep stack services`.
pub(super) fn list_stack_services(node: &Node, args: &Services) -> Result<i32> {
    let mut filters = filter::to_filters(&args.list.filter);
    filters.add("label", format!("{NAMESPACE}={}", args.stack));
    let request = ListServices { filters };
    request.check()?;
    let stack_services =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.list_services(&request).await?) })?;
    if stack_services.is_empty() {
        eprintln!("Nothing found in stack: {}", args.stack);
        return Ok(0);
    }
    service::list::print_service_table(&stack_services, &args.list)
}

/// Implements `skep stack ps`.
pub(super) fn list_stack_tasks(node: &Node, args: &Tasks) -> Result<i32> {
    let filters = filter::to_filters(&args.shown.list.filter);
    let tasks = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let services = swarm.list_services(&ListServices { filters: stacks::stack_filters(&args.stack) }).await?;
        let service_ids: Vec<String> = services.into_iter().map(|service| service.id).collect();
        if service_ids.is_empty() {
            // After removing a stack, scripts wait for `stack ps` to fail before they touch its volumes, so tasks that are still stopping
            // must be listed.
            let stopping_tasks = swarm.ending_tasks(&args.stack, filters).await?;
            if stopping_tasks.is_empty() {
                bail!("nothing found in stack: {}", args.stack);
            }
            return Ok(stopping_tasks);
        }
        Ok(swarm.list_tasks(&ListTasks { service_ids, filters, ..ListTasks::default() }).await?)
    })?;
    service::tasks::print_task_table(tasks, &args.shown)?;
    Ok(0)
}
