//! `swarm join-token`.

use anyhow::{Result, bail};
use serde_json::json;
use skep_engine::docker;
use skep_engine::swarm::tokens::{Token, TokenLimits};
use skep_engine::swarm::{JoinInfo, Role};

use super::format_join_instructions;
use crate::args::swarm::{JoinToken, ListTokens, RemoveTokens, TokenCommand};
use crate::context::{self, Node};
use crate::failure;
use crate::format::human;
use crate::format::output::{self, List};

pub(super) fn run_join_token_command(node: &Node, args: &JoinToken) -> Result<i32> {
    match &args.command {
        Some(TokenCommand::Ls(args)) => list_limited_tokens(node, args),
        Some(TokenCommand::Rm(args)) => remove_limited_tokens(node, args),
        None => print_join_token(node, args),
    }
}

fn print_join_token(node: &Node, args: &JoinToken) -> Result<i32> {
    let role_name = args.role.as_deref().unwrap_or_default();
    let role = Role::from_name(role_name)?;
    let limits = TokenLimits { expires_ns: args.expires, uses: args.uses };
    let has_token_limits = limits != TokenLimits::default();
    if has_token_limits && args.rotate {
        bail!("conflicting options: --rotate cannot be combined with --expires or --uses");
    }
    let JoinInfo { token, address } = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        if args.rotate && swarm.limited_tokens().await?.iter().any(|token| token.role == role) {
            eprintln!("The {role_name} tokens with limits stay valid: `skep swarm join-token ls` lists them.");
        }
        Ok(if has_token_limits {
            swarm.create_limited_token(role, limits).await?
        } else {
            swarm.join_info(role, args.rotate).await?
        })
    })?;
    if args.quiet {
        output::print_line(token)?;
        return Ok(0);
    }
    if args.rotate {
        output::print(&format!("Successfully rotated {role_name} join token.\n\n"))?;
    }
    output::print(&format!("{}\n", format_join_instructions(role_name, &token, &address)))?;
    Ok(0)
}

fn list_limited_tokens(node: &Node, args: &ListTokens) -> Result<i32> {
    let tokens = context::block_on_current_thread(async { Ok(node.engine().swarm().await?.limited_tokens().await?) })?;
    let token_table = List {
        columns: &[("ID", "ID"), ("ROLE", "Role"), ("EXPIRES", "Expires"), ("USES LEFT", "UsesLeft")],
        extra_columns: &[("TOKEN", "Token")],
        rows: tokens.iter().map(token_table_row).collect(),
    };
    token_table.print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}

fn token_table_row(token: &Token) -> serde_json::Value {
    let expiry_text = token.expires_at.as_deref().and_then(docker::parse_json_time).map(human::format_local_time);
    json!({
        "ID": token.id,
        "Role": token.role.word(),
        "Expires": expiry_text.unwrap_or_else(|| "never".to_owned()),
        "UsesLeft": token.uses_left.map_or_else(|| "unlimited".to_owned(), |remaining| remaining.to_string()),
        "Token": token.token,
    })
}

fn remove_limited_tokens(node: &Node, args: &RemoveTokens) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        failure::for_each_name_async(&args.ids, async |id| swarm.remove_limited_token(id).await).await
    })
}
