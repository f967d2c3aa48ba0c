//! The `AlertControl` service: alert targets, silences and settings.

use std::sync::Arc;

use futures::future::BoxFuture;
use itertools::Itertools;
use skep_cluster_api::alert_control_server::AlertControl;
use skep_cluster_api::{
    AlertConfig, AlertFormat, AlertObjectRequest, AlertResponse, AlertSettings, AlertSilence, AlertTarget,
    CreateAlertSilenceRequest, CreateAlertTargetRequest, GetAlertConfigRequest, ListedAlertKind, ListedAlertSilence,
    ListedAlertTarget, ProblemSettings, StoreAction, UpdateAlertKindRequest,
};
use skep_cluster_model::BlobKind;
use skep_cluster_model::error::Error;
use skep_cluster_model::executor::WebhookSender;
use skep_cluster_model::problem_kind::Kind;
use skep_cluster_store::alerts::is_heartbeat;
use skep_cluster_store::releases::STACK_LABEL;
use skep_cluster_store::{View, remove_record};
use skep_common::duration::SECOND_NS;
use skep_common::names::check_swarm_name;
use tonic::{Request, Response, Status};

use crate::control::{ControlService, delegate_unary, idempotency, refs};
use crate::status::alerts::delivery::{self, Outcome, are_alerts_undeliverable};
use crate::status::alerts::format::{FORMATS, Message};
use crate::status::alerts::settings::{self, DAY_NS, Settings, check_duration};
use crate::status::alerts::url;

const TARGETS_MAX: usize = 16;
const SILENCES_MAX: usize = 100;
const COMMENT_BYTES_MAX: usize = 500;

delegate_unary! {
    AlertControl:
    get_alert_config(GetAlertConfigRequest) -> AlertConfig;
    create_alert_target(CreateAlertTargetRequest) -> AlertResponse;
    remove_alert_target(AlertObjectRequest) -> AlertResponse;
    resume_alert_target(AlertObjectRequest) -> AlertResponse;
    test_alert_target(AlertObjectRequest) -> AlertResponse;
    create_alert_silence(CreateAlertSilenceRequest) -> AlertResponse;
    remove_alert_silence(AlertObjectRequest) -> AlertResponse;
    update_alert_settings(AlertSettings) -> AlertResponse;
    update_alert_kind(UpdateAlertKindRequest) -> AlertResponse;
}

impl ControlService {
    /// Sets the HTTP client for alerts.
    pub fn with_webhooks(self, webhooks: Option<Arc<dyn WebhookSender>>) -> Self {
        Self { webhooks, ..self }
    }

    pub(crate) fn send_alert(
        &self,
        view: &View,
        target: &AlertTarget,
        message: &Message<'_>,
    ) -> BoxFuture<'static, Outcome> {
        delivery::send(self.webhooks.clone(), self.env.clock.clone(), view, target, message)
    }

    /// Commits a change to the alert configuration. `build_action` returns the change, and the ID for the response.
    async fn commit_alert_change(
        &self,
        build_action: impl Fn(&View) -> Result<(StoreAction, String), Error> + Send + Sync,
    ) -> Result<AlertResponse, Error> {
        let build_action = |view: &View| build_action(view).map(|(action, object_id)| (vec![action], object_id));
        Ok(AlertResponse { id: self.decide_and_commit(build_action).await? })
    }

    async fn get_alert_config(&self, _: GetAlertConfigRequest) -> Result<AlertConfig, Error> {
        let view = self.read_linearizable_view().await?;
        let now_ns = self.env.clock.now_ns();
        let targets = view.alert_targets().sorted_by_key(|target| &target.name);
        let silences = view.active_silences(now_ns).sorted_by_key(|silence| silence.ends_ns);
        Ok(AlertConfig {
            targets: targets.map(|target| list_target(&view, target)).collect(),
            silences: silences.map(|silence| list_silence(&view, silence, now_ns)).collect(),
            kinds: Kind::ALL.iter().map(|kind| list_kind(&view, *kind)).collect(),
            settings: Some(Settings::of(&view).into()),
        })
    }

    async fn create_alert_target(&self, request: CreateAlertTargetRequest) -> Result<AlertResponse, Error> {
        let CreateAlertTargetRequest { name, secret, format, heartbeat_ns, stack, has_releases } = request;
        check_swarm_name(&name).map_err(|error| Error::bad_argument(error.to_string()))?;
        check_duration("heartbeat interval", heartbeat_ns, SECOND_NS..=DAY_NS)?;
        if heartbeat_ns.is_some() && (format.is_some() || stack.is_some() || has_releases) {
            return Err(Error::bad_argument(
                "a heartbeat has no message: use --heartbeat without --format, --releases and --stack",
            ));
        }
        let format = parse_format(format.as_deref().unwrap_or("json"))?;
        if secret.is_empty() || secret.contains('/') {
            return Err(Error::bad_argument(
                "--url-secret takes the name of a secret: store the URL with `skep secret create`",
            ));
        }
        let alert_target_id = self.env.random.id();
        self.commit_alert_change(|view| {
            if view.alert_targets().any(|alert_target| alert_target.name == name) {
                return Err(Error::conflict(format!(
                    "alert target {name} already exists: remove it, or use another name"
                )));
            }
            if view.alert_targets().count() >= TARGETS_MAX {
                return Err(Error::conflict(format!(
                    "a swarm can have at most {TARGETS_MAX} alert targets: remove one"
                )));
            }
            stack.iter().try_for_each(|stack| check_stack_exists(view, stack))?;
            let secret = refs::resolve_secret_or_config(view, BlobKind::Secret, &secret)?;
            url::read(&secret, format).map_err(Error::bad_argument)?;
            let alert_target = AlertTarget {
                id: alert_target_id.clone(),
                name: name.clone(),
                secret_id: secret.id.to_string(),
                format: format.into(),
                heartbeat_ns: heartbeat_ns.unwrap_or_default(),
                stack: stack.clone().unwrap_or_default(),
                releases_sent_ns: has_releases.then(|| self.env.clock.now_ns()),
                ..AlertTarget::default()
            };
            Ok((view.put_record(&alert_target_id, alert_target), alert_target_id.clone()))
        })
        .await
    }

    async fn remove_alert_target(&self, request: AlertObjectRequest) -> Result<AlertResponse, Error> {
        self.commit_alert_change(|view| {
            let id = &find_target(view, &request.r#ref)?.id;
            Ok((remove_record::<AlertTarget>(id), id.clone()))
        })
        .await
    }

    async fn resume_alert_target(&self, request: AlertObjectRequest) -> Result<AlertResponse, Error> {
        self.commit_alert_change(|view| {
            let alert_target = find_target(view, &request.r#ref)?;
            Ok((
                view.put_record(&alert_target.id, AlertTarget { is_paused: false, ..alert_target.clone() }),
                alert_target.id.clone(),
            ))
        })
        .await
    }

    async fn test_alert_target(&self, request: AlertObjectRequest) -> Result<AlertResponse, Error> {
        let view = self.read_linearizable_view().await?;
        let target @ AlertTarget { id, name, .. } = find_target(&view, &request.r#ref)?;
        if target.is_paused {
            return Err(Error::conflict(format!("alert target {name} is paused: {}", pause_reason(name))));
        }
        let delivery_outcome = self.send_alert(&view, target, &Message::Test).await;
        // Commit without the idempotency key: a repeated call sends the alert again, and may have another outcome.
        let build_actions = |view: &View| Ok((Vec::from_iter(delivery_outcome.to_action(view, id)), ()));
        idempotency::without_key(self.decide_and_commit(build_actions)).await?;
        match delivery_outcome.error {
            Some(error) => Err(Error::conflict(format!("cannot deliver to alert target {name}: {error}"))),
            None => Ok(AlertResponse { id: id.clone() }),
        }
    }

    async fn create_alert_silence(&self, request: CreateAlertSilenceRequest) -> Result<AlertResponse, Error> {
        let CreateAlertSilenceRequest { kind, node, stack, service, all: matches_all, duration_ns, comment } = request;
        let selectors = Vec::from_iter([&kind, &node, &stack, &service].into_iter().flatten());
        if matches_all != selectors.is_empty() || selectors.iter().any(|selector| selector.is_empty()) {
            return Err(Error::bad_argument("a silence needs either --all, or a --kind, --node, --service or --stack"));
        }
        kind.as_deref().map(str::parse::<Kind>).transpose().map_err(Error::bad_argument)?;
        check_duration("length of a silence", Some(duration_ns), SECOND_NS..=365 * DAY_NS)?;
        if comment.len() > COMMENT_BYTES_MAX {
            return Err(Error::bad_argument(format!(
                "the comment has more than {COMMENT_BYTES_MAX} bytes: shorten it"
            )));
        }
        let (silence_id, now_ns) = (self.env.random.id(), self.env.clock.now_ns());
        self.commit_alert_change(|view| {
            if view.active_silences(now_ns).count() >= SILENCES_MAX {
                return Err(Error::conflict(format!("a swarm can have at most {SILENCES_MAX} silences: end one")));
            }
            stack.iter().try_for_each(|stack| check_stack_exists(view, stack))?;
            let node = node.as_ref().map(|node| refs::resolve_node(view, node)).transpose()?;
            let service = service.as_ref().map(|service| refs::resolve_service(view, service)).transpose()?;
            let silence = AlertSilence {
                id: silence_id.clone(),
                kind: kind.clone().unwrap_or_default(),
                node_id: node.map(|node| node.id.to_string()).unwrap_or_default(),
                stack: stack.clone().unwrap_or_default(),
                service_id: service.map(|service| service.id.to_string()).unwrap_or_default(),
                comment: comment.clone(),
                starts_ns: now_ns,
                ends_ns: now_ns.saturating_add(duration_ns),
            };
            Ok((view.put_record(&silence_id, silence), silence_id.clone()))
        })
        .await
    }

    async fn remove_alert_silence(&self, request: AlertObjectRequest) -> Result<AlertResponse, Error> {
        let silence_id = &request.r#ref;
        self.commit_alert_change(|view| match view.record::<AlertSilence>(silence_id) {
            Some(_) => Ok((remove_record::<AlertSilence>(silence_id), silence_id.clone())),
            None => Err(Error::not_found(format!("silence {silence_id:.64} not found: see `skep alert silences`"))),
        })
        .await
    }

    async fn update_alert_settings(&self, settings_update: AlertSettings) -> Result<AlertResponse, Error> {
        self.commit_alert_change(|view| Ok((settings::update(view, &settings_update)?, String::new()))).await
    }

    async fn update_alert_kind(&self, request: UpdateAlertKindRequest) -> Result<AlertResponse, Error> {
        let problem_kind: Kind = request.kind.parse().map_err(Error::bad_argument)?;
        check_duration("delay", request.delay_ns, 0..=7 * DAY_NS)?;
        request.threshold.map(|value| problem_kind.check_threshold(value)).transpose().map_err(Error::bad_argument)?;
        self.commit_alert_change(|view| {
            let stored_settings = view.record::<ProblemSettings>(problem_kind.name()).filter(|_| !request.reset);
            let settings = ProblemSettings {
                delay_ns: request.delay_ns.or(stored_settings.and_then(|stored_settings| stored_settings.delay_ns)),
                threshold: request.threshold.or(stored_settings.and_then(|stored_settings| stored_settings.threshold)),
            };
            Ok((view.put_record(problem_kind.name(), settings), String::new()))
        })
        .await
    }
}

fn parse_format(name: &str) -> Result<AlertFormat, Error> {
    FORMATS.iter().find(|(format_name, _)| *format_name == name).map(|(_, format)| *format).ok_or_else(|| {
        Error::bad_argument(format!("unknown format '{name:.64}': use one of {}", FORMATS.map(|it| it.0).join(", ")))
    })
}

fn find_target<'a>(view: &'a View, reference: &str) -> Result<&'a AlertTarget, Error> {
    let alert_target = view.record(reference).or_else(|| view.alert_targets().find(|target| target.name == reference));
    alert_target
        .ok_or_else(|| Error::not_found(format!("alert target {reference:.64} not found: see `skep alert target ls`")))
}

fn check_stack_exists(view: &View, stack: &str) -> Result<(), Error> {
    let mut names = view.services().values().filter_map(|service| service.spec.annotations.labels.get(STACK_LABEL));
    match view.latest_release(stack).is_some() || names.any(|name| name == stack) {
        true => Ok(()),
        false => Err(Error::not_found(format!("stack {stack:.64} not found: see `skep stack ls`"))),
    }
}

fn pause_reason(name: &str) -> String {
    format!("this swarm was restored or recovered: if the original is gone, run `skep alert target resume {name}`")
}

fn list_target(view: &View, target: &AlertTarget) -> ListedAlertTarget {
    let (state, error) = if target.is_paused {
        ("paused", pause_reason(&target.name))
    } else if is_heartbeat(target) && are_alerts_undeliverable(view) {
        ("withheld", "no other target accepts alerts".to_owned())
    } else if !target.error.is_empty() {
        ("failing", target.error.clone())
    } else if target.confirmed_version == url::version(view, target) {
        ("ok", String::new())
    } else {
        ("untested", String::new())
    };
    let format = FORMATS.iter().find(|(_, format)| *format == target.format() && !is_heartbeat(target));
    ListedAlertTarget {
        stack: target.stack.clone(),
        has_releases: target.releases_sent_ns.is_some(),
        id: target.id.clone(),
        name: target.name.clone(),
        secret: view.blobs().get(target.secret_id.as_str()).map_or("", |secret| secret.name()).to_owned(),
        format: format.map_or("", |(name, _)| name).to_owned(),
        heartbeat_ns: target.heartbeat_ns,
        state: state.to_owned(),
        error,
    }
}

fn list_silence(view: &View, silence: &AlertSilence, now_ns: i64) -> ListedAlertSilence {
    let service_id = silence.service_id.as_str();
    let selectors = [
        ("kind", silence.kind.as_str()),
        ("node", view.node_name(&silence.node_id)),
        ("service", view.services().get(service_id).map_or(service_id, |service| service.name())),
        ("stack", silence.stack.as_str()),
    ];
    let selectors = selectors.iter().filter(|(_, value)| !value.is_empty());
    ListedAlertSilence {
        id: silence.id.clone(),
        selectors: selectors.map(|(key, value)| format!("{key}={value}")).collect(),
        remaining_ns: silence.ends_ns - now_ns,
        comment: silence.comment.clone(),
    }
}

fn list_kind(view: &View, problem_kind: Kind) -> ListedAlertKind {
    let threshold_unit = problem_kind.default_threshold().map(|(_, threshold_unit)| threshold_unit.name());
    ListedAlertKind {
        name: problem_kind.name().to_owned(),
        delay_ns: view.problem_delay_ns(problem_kind),
        threshold: threshold_unit.map(|_| view.problem_threshold(problem_kind)),
        unit: threshold_unit.unwrap_or_default().to_owned(),
    }
}
