//! `skep secret …` and `skep config …`.

use std::io::Read;

use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::{Value, json};
use skep_engine::blobs::{BlobKind, ListBlobs, NewVersion, UsedVersion};
use skep_engine::docker;
use skep_engine::docker::blob::{Blob, BlobSpec, Data};
use skep_engine::docker::mount::Driver;
use skep_engine::swarm::Swarm;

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

/// Runs one of `secret …`.
pub(super) fn secret(node: &Node, command: Command<Secret>) -> Result<i32> {
    run(node, BlobKind::Secret, command, |args| {
        if args.driver.is_some() && args.file.is_some() {
            bail!("When using secret driver secret data must be empty");
        }
        let data = match args.driver {
            Some(_) => None,
            None => Some(read(BlobKind::Secret, args.file.as_deref().unwrap_or_default())?),
        };
        let spec = spec(args.name, &args.label, args.template_driver);
        Ok(BlobSpec { driver: args.driver.map(driver), data, ..spec })
    })
}

/// Runs one of `config …`.
pub(super) fn config(node: &Node, command: Command<Config>) -> Result<i32> {
    run(node, BlobKind::Config, command, |args| {
        let failed = || format!("error reading content from {}", human::quote(&args.file));
        let data = Some(read(BlobKind::Config, &args.file).with_context(failed)?);
        Ok(BlobSpec { data, ..spec(args.name, &args.label, args.template_driver) })
    })
}

fn run<K: Kind>(
    node: &Node,
    kind: BlobKind,
    command: Command<K>,
    new: impl FnOnce(K::Create) -> Result<BlobSpec>,
) -> Result<i32> {
    match command {
        Command::Create(args) => create(node, kind, &new(args)?),
        Command::History(args) => history(node, kind, &args.name, args.format.as_deref(), args.quiet),
        Command::Inspect(args) => inspect(node, kind, &args.names, args.format.as_deref(), args.pretty),
        Command::Ls(args) => list(node, kind, &args.list),
        Command::Rm(args) => remove(node, kind, &args.names),
        Command::Rollback(args) => change_version(node, &args.name, &args.progress, async |swarm| {
            Ok(swarm.roll_back_blob(kind, &args.name, args.version).await?)
        }),
        Command::Update(args) => {
            let data = read(kind, &args.file)?;
            change_version(node, &args.name, &args.progress, async |swarm| {
                Ok(swarm.update_blob(kind, &args.name, &data, args.on_change.as_deref()).await?)
            })
        }
    }
}

fn driver(name: String) -> Driver {
    Driver { name: Some(name), options: None }
}

fn spec(name: String, labels: &[String], template_driver: Option<String>) -> BlobSpec {
    let templating = template_driver.filter(|name| !name.is_empty()).map(driver);
    BlobSpec { name: Some(name), labels: Some(env::pairs(labels)), templating, ..BlobSpec::default() }
}

/// Reads a file or stdin. Oversized input is cut off at a length that still fails the size check.
fn read(kind: BlobKind, file: &str) -> Result<Data> {
    let (source, place): (Box<dyn Read>, _) = match file {
        "" => bail!("{kind} file is required"),
        "-" => (Box::new(std::io::stdin()), "STDIN"),
        path => {
            let opened = std::fs::File::open(path).with_context(|| format!("error reading from {path}"))?;
            (Box::new(opened), path)
        }
    };
    let mut data = Vec::new();
    let limit = 2 * kind.bytes_max() as u64;
    source.take(limit).read_to_end(&mut data).with_context(|| format!("error reading from {place}"))?;
    if data.is_empty() {
        return Err(anyhow!("error reading from {place}: data is empty"));
    }
    Ok(Data(data))
}

fn create(node: &Node, kind: BlobKind, spec: &BlobSpec) -> Result<i32> {
    let id =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.create_blob(kind, spec).await?) })?;
    output::line(id)?;
    Ok(0)
}

/// Switches to another version, and waits for the affected services to converge.
fn change_version(
    node: &Node,
    name: &str,
    flags: &ProgressFlags,
    change: impl AsyncFnOnce(&Swarm) -> Result<NewVersion>,
) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let changed = change(&swarm).await?;
        output::line(name)?;
        if !flags.detach {
            converge::wait_for_all(&swarm, &changed.services, flags.quiet).await?;
        }
        Ok(0)
    })
}

fn history(node: &Node, kind: BlobKind, name: &str, format: Option<&str>, quiet: bool) -> Result<i32> {
    let versions =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.blob_history(kind, name).await?) })?;
    let now = jiff::Timestamp::now();
    let row = |used: &UsedVersion| {
        json!({
            "Version": used.version.number.to_string(),
            "CreatedAt": docker::parse_json_time(&used.version.created_at).map(|then| human::ago(then, now)).unwrap_or_default(),
            "Current": if used.is_in_force { "*" } else { "" },
            "Services": used.services.join(","),
        })
    };
    let columns = [("VERSION", "Version"), ("CREATED", "CreatedAt"), ("CURRENT", "Current"), ("SERVICES", "Services")];
    let list = List { columns: &columns, more: &[], rows: versions.iter().map(row).collect() };
    list.print(format, quiet.then_some("Version"))?;
    Ok(0)
}

/// A secret or config as Docker's inspect JSON.
pub(super) fn inspect_json(node: &Node, kind: BlobKind, name: &str) -> Result<Value> {
    Ok(serde_json::to_value(find(node, kind, name)?)?)
}

fn find(node: &Node, kind: BlobKind, name: &str) -> Result<Blob> {
    context::block_on_current_thread(async { Ok(node.engine().swarm().await?.blob(kind, name).await?) })
}

fn inspect(node: &Node, kind: BlobKind, names: &[String], format: Option<&str>, pretty: bool) -> Result<i32> {
    if !pretty {
        return print_objects(names, format, |name| inspect_json(node, kind, name));
    }
    if output::non_empty_format(format).is_some() {
        bail!("--format is incompatible with human friendly format");
    }
    for_each_name(names, |name| Ok(format_pretty(kind, &find(node, kind, name)?)))
}

/// Formats a secret or config for `inspect --pretty`.
fn format_pretty(kind: BlobKind, blob: &Blob) -> String {
    let time = |text: &str| docker::parse_json_time(text).map(human::local_time).unwrap_or_default();
    let labels = blob.spec.labels.iter().flatten().map(|(key, value)| match value.as_str() {
        "" => format!("\n - {key}"),
        value => format!("\n - {key}={value}"),
    });
    let labels: String = labels.collect();
    let labels = if labels.is_empty() { labels } else { format!("\nLabels:{labels}") };
    let (id, name) = (&blob.id, blob.name());
    let (created, updated) = (time(&blob.created_at), time(&blob.updated_at));
    match kind {
        BlobKind::Secret | BlobKind::Login => format!(
            "ID:              {id}\nName:              {name}{labels}\nDriver:            \n\
             Created at:        {created}\nUpdated at:        {updated}"
        ),
        BlobKind::Config => {
            let data = blob.spec.data.clone().unwrap_or_default().0;
            format!(
                "ID:\t\t\t{id}\nName:\t\t\t{name}{labels}\nCreated at:            \t{created}\n\
                 Updated at:            \t{updated}\nData:\n{}",
                String::from_utf8_lossy(&data)
            )
        }
    }
}

fn list(node: &Node, kind: BlobKind, args: &ListFlags) -> Result<i32> {
    let request = ListBlobs { filters: filter::to_filters(&args.filter) };
    request.check()?;
    let blobs =
        context::block_on_current_thread(async { Ok(node.engine().swarm().await?.list_blobs(kind, &request).await?) })?;
    let [id, name, created, updated] =
        [("ID", "ID"), ("NAME", "Name"), ("CREATED", "CreatedAt"), ("UPDATED", "UpdatedAt")];
    let columns = match kind {
        BlobKind::Secret | BlobKind::Login => vec![id, name, ("DRIVER", "Driver"), created, updated],
        BlobKind::Config => vec![id, name, created, updated],
    };
    let rows = blobs.iter().map(|blob| row(kind, blob)).collect();
    let list = List { columns: &columns, more: &[("LABELS", "Labels")], rows };
    list.print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}

fn row(kind: BlobKind, blob: &Blob) -> Value {
    let now = jiff::Timestamp::now();
    let ago = |text: &str| docker::parse_json_time(text).map(|then| human::ago(then, now)).unwrap_or_default();
    let labels = blob.spec.labels.clone().unwrap_or_default();
    let listed: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut row = json!({
        "ID": blob.id,
        "Name": blob.name(),
        "CreatedAt": ago(&blob.created_at),
        "UpdatedAt": ago(&blob.updated_at),
        "Labels": listed.join(","),
        "Label": labels,
    });
    if kind == BlobKind::Secret {
        row["Driver"] = Value::String(String::new());
    }
    row
}

fn remove(node: &Node, kind: BlobKind, names: &[String]) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        failure::for_each_name_async(names, async |name| swarm.remove_blob(kind, name).await).await
    })
}
