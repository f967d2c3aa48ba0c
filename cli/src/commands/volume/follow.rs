//! Waits for the operations that the managers run, and prints their progress and notes.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::volumes::{Operation, Outcome, StartOperationRequest};

use crate::args::volume::OperationFlags;
use crate::context::{self, Node};
use crate::format::{human, output};

/// Prints each note on a line of standard error.
pub(in crate::commands) fn print_notes(notes: &[String]) {
    notes.iter().for_each(|note| eprintln!("{note}"));
}

/// Waits for volume operations and prints their progress, according to the command's flags.
pub(in crate::commands) struct Follower<'a> {
    flags: &'a OperationFlags,
    /// The notes already printed, tracked because an operation's message repeats its notes in every phase.
    printed: BTreeSet<String>,
}

impl<'a> Follower<'a> {
    pub(in crate::commands) fn new(flags: &'a OperationFlags) -> Self {
        Self { flags, printed: BTreeSet::new() }
    }

    /// Starts and follows the operations of a request. `print_result` is called for each operation that completes.
    pub(in crate::commands) fn run(
        mut self,
        node: &Node,
        request: StartOperationRequest,
        print_result: impl Fn(&Outcome) -> Result<()>,
    ) -> Result<i32> {
        let request = StartOperationRequest { timeout_ns: self.flags.timeout.unwrap_or_default(), ..request };
        context::block_on(async {
            let swarm = node.engine().swarm().await?;
            let mut errors = Vec::new();
            for id in swarm.start_volume_operation(request).await? {
                let Some(operation_outcome) = self.follow(&swarm, &id).await.transpose() else { continue };
                match operation_outcome
                    .and_then(|operation_outcome| Ok(operation_outcome.check().map(|()| operation_outcome)?))
                {
                    Ok(operation_outcome) => print_result(&operation_outcome)?,
                    Err(error) => errors.push(format!("{error:#}")),
                }
                self.printed.clear();
            }
            ensure!(errors.is_empty(), errors.join("\n"));
            Ok(0)
        })
    }

    /// Waits for the volume operation to complete or fail. With `--detach`, prints its ID and returns `None`.
    pub(in crate::commands) async fn follow(&mut self, swarm: &Swarm, id: &str) -> Result<Option<Outcome>> {
        if self.flags.detach {
            output::print_line(id)?;
            return Ok(None);
        }
        let outcome = swarm.wait_for_volume_operation(id, |operation| self.print_progress(operation)).await?;
        if outcome.is_complete {
            self.print_note(&outcome.operation.message);
        }
        Ok(Some(outcome))
    }

    /// Prints the semicolon-separated parts of `message` that have not been printed yet.
    pub(super) fn print_note(&mut self, message: &str) {
        let text = self.take_new_parts(message);
        if !text.is_empty() {
            eprintln!("{text}");
        }
    }

    fn take_new_parts(&mut self, message: &str) -> String {
        Vec::from_iter(message.split("; ").filter(|part| self.printed.insert((*part).to_owned()))).join("; ")
    }

    fn print_progress(&mut self, Operation { kind, volume, node, destination, state, message, bytes, .. }: &Operation) {
        if self.flags.quiet {
            return;
        }
        let operation_label = match volume.is_empty() {
            true => format!("{kind} of {destination}"),
            false => format!("{volume}, {node} to {destination}"),
        };
        let size = if *bytes == 0 { String::new() } else { format!(" ({})", human::size(*bytes as f64, 4)) };
        let message = self.take_new_parts(message);
        eprintln!("{operation_label}: {state}{size}{}{message}", if message.is_empty() { "" } else { ": " });
    }
}
