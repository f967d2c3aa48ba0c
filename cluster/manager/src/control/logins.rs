//! Registry credentials of services. They arrive with a service but are stored separately, once per registry account,
//! so that a new password reaches every service that uses the account without replacing tasks.

use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use serde::Deserialize;
use skep_cluster_api::{ObjectKind, StoreAction};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Annotations, Blob, BlobKind, BlobVersion, ContainerSpec, Phase, Service, ServiceSpec, Task};
use skep_cluster_store::{View, create, remove, update};

use super::refs;

/// Usernames that only indicate the password's token type, and that several accounts at a registry share.
const TOKEN_USERNAMES: [&str; 5] = ["", "_json_key", "_json_key_base64", "gitlab-ci-token", "x-access-token"];

/// The fields that are read from Docker's `X-Registry-Auth`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Account {
    username: String,
    /// The registry has just rejected these credentials. Docker clients never set this.
    refused: bool,
}

/// Moves the registry credentials out of `spec`, and returns the store action that saves them if they have changed. `generate_id` supplies
/// the ID of a new login; `now_ns` is in nanoseconds since the epoch.
///
/// # Errors
/// If the credentials cannot be read.
pub(crate) fn store_credentials(
    view: &View,
    spec: &mut ServiceSpec,
    generate_id: impl FnOnce() -> String,
    now_ns: i64,
) -> Result<Option<StoreAction>, Error> {
    let header = std::mem::take(&mut spec.task.container.registry_auth);
    if header.is_empty() {
        forget_unusable_login(view, spec);
        return Ok(None);
    }
    let name = registry_account_name(&header, spec)?;
    let existing_login = refs::blob_by_name(view, BlobKind::Login, &name);
    let login = match existing_login {
        Some(existing_login) => Blob::clone(existing_login),
        None => Blob {
            id: generate_id().into(),
            kind: BlobKind::Login,
            annotations: Annotations { name, ..Annotations::default() },
            ..Blob::default()
        },
    };
    login.id.as_str().clone_into(&mut spec.task.container.registry_login);
    let login = with_new_credentials(login, header.as_bytes(), now_ns);
    Ok(login.map(|login| if existing_login.is_some() { update(login) } else { create(login) }))
}

/// Clears a reference to credentials that are gone, or are for another registry.
pub(crate) fn forget_unusable_login(view: &View, spec: &mut ServiceSpec) {
    let ContainerSpec { image, registry_login, .. } = &mut spec.task.container;
    let stored_login = view.blobs().get(registry_login.as_str()).filter(|login| login.kind == BlobKind::Login);
    // The password must not be sent to another registry.
    if stored_login
        .and_then(|login| login.name().rsplit_once('@'))
        .is_none_or(|(_, registry)| registry != registry_host(image))
    {
        registry_login.clear();
    }
}

/// Returns `login` with `header` as its new credentials, or `None` if they are unchanged.
fn with_new_credentials(mut login: Blob, header: &[u8], now_ns: i64) -> Option<Blob> {
    if login.version(login.version).is_some_and(|current_version| current_version.data == header) {
        return None;
    }
    login.version += 1;
    // Old passwords are not kept for rollback.
    login.versions = vec![BlobVersion { number: login.version, created_at_ns: now_ns, data: header.to_vec().into() }];
    Some(login)
}

/// Returns store actions that update the password of the registry login `name`, which has the form `ACCOUNT@REGISTRY`. Per-service logins
/// for that account are updated too; they were stored separately because the registry had rejected their credentials.
///
/// # Errors
/// If no service pulls with that account.
pub(super) fn update_registry_password(
    view: &View,
    name: &str,
    header: &[u8],
    now_ns: i64,
) -> Result<Vec<StoreAction>, Error> {
    let is_per_service_copy = |login_name: &str| {
        let (account, registry) = login_name.rsplit_once('@')?;
        Some(name.rsplit_once('@')? == (account.rsplit_once(':')?.0, registry))
    };
    let is_match = |login_name: &str| login_name == name || is_per_service_copy(login_name).unwrap_or_default();
    let mut logins =
        refs::list_secrets_or_configs(view, BlobKind::Login).filter(|login| is_match(login.name())).peekable();
    if logins.peek().is_none() {
        return Err(Error::not_found(format!("no service uses the registry credentials {name}")));
    }
    Ok(logins.filter_map(|login| with_new_credentials(Blob::clone(login), header, now_ns)).map(update).collect())
}

/// Returns store actions that remove the registry credentials that are unused once `changed_service` is applied. Credentials are in use if
/// a service, a release, or a task that still has an earlier spec refers to them.
pub(crate) fn remove_unused_credentials<'a>(
    view: &'a View,
    changed_service: Option<&'a Service>,
) -> impl Iterator<Item = StoreAction> + 'a {
    let is_modified_service =
        move |service: &Service| changed_service.is_some_and(|changed_service| changed_service.id == service.id);
    let services = move || {
        let other_services =
            view.services().values().map(AsRef::as_ref).filter(move |other: &&Service| !is_modified_service(other));
        other_services.chain(changed_service).filter(|service| !service.pending_delete)
    };
    let pulls_with_login = |task: &Task, id: &str| {
        task.is_desired_to_run() && !task.has_completed() && task.spec.container.registry_login == id
    };
    // Scan tasks for registry credentials only in the service being changed and in services with an update in progress. The tasks of other
    // services cannot be using outdated credentials.
    let is_updating = move |service: &&Service| is_modified_service(service) || service.phase() != Phase::Idle;
    let is_login_used = move |id: &str| {
        let has_task = |service: &Service| view.tasks_of_service(&service.id).any(|task| pulls_with_login(task, id));
        services().any(|service| service.uses_registry_login(id))
            || services().filter(is_updating).any(has_task)
            || !view.versions_kept_by_releases(id).is_empty()
    };
    let unused_logins =
        refs::list_secrets_or_configs(view, BlobKind::Login).filter(move |login| !is_login_used(&login.id));
    unused_logins.map(|login| remove(ObjectKind::Blob, login.id.clone()))
}

/// The name under which a registry login is stored: `ACCOUNT@REGISTRY`. Tokens without an account, and passwords that may be outdated, are
/// stored per service.
fn registry_account_name(header: &str, spec: &ServiceSpec) -> Result<String, Error> {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let json = GeneralPurpose::new(&base64::alphabet::URL_SAFE, config).decode(header.trim()).ok();
    let account = json.and_then(|json| serde_json::from_slice::<Account>(&json).ok());
    let account = account.ok_or_else(|| Error::bad_argument("the credentials for the registry cannot be read"))?;
    let service = &spec.annotations.name;
    let account = match account {
        Account { username, .. } if TOKEN_USERNAMES.contains(&username.as_str()) => format!(":{service}"),
        Account { username, refused: true } => format!("{username}:{service}"),
        Account { username, .. } => username,
    };
    Ok(format!("{account}@{}", registry_host(&spec.task.container.image)))
}

/// An image's registry host.
fn registry_host(image: &str) -> &str {
    let is_host = |host: &&str| host.contains(['.', ':']) || *host == "localhost";
    image.split_once('/').map(|(host, _)| host).filter(is_host).unwrap_or("docker.io")
}
