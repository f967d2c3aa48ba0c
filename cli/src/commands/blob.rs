//! `skep secret …` and `skep config …`.

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::{Value, json};
use skep_common::input;
use skep_engine::docker;
use skep_engine::docker::blob::{Blob, BlobSpec, Data};
use skep_engine::docker::mount::Driver;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::blobs::{BlobKind, ListBlobs, NewVersion, UsedVersion};

use super::inspect::print_objects;
use super::service::converge;
use crate::args::blob::{Command, Kind};
use crate::args::config::Config;
use crate::args::secret::Secret;
use crate::args::{ListFlags, ProgressFlags};
use crate::context::{self, Node};
use crate::failure::{self, for_each_name};
use crate::format::human;
use crate::format::output::{self, List};
use crate::parse::{env, filter};

/// Runs a `secret` subcommand.
pub(super) fn run_secret_command(node: &Node, command: Command<Secret>) -> Result<i32> {
    run_secret_or_config_command(node, BlobKind::Secret, command, |args| {
        if args.driver.is_some() && args.file.is_some() {
            bail!("When using secret driver secret data must be empty");
        }
        let data = match args.driver {
            Some(_) => None,
            None => Some(read_payload(BlobKind::Secret, args.file.as_deref().unwrap_or_default())?),
        };
        let spec = build_blob_spec(args.name, &args.label, args.template_driver);
        Ok(BlobSpec { driver: args.driver.map(driver_from_name), data, ..spec })
    })
}

/// Runs a `config` subcommand.
pub(super) fn run_config_command(node: &Node, command: Command<Config>) -> Result<i32> {
    run_secret_or_config_command(node, BlobKind::Config, command, |args| {
        let read_error_message = || format!("error reading content from {}", human::quote_like_go(&args.file));
        let data = Some(read_payload(BlobKind::Config, &args.file).with_context(read_error_message)?);
        Ok(BlobSpec { data, ..build_blob_spec(args.name, &args.label, args.template_driver) })
    })
}

fn run_secret_or_config_command<K: Kind>(
    node: &Node,
    kind: BlobKind,
    command: Command<K>,
    build_spec: impl FnOnce(K::Create) -> Result<BlobSpec>,
) -> Result<i32> {
    match command {
        Command::Create(args) => create_secret_or_config(node, kind, &build_spec(args)?),
        Command::History(args) => print_version_history(node, kind, &args.name, args.format.as_deref(), args.quiet),
        Command::Inspect(args) => {
            inspect_secrets_or_configs(node, kind, &args.names, args.format.as_deref(), args.pretty)
        }
        Command::Ls(args) => list_secrets_or_configs(node, kind, &args.list),
        Command::Rm(args) => remove_secrets_or_configs(node, kind, &args.names),
        Command::Rollback(args) => change_version_and_wait(node, &args.name, &args.progress, async |swarm| {
            Ok(swarm.roll_back_blob(kind, &args.name, args.version).await?)
        }),
        Command::Update(args) => {
            let data = read_payload(kind, &args.file)?;
            change_version_and_wait(node, &args.name, &args.progress, async |swarm| {
                Ok(swarm.update_blob(kind, &args.name, &data, args.on_change.as_deref()).await?)
            })
        }
    }
}

fn driver_from_name(name: String) -> Driver {
    Driver { name: Some(name), options: None }
}

fn build_blob_spec(name: String, labels: &[String], template_driver: Option<String>) -> BlobSpec {
    let templating = template_driver.filter(|name| !name.is_empty()).map(driver_from_name);
    BlobSpec { name: Some(name), labels: Some(env::key_values_to_map(labels)), templating, ..BlobSpec::default() }
}

/// Reads a file or stdin.
fn read_payload(kind: BlobKind, file: &str) -> Result<Data> {
    let limit = kind.bytes_max();
    let (data, source) = match file {
        "" => bail!("{kind} file is required: name a file, or - for standard input"),
        "-" => (input::read(std::io::stdin(), limit), "STDIN"),
        path => (crate::remote::read_file(path, limit), path),
    };
    let data = data.with_context(|| format!("error reading from {source}"))?;
    if data.is_empty() {
        return Err(anyhow!("error reading from {source}: data is empty"));
    }
    Ok(Data(data))
}

fn create_secret_or_config(node: &Node, kind: BlobKind, spec: &BlobSpec) -> Result<i32> {
    let created_id =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.create_blob(kind, spec).await?) })?;
    output::print_line(created_id)?;
    Ok(0)
}

/// Switches a secret or config to another version, and waits for the affected services to converge.
fn change_version_and_wait(
    node: &Node,
    name: &str,
    flags: &ProgressFlags,
    change_version: impl AsyncFnOnce(&Swarm) -> Result<NewVersion>,
) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let new_version = change_version(&swarm).await?;
        output::print_line(name)?;
        let options =
            converge::WaitOptions { strict: true, ..converge::WaitOptions::without_deploy(flags.quiet, &flags.limits) };
        converge::wait_unless_detached(&swarm, &new_version.services, flags.detach, options).await?;
        Ok(0)
    })
}

fn print_version_history(node: &Node, kind: BlobKind, name: &str, format: Option<&str>, quiet: bool) -> Result<i32> {
    let versions = context::block_on_current_thread(async {
        Ok(node.engine().swarm().await?.list_content_versions(kind, name).await?)
    })?;
    let now = jiff::Timestamp::now();
    let to_row = |version_usage: &UsedVersion| {
        json!({
            "Version": version_usage.version.number.to_string(),
            "CreatedAt": docker::parse_json_time(&version_usage.version.created_at).map(|created| human::format_time_ago(created, now)).unwrap_or_default(),
            "Current": if version_usage.is_in_force { "*" } else { "" },
            "Services": version_usage.services.join(","),
        })
    };
    let columns = [("VERSION", "Version"), ("CREATED", "CreatedAt"), ("CURRENT", "Current"), ("SERVICES", "Services")];
    let list = List { columns: &columns, extra_columns: &[], rows: versions.iter().map(to_row).collect() };
    list.print(format, quiet.then_some("Version"))?;
    Ok(0)
}

/// A secret or config as Docker's inspect JSON.
pub(super) fn inspect_json(node: &Node, kind: BlobKind, name: &str) -> Result<Value> {
    Ok(serde_json::to_value(fetch_secret_or_config(node, kind, name)?)?)
}

fn fetch_secret_or_config(node: &Node, kind: BlobKind, name: &str) -> Result<Blob> {
    context::block_on_current_thread(async { Ok(node.engine().swarm().await?.get_secret_or_config(kind, name).await?) })
}

fn inspect_secrets_or_configs(
    node: &Node,
    kind: BlobKind,
    names: &[String],
    format: Option<&str>,
    pretty: bool,
) -> Result<i32> {
    if !pretty {
        return print_objects(names, format, |name| inspect_json(node, kind, name));
    }
    if output::non_empty_format(format).is_some() {
        bail!("--format is incompatible with human friendly format");
    }
    for_each_name(names, |name| Ok(format_pretty(kind, &fetch_secret_or_config(node, kind, name)?)))
}

/// Formats a secret or config for `inspect --pretty`.
fn format_pretty(kind: BlobKind, secret_or_config: &Blob) -> String {
    let format_time = |text: &str| docker::parse_json_time(text).map(human::format_local_time).unwrap_or_default();
    let labels = secret_or_config.spec.labels.iter().flatten().map(|(key, value)| match value.as_str() {
        "" => format!("\n - {key}"),
        value => format!("\n - {key}={value}"),
    });
    let labels: String = labels.collect();
    let labels = if labels.is_empty() { labels } else { format!("\nLabels:{labels}") };
    let (id, name) = (&secret_or_config.id, secret_or_config.name());
    let (created_at, updated_at) =
        (format_time(&secret_or_config.created_at), format_time(&secret_or_config.updated_at));
    match kind {
        BlobKind::Secret | BlobKind::Login => format!(
            "ID:              {id}\nName:              {name}{labels}\nDriver:            \n\
             Created at:        {created_at}\nUpdated at:        {updated_at}"
        ),
        BlobKind::Config => {
            let data = secret_or_config.spec.data.clone().unwrap_or_default().0;
            format!(
                "ID:\t\t\t{id}\nName:\t\t\t{name}{labels}\nCreated at:            \t{created_at}\n\
                 Updated at:            \t{updated_at}\nData:\n{}",
                String::from_utf8_lossy(&data)
            )
        }
    }
}

fn list_secrets_or_configs(node: &Node, kind: BlobKind, args: &ListFlags) -> Result<i32> {
    let request = ListBlobs { filters: filter::to_filters(&args.filter) };
    request.check()?;
    let secrets_or_configs =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.list_blobs(kind, &request).await?) })?;
    let [id_column, name_column, created_column, updated_column] =
        [("ID", "ID"), ("NAME", "Name"), ("CREATED", "CreatedAt"), ("UPDATED", "UpdatedAt")];
    let columns = match kind {
        BlobKind::Secret | BlobKind::Login => {
            vec![id_column, name_column, ("DRIVER", "Driver"), created_column, updated_column]
        }
        BlobKind::Config => vec![id_column, name_column, created_column, updated_column],
    };
    let rows = secrets_or_configs.iter().map(|object| build_table_row(kind, object)).collect();
    let list = List { columns: &columns, extra_columns: &[("LABELS", "Labels")], rows };
    list.print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}

fn build_table_row(kind: BlobKind, secret_or_config: &Blob) -> Value {
    let now = jiff::Timestamp::now();
    let format_age = |text: &str| {
        docker::parse_json_time(text).map(|timestamp| human::format_time_ago(timestamp, now)).unwrap_or_default()
    };
    let labels = secret_or_config.spec.labels.clone().unwrap_or_default();
    let label_pairs: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut row = json!({
        "ID": secret_or_config.id,
        "Name": secret_or_config.name(),
        "CreatedAt": format_age(&secret_or_config.created_at),
        "UpdatedAt": format_age(&secret_or_config.updated_at),
        "Labels": label_pairs.join(","),
        "Label": labels,
    });
    if kind == BlobKind::Secret {
        row["Driver"] = Value::String(String::new());
    }
    row
}

fn remove_secrets_or_configs(node: &Node, kind: BlobKind, names: &[String]) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        failure::for_each_name_async(names, async |name| swarm.remove_blob(kind, name).await).await
    })
}
