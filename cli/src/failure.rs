//! Error messages and exit codes of failed commands.

use std::fmt;
use std::time::Duration;

use skep_common::parallel;

use crate::context::{self, Node};

/// How many containers are processed concurrently.
const CONCURRENCY: usize = 50;
/// How long an error message waits for the swarm to supply a hint.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

/// An error with a custom message or exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The complete message to print. Empty if it has already been printed.
    pub message: String,
    /// The command's exit code.
    pub code: i32,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// Converts an error of `run` or `create` to `skep: …`, a hint, and Docker's exit code 125, 126 or 127.
pub(crate) fn to_run_command_failure(command: &str, error: &anyhow::Error) -> anyhow::Error {
    if error.is::<Failure>() {
        return Failure { message: error.to_string(), code: to_printable_failure(error).code }.into();
    }
    let cause = error.chain().find_map(as_runtime_error);
    let code = match cause {
        // These errors are about another container, whose network or volumes were requested. The container that the command targets was
        // therefore not created or not started.
        Some(
            skep_runtime::Error::NoSuchContainer(_)
            | skep_runtime::Error::NotRunning(_)
            | skep_runtime::Error::Paused(..)
            | skep_runtime::Error::Restarting(_),
        )
        | None => 125,
        Some(cause) => cause.exit_code(),
    };
    let message = format!("skep: {}\n\nRun 'skep {command} --help' for more information", format_error_chain(error));
    Failure { message, code }.into()
}

/// Adds a line to "No such container" if this node is a manager and a service has that name.
pub(crate) fn add_service_hint(node: &Node, error: anyhow::Error) -> anyhow::Error {
    let name = match error.chain().find_map(as_runtime_error) {
        Some(skep_runtime::Error::NoSuchContainer(name)) => Some(name.clone()),
        _ => None,
    };
    let Some(name) = name.filter(|name| node.engine().is_in_swarm() && is_service(node, name)) else { return error };
    let Failure { message, code } = to_printable_failure(&error);
    let hint = format!("{name} is a service: use 'skep service', for example 'skep service logs {name}'");
    Failure { message: format!("{message}\n{hint}"), code }.into()
}

fn is_service(node: &Node, name: &str) -> bool {
    let service_lookup = async {
        let swarm = node.engine().swarm().await?;
        let service = swarm.service(name).await?;
        anyhow::Ok(service.name() == name)
    };
    context::block_on_current_thread(async { tokio::time::timeout(HINT_TIMEOUT, service_lookup).await? })
        .unwrap_or(false)
}

/// The kind of the engine error in the chain, if any.
pub(crate) fn engine_error_kind(error: &anyhow::Error) -> Option<skep_engine::ErrorKind> {
    error.chain().find_map(|cause| cause.downcast_ref::<skep_engine::Error>()).map(skep_engine::Error::kind)
}

fn as_runtime_error<'a>(cause: &'a (dyn std::error::Error + 'static)) -> Option<&'a skep_runtime::Error> {
    match cause.downcast_ref::<skep_engine::Error>() {
        Some(engine_error) => engine_error.downcast_ref(),
        None => cause.downcast_ref(),
    }
}

/// Converts an error to the failure to print.
pub(crate) fn to_printable_failure(error: &anyhow::Error) -> Failure {
    match error.downcast_ref::<Failure>() {
        Some(failure) => Failure { message: failure.message.clone(), code: failure.code },
        None => Failure { message: format!("Error: {}", format_error_chain(error)), code: 1 },
    }
}

/// An error and its causes on one line, omitting causes that the text already contains.
pub(crate) fn format_error_chain(error: &anyhow::Error) -> String {
    skep_engine::error::chain_of(error.as_ref())
}

/// Like [`for_each_name`], for async swarm operations. Prints each name that succeeded.
pub(crate) async fn for_each_name_async(
    names: &[String],
    mut action: impl AsyncFnMut(&str) -> skep_engine::error::Result<()>,
) -> anyhow::Result<i32> {
    let mut exit_code = 0;
    for name in names {
        match action(name).await {
            Ok(()) => crate::format::output::print_line(name)?,
            Err(error) => {
                eprintln!("{}", to_printable_failure(&error.into()).message);
                exit_code = 1;
            }
        }
    }
    Ok(exit_code)
}

/// Runs `action` on each name and prints its result. Continues after errors, and then returns exit code 1.
pub(crate) fn for_each_name<'a, T: AsRef<str> + 'a>(
    names: impl IntoIterator<Item = &'a T>,
    mut action: impl FnMut(&str) -> anyhow::Result<String>,
) -> anyhow::Result<i32> {
    let mut exit_code = 0;
    for name in names {
        exit_code = exit_code.max(print_outcome(action(name.as_ref()))?);
    }
    Ok(exit_code)
}

/// Like [`for_each_name`], with the same concurrency as the Docker CLI, so that a slow container does not delay the others.
pub(crate) fn for_each_name_parallel(
    names: &[String],
    action: &(dyn Fn(&str) -> anyhow::Result<String> + Sync),
) -> anyhow::Result<i32> {
    let mut exit_result = Ok(0);
    parallel::each(
        names,
        CONCURRENCY,
        |name| action(name),
        |action_result| {
            if let Ok(previous_code) = exit_result {
                exit_result = print_outcome(action_result).map(|code| code.max(previous_code));
            }
        },
    );
    exit_result
}

/// Prints a result or its error, and returns the exit code.
fn print_outcome(result: anyhow::Result<String>) -> anyhow::Result<i32> {
    match result {
        Ok(line) if line.is_empty() => Ok(0),
        Ok(line) => crate::format::output::print_line(line).map(|()| 0),
        Err(error) => {
            eprintln!("{}", to_printable_failure(&error).message);
            Ok(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_exits_125_when_a_referenced_container_is_missing() {
        let missing = skep_runtime::Error::NoSuchContainer("nono".to_owned());
        let failed = to_run_command_failure("run", &missing.into());
        assert_eq!(to_printable_failure(&failed).code, 125);
        assert!(failed.to_string().contains("No such container: nono"), "{failed}");
    }

    #[test]
    fn error_chain_omits_repeated_causes() {
        let error = anyhow::anyhow!("no such file").context("cannot read /x").context("cannot read /x: no such file");
        assert_eq!(format_error_chain(&error), "cannot read /x: no such file");
        let error = anyhow::anyhow!("inner").context("outer");
        assert_eq!(to_printable_failure(&error).message, "Error: outer: inner");
    }
}
