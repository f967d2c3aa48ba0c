//! `skep alert …`: manages alert targets, silences and settings.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_common::duration::{SECOND_NS, display};
use skep_engine::swarm::Swarm;
use skep_engine::swarm::alerts::{
    AlertSettings, CreateAlertSilenceRequest, CreateAlertTargetRequest, UpdateAlertKindRequest,
};

use crate::args::alert::{Command, Create, List as ListFlags, Set, Settings, Silence, TargetCommand};
use crate::context::{self, Node};
use crate::failure::for_each_name_async;
use crate::format::output::{self, Column, List};

/// Runs an `alert` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        match command {
            Command::Kinds(flags) => list_kinds(&swarm, &flags).await?,
            Command::Set(args) => update_kind(&swarm, args).await?,
            Command::Settings(args) => update_and_print_settings(&swarm, args).await?,
            Command::Silence(args) => create_silence(&swarm, args).await?,
            Command::Silences(flags) => list_silences(&swarm, &flags).await?,
            Command::Target(TargetCommand::Create(args)) => create_target(&swarm, args).await?,
            Command::Target(TargetCommand::Ls(flags)) => list_targets(&swarm, &flags).await?,
            Command::Target(TargetCommand::Resume(args)) => {
                return for_each_name_async(&args.names, async |name| swarm.resume_alert_target(name).await).await;
            }
            Command::Target(TargetCommand::Rm(args)) => {
                return for_each_name_async(&args.names, async |name| swarm.remove_alert_target(name).await).await;
            }
            Command::Test(args) => {
                return for_each_name_async(&args.names, async |name| swarm.test_alert_target(name).await).await;
            }
            Command::Unsilence(args) => {
                return for_each_name_async(&args.ids, async |id| swarm.remove_alert_silence(id).await).await;
            }
        }
        Ok(0)
    })
}

async fn create_target(swarm: &Swarm, args: Create) -> Result<()> {
    let Create { format, heartbeat, releases, stack, url_secret, name } = args;
    let secret = url_secret.context("--url-secret is required: store the webhook's URL with `skep secret create`")?;
    let request = CreateAlertTargetRequest {
        name: name.clone(),
        secret,
        format,
        heartbeat_ns: heartbeat,
        stack,
        has_releases: releases,
    };
    swarm.create_alert_target(request).await?;
    output::print_line(name)
}

async fn create_silence(swarm: &Swarm, args: Silence) -> Result<()> {
    let require_single_value = |flag: &str, mut values: Vec<String>| {
        ensure!(values.len() <= 1, "a silence takes one --{flag}: create a silence for each");
        Ok(values.pop())
    };
    let request = CreateAlertSilenceRequest {
        kind: require_single_value("kind", args.kind)?,
        node: require_single_value("node", args.node)?,
        stack: require_single_value("stack", args.stack)?,
        service: require_single_value("service", args.service)?,
        all: args.all,
        duration_ns: args.duration,
        comment: args.comment.unwrap_or_default(),
    };
    output::print_line(swarm.create_alert_silence(request).await?)
}

async fn update_kind(swarm: &Swarm, Set { delay, reset, threshold, kind: alert_kind }: Set) -> Result<()> {
    ensure!(delay.is_some() || threshold.is_some() || reset, "nothing to change: use --delay, --threshold or --reset");
    swarm
        .update_alert_kind(UpdateAlertKindRequest { kind: alert_kind.clone(), delay_ns: delay, threshold, reset })
        .await?;
    output::print_line(alert_kind)
}

async fn update_and_print_settings(swarm: &Swarm, args: Settings) -> Result<()> {
    let settings_change = AlertSettings {
        group_interval_ns: args.group_interval,
        resolve_after_ns: args.resolve_after,
        repeat_interval_ns: args.repeat_interval,
        swarm_name: args.swarm_name,
    };
    if settings_change != AlertSettings::default() {
        swarm.update_alert_settings(settings_change).await?;
    }
    let settings = swarm.alert_config().await?.settings.unwrap_or_default();
    output::print(&format!(
        "Swarm name:      {}\nGroup interval:  {}\nResolve after:   {}\nRepeat interval: {}\n",
        settings.swarm_name(),
        display(settings.group_interval_ns()),
        display(settings.resolve_after_ns()),
        settings.repeat_interval_ns.filter(|ns| *ns > 0).map_or_else(|| "never".to_owned(), display),
    ))
}

async fn list_targets(swarm: &Swarm, flags: &ListFlags) -> Result<()> {
    let rows = swarm.alert_config().await?.targets.into_iter().map(|target| {
        json!({
            "Name": target.name,
            "Format": target.format,
            "Heartbeat": if target.heartbeat_ns > 0 { display(target.heartbeat_ns) } else { String::new() },
            "Stack": target.stack,
            "Releases": target.has_releases,
            "Secret": target.secret,
            "State": target.state,
            "Error": target.error,
        })
    });
    let columns = [
        ("NAME", "Name"),
        ("FORMAT", "Format"),
        ("HEARTBEAT", "Heartbeat"),
        ("STACK", "Stack"),
        ("RELEASES", "Releases"),
        ("SECRET", "Secret"),
        ("STATE", "State"),
        ("ERROR", "Error"),
    ];
    print_list(&columns, rows.collect(), flags)
}

async fn list_silences(swarm: &Swarm, flags: &ListFlags) -> Result<()> {
    let rows = swarm.alert_config().await?.silences.into_iter().map(|silence| {
        json!({
            "ID": silence.id,
            "Matches": if silence.selectors.is_empty() { "all".to_owned() } else { silence.selectors.join(",") },
            "EndsIn": display(silence.remaining_ns / SECOND_NS * SECOND_NS),
            "Comment": silence.comment,
        })
    });
    let columns = [("ID", "ID"), ("MATCHES", "Matches"), ("ENDS IN", "EndsIn"), ("COMMENT", "Comment")];
    print_list(&columns, rows.collect(), flags)
}

async fn list_kinds(swarm: &Swarm, flags: &ListFlags) -> Result<()> {
    let rows = swarm.alert_config().await?.kinds.into_iter().map(|alert_kind| {
        let threshold = alert_kind.threshold.map(|value| format!("{value} {}", alert_kind.unit)).unwrap_or_default();
        json!({ "Kind": alert_kind.name, "Delay": display(alert_kind.delay_ns), "Threshold": threshold })
    });
    print_list(&[("KIND", "Kind"), ("DELAY", "Delay"), ("THRESHOLD", "Threshold")], rows.collect(), flags)
}

fn print_list(columns: &[Column], rows: Vec<Value>, flags: &ListFlags) -> Result<()> {
    let quiet_field = columns.first().filter(|_| flags.quiet).map(|(_, field)| *field);
    List { columns, extra_columns: &[], rows }.print(flags.format.as_deref(), quiet_field)
}
