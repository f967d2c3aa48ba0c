//! Deprecated names, which keep programs written for earlier releases compiling.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use jiff::Timestamp;
use skep_base::mount::{MountSpec, validate_mount};
use skep_base::time::parse_time_arg;
use skep_cluster::model::BlobKind;
use skep_compose::Project;
use skep_image::{Environment, LayerEvent, Progress, Pushed, Reference};
use skep_runtime::{StatsSample, TopRow};

use crate::blobs::{NewVersion, UsedVersion};
use crate::client::{Role, Swarm};
use crate::compose::{ContainerInstance, Member, ProgressEvent, service_image_name};
use crate::containers::connect::PendingConnection;
use crate::containers::leases::Lease;
use crate::containers::processes::to_ps_ef_table;
use crate::containers::stats::to_docker_stats;
use crate::containers::{CreateContainer, CreateProgress, NewContainer, PendingContainer, RemoveContainer};
use crate::convert::container::mounts::{format_as_bind_string, parse_bind, parse_bind_with};
use crate::docker::blob::{Blob, BlobSpec};
use crate::docker::container::Top;
use crate::docker::create::CreateResponse;
use crate::docker::network::{CreateRequest, Network};
use crate::docker::progress::Line;
use crate::docker::service::ServiceSpec;
use crate::docker::stats::Stats;
use crate::docker::swarm::SwarmSpec;
use crate::engine::Engine;
use crate::error::Result;
use crate::events::EventItem;
use crate::filters::{Filters, parse_go_bool};
use crate::images::words::{
    layer_status, pull_finished_message, pull_started_message, push_finished_message, push_started_message,
};
use crate::logins::{Login, stored_login};
use crate::migrate::{Docker, Item, Kind, MigrationAction, MigrationOptions, VolumeMode};
use crate::networks::{Examined, ListNetworks, ListedNetworks, PruneNetworks, PrunedNetworks};
use crate::services::drop_ignored_settings;
use crate::services::edit::dedup_env;
use crate::stacks::{Plan, Prepared, StepNotice, stack_filters};
use crate::streams::{AsyncSession, Attachment, DetachKeys, ProgressReporter, parse_detach_keys};
use crate::swarm::JoinInfo;
use crate::swarm::addresses::{InterfaceAddress, choose_advertise_address, resolve_socket_address};
use crate::swarm::quorum::{Manager, Quorum};
use crate::swarm::serve::AgentOptions;
use crate::swarm::settings::Rotations;
use crate::swarm::tokens::TokenLimits;
use crate::volumes::PruneVolumes;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ProgressEvent`")]
pub type ComposeNews = ProgressEvent;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `service_image_name`")]
pub fn image_of(project: &Project, service: &str) -> String {
    service_image_name(project, service)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ContainerInstance`")]
pub type Which = ContainerInstance;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `PendingConnection`")]
pub type Joining = PendingConnection;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `CreateProgress`")]
pub type Begun = CreateProgress;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `PendingContainer`")]
pub type Unfinished = PendingContainer;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `to_ps_ef_table`")]
pub fn in_full(processes: Vec<TopRow>) -> Top {
    to_ps_ef_table(processes)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `to_docker_stats`")]
pub fn shown(sample: StatsSample, before: Option<&Stats>) -> Stats {
    to_docker_stats(sample, before)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `format_as_bind_string`")]
pub fn as_bind(spec: &MountSpec) -> Option<String> {
    format_as_bind_string(spec)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `parse_bind`")]
pub fn bind(text: &str) -> Result<MountSpec, String> {
    parse_bind(text)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `parse_bind_with`")]
pub fn bind_from(text: &str, host_path: impl Fn(&str) -> String) -> Result<MountSpec, String> {
    parse_bind_with(text, host_path)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `EventItem`")]
pub type News = EventItem;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `parse_go_bool`")]
pub fn boolean(text: &str) -> Option<bool> {
    parse_go_bool(text)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `layer_status`")]
pub fn of_layer(event: &LayerEvent) -> String {
    layer_status(event)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `pull_started_message`")]
pub fn pulling(reference: &Reference) -> (String, String) {
    pull_started_message(reference)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `pull_finished_message`")]
pub fn pulled(name: &str, up_to_date: bool) -> String {
    pull_finished_message(name, up_to_date)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `push_started_message`")]
pub fn pushing(reference: &Reference) -> String {
    push_started_message(reference)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `push_finished_message`")]
pub fn pushed(tag: &str, pushed: &Pushed) -> String {
    push_finished_message(tag, pushed)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `stored_login`")]
pub fn kept_login(server: Option<&str>, environment: &Environment) -> Result<Option<Login>> {
    stored_login(server, environment)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `VolumeMode`")]
pub type VolumeWay = VolumeMode;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `MigrationOptions`")]
pub type Wishes = MigrationOptions;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `MigrationAction`")]
pub type Fate = MigrationAction;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `validate_mount`")]
pub fn check(mount: &MountSpec) -> Result<(), String> {
    validate_mount(mount)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `drop_ignored_settings`")]
pub fn drop_unheeded(spec: &mut ServiceSpec) -> Vec<String> {
    drop_ignored_settings(spec)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `dedup_env`")]
pub fn overridden(variables: impl IntoIterator<Item = String>) -> Vec<String> {
    dedup_env(variables)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `StepNotice`")]
pub type Told = StepNotice;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `stack_filters`")]
pub fn of_stack(name: &str) -> Filters {
    stack_filters(name)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `parse_detach_keys`")]
pub fn detach_keys(names: &str) -> Result<Vec<u8>> {
    parse_detach_keys(names)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ProgressReporter`")]
pub type Teller = ProgressReporter;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `resolve_socket_address`")]
pub fn with_port(text: &str, port: u16, host_addresses: &[InterfaceAddress]) -> Result<SocketAddr> {
    resolve_socket_address(text, port, host_addresses)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `choose_advertise_address`")]
pub fn advertise(
    requested: Option<&str>,
    listen: SocketAddr,
    host_addresses: &[InterfaceAddress],
) -> Result<SocketAddr> {
    choose_advertise_address(requested, listen, host_addresses)
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `JoinInfo`")]
pub type HowToJoin = JoinInfo;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `AgentOptions`")]
pub type Serving = AgentOptions;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `parse_time_arg`")]
pub fn moment(text: &str, now: Timestamp) -> Result<Timestamp> {
    parse_time_arg(text, now)
}

impl Attachment {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `await_session`")]
    pub async fn session(self) -> Result<AsyncSession> {
        self.await_session().await
    }
}

impl DetachKeys {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `scan_input`")]
    pub fn take(&mut self, bytes: &[u8]) -> (Vec<u8>, bool) {
        self.scan_input(bytes)
    }
}

impl Engine {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `list_project_containers`")]
    pub fn project_members(&self, project: &str) -> Result<Vec<Member>> {
        self.list_project_containers(project)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `begin_container_creation`")]
    pub fn begin_container(&self, request: &CreateContainer) -> Result<CreateProgress> {
        self.begin_container_creation(request)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `finish_container_creation`")]
    pub async fn finish_container(&self, unfinished: PendingContainer) -> Result<CreateResponse> {
        self.finish_container_creation(unfinished).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `container_address_leases`")]
    pub fn leases(&self, name_or_id: &str) -> Result<Vec<Lease>> {
        self.container_address_leases(name_or_id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `check_ready_for_exec`")]
    pub fn require_exec(&self, name_or_id: &str) -> Result<()> {
        self.check_ready_for_exec(name_or_id)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `release_address_leases`")]
    pub async fn release(&self, leases: &[Lease]) {
        self.release_address_leases(leases).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `begin_container_removal`")]
    pub fn begin_removal(&self, name_or_id: &str, options: RemoveContainer) -> Result<Vec<Lease>> {
        self.begin_container_removal(name_or_id, options)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `release_address_leases_blocking`")]
    pub fn release_blocking(&self, leases: &[Lease]) -> Result<()> {
        self.release_address_leases_blocking(leases)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `apply_migration_step`")]
    pub async fn bring(&self, docker: &Docker, step: &[&Item], progress: Arc<dyn Progress>) -> Result<Vec<String>> {
        self.apply_migration_step(docker, step, progress).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `create_network_blocking`")]
    pub fn begin_network(&self, request: &CreateRequest) -> Result<Option<String>> {
        self.create_network_blocking(request)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `inspect_network_blocking`")]
    pub fn begin_network_inspection(&self, name: &str) -> Result<Option<Network>> {
        self.inspect_network_blocking(name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `ignore_findings_for_down_nodes`")]
    pub async fn excuse_nodes_down(&self, examined: &mut Examined) {
        self.ignore_findings_for_down_nodes(examined).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `list_networks_blocking`")]
    pub fn begin_network_list(&self, request: &ListNetworks) -> Result<Option<ListedNetworks>> {
        self.list_networks_blocking(request)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `remove_network_blocking`")]
    pub fn begin_network_removal(&self, name: &str) -> Result<bool> {
        self.remove_network_blocking(name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `prune_networks_blocking`")]
    pub fn begin_network_prune(&self, request: &PruneNetworks) -> Result<Option<PrunedNetworks>> {
        self.prune_networks_blocking(request)
    }
}

impl Filters {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `reject_unknown_keys`")]
    pub fn accept(&self, known: &[&str]) -> Result<()> {
        self.reject_unknown_keys(known)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `any_value_matches`")]
    pub fn any(&self, key: &str, holds: impl Fn(&str) -> bool) -> bool {
        self.any_value_matches(key, holds)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `all_labels_match`")]
    pub fn labels(&self, key: &str, labels: &BTreeMap<String, String>) -> bool {
        self.all_labels_match(key, labels)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `validate_values`")]
    pub fn check(&self, key: &str, possible: &[&str]) -> Result<()> {
        self.validate_values(key, possible)
    }
}

impl Item {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `without_work`")]
    pub fn told(kind: Kind, name: &str, action: MigrationAction, note: &str) -> Self {
        Self::without_work(kind, name, action, note)
    }
}

impl NewContainer {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `release_leases_after_exit`")]
    pub fn exited(&self) -> Result<()> {
        self.release_leases_after_exit()
    }
}

impl Prepared {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `to_plan_file`")]
    pub fn written(&self, plan: &Plan) -> Result<String> {
        self.to_plan_file(plan)
    }
}

impl ProgressReporter {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `report`")]
    pub fn tell(&self, line: Line) {
        self.report(line)
    }
}

impl PruneVolumes {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `includes_named_volumes`")]
    pub fn all(&self) -> Result<bool> {
        self.includes_named_volumes()
    }
}

impl Quorum {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `responding_count`")]
    pub fn answering(&self) -> usize {
        self.responding_count()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `majority_size`")]
    pub fn needed(&self) -> usize {
        self.majority_size()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `more_up_to_date_manager`")]
    pub fn newer(&self) -> Option<&Manager> {
        self.more_up_to_date_manager()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `require_quorum_lost`")]
    pub fn require_lost(&self) -> Result<()> {
        self.require_quorum_lost()
    }
}

impl Swarm {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `get_secret_or_config`")]
    pub async fn blob(&self, kind: BlobKind, name: &str) -> Result<Blob> {
        self.get_secret_or_config(kind, name).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `update_secret_or_config_spec`")]
    pub async fn respecify_blob(
        &self,
        kind: BlobKind,
        name: &str,
        version: u64,
        spec: &BlobSpec,
    ) -> Result<NewVersion> {
        self.update_secret_or_config_spec(kind, name, version, spec).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `list_content_versions`")]
    pub async fn blob_history(&self, kind: BlobKind, name: &str) -> Result<Vec<UsedVersion>> {
        self.list_content_versions(kind, name).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `wait_for_rebalance`")]
    pub async fn rebalanced(&self, service: &str) -> Result<u64> {
        self.wait_for_rebalance(service).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `wait_for_tasks_to_stop`")]
    pub async fn services_ended(&self, services: &[String]) -> Result<()> {
        self.wait_for_tasks_to_stop(services).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `join_info`")]
    pub async fn how_to_join(&self, role: Role, rotate: bool) -> Result<JoinInfo> {
        self.join_info(role, rotate).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `replace_spec`")]
    pub async fn respecify(&self, version: u64, requested: &SwarmSpec, rotations: Rotations) -> Result<()> {
        self.replace_spec(version, requested, rotations).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `create_limited_token`")]
    pub async fn how_to_join_once(&self, role: Role, limits: TokenLimits) -> Result<JoinInfo> {
        self.create_limited_token(role, limits).await
    }
}
