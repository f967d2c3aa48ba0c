//! The changes that `skep dashboard --allow-changes` allows. Each has a plan, which the page shows first.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::error::chain_of;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::nodes::{DrainMode, NodeChange};
use skep_engine::swarm::services::Step;
use skep_engine::swarm::services::edit::Edit;
use skep_engine::swarm::services::image::Pinning;
use skep_engine::swarm::services::progress::PROGRESS_TIMEOUT_DEFAULT_NS;
use skep_engine::swarm::stacks::{DeployStack, Plan, ReleaseOptions, RollBackStack};
use skep_engine::{Error, ErrorKind};
use tokio::runtime::Handle;

use crate::failure::Result;
use crate::fields::Visibility;
use crate::specs::encode_steps;
use crate::{AppState, LoadPullOptions, outcome, shell};

const READ_ONLY_MESSAGE: &str = "this dashboard is read-only: start it with --allow-changes to change the swarm";
/// How long a page waits for a result. The change itself goes on after that.
const RESULT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn routes(may_change: bool) -> Router<AppState> {
    Router::new()
        .route("/plan", post(|State(state), Json(change)| run(state, change, Change::plan)))
        .route("/apply", post(|State(state), Json(change)| run(state, change, Change::apply)))
        .route("/tasks/{id}/shell", get(shell::open_task_shell))
        .route_layer(from_fn_with_state(may_change, require_allow_changes))
}

async fn require_allow_changes(State(may_change): State<bool>, request: Request, next: Next) -> Response {
    match may_change {
        true => next.run(request).await,
        false => (StatusCode::FORBIDDEN, Json(json!({ "message": READ_ONLY_MESSAGE }))).into_response(),
    }
}

/// A change of the service, stack or node `id`.
#[derive(Deserialize)]
struct Change {
    id: String,
    #[serde(flatten)]
    action: Action,
    /// The digest of the plan that the user has agreed to.
    digest: Option<String>,
}

#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Scale {
        replicas: u64,
    },
    Restart,
    Promote,
    RollBack,
    RollBackStack {
        to: Option<u64>,
    },
    Drain {
        #[serde(default, rename = "withVolumes")]
        with_volumes: bool,
    },
    Pause,
    Activate,
}

/// Runs on a blocking thread, because the future of an edit is not `Send`.
async fn run(
    state: AppState,
    change: Change,
    step: impl AsyncFnOnce(Change, Swarm, LoadPullOptions) -> skep_engine::Result<Value> + Send + 'static,
) -> Result<Json<Value>> {
    let runtime = Handle::current();
    let work =
        move || runtime.block_on(async { step(change, state.engine.swarm().await?, state.load_pull_options).await });
    let result = skep_engine::spawn_blocking(work).await;
    Ok(Json(result.unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "the change did not complete")))?))
}

/// A plan shows the values that change, as `--plan` does. Whoever may make a change can read them anyway.
fn encode_plan(lines: &[String], plan: &Plan) -> Value {
    let content = json!([lines, plan.steps.iter().map(|step| (&step.name, &step.changes)).collect::<Vec<_>>()]);
    let digest = URL_SAFE_NO_PAD.encode(ring::digest::digest(&ring::digest::SHA256, content.to_string().as_bytes()));
    json!({ "lines": lines, "steps": encode_steps(plan, Visibility::Revealed), "warnings": plan.warnings, "digest": digest })
}

impl Change {
    fn edit(&self) -> Edit {
        match self.action {
            Action::Scale { replicas } => Edit { replicas: Some(replicas), ..Edit::default() },
            _ => Edit { force: true, ..Edit::default() },
        }
    }

    async fn plan(self, swarm: Swarm, pull: LoadPullOptions) -> skep_engine::Result<Value> {
        self.describe(&swarm, pull).await.map(|(lines, plan)| encode_plan(&lines, &plan))
    }

    /// What the change would do now: in words, and as the steps of a service or a stack.
    async fn describe(&self, swarm: &Swarm, pull: LoadPullOptions) -> skep_engine::Result<(Vec<String>, Plan)> {
        let id = &self.id;
        let (line, plan) = match self.action {
            Action::Scale { .. } | Action::Restart => {
                let line = match (swarm.service(id).await?.spec.mode.is_job(), &self.action) {
                    (true, _) => "The job runs now, and a run that has not ended is stopped.",
                    (_, Action::Scale { replicas: 0 }) => "All tasks of the service stop. Its volumes stay.",
                    (_, Action::Scale { .. }) => "The number of replicas changes.",
                    _ => "A rolling update replaces the tasks with new ones of the same version.",
                };
                (line.to_owned(), swarm.plan_edit(id, &self.edit(), pull, Pinning::default()).await?)
            }
            Action::RollBack => ("The service's last change is undone.".to_owned(), swarm.plan_roll_back(id).await?),
            Action::RollBackStack { to } => {
                let plan =
                    swarm.plan_stack_rollback(id, RollBackStack { to, ..RollBackStack::default() }, &pull()?).await?;
                (format!("The stack returns to release {}.", plan.rollback_target().unwrap_or_default()), plan)
            }
            Action::Promote => {
                let container = swarm.service(id).await?.spec.task_template.container_spec;
                let image = container.and_then(|container| container.image).unwrap_or_default();
                (format!("The remaining tasks get the canary's version, with the image {image}."), Plan::default())
            }
            Action::Drain { with_volumes } => return Ok((swarm.plan_drain(id, with_volumes).await?, Plan::default())),
            Action::Pause => {
                ("Its tasks keep running. No task starts there, not even after a failure.".to_owned(), Plan::default())
            }
            Action::Activate => {
                let line = "The node takes tasks again. An update that has waited for it replaces its tasks now. Those that have left do not return.";
                (line.to_owned(), Plan::default())
            }
        };
        Ok((vec![line], plan))
    }

    /// Applies the change if its plan still holds, and waits for the result as the command line does.
    async fn apply(self, swarm: Swarm, pull: LoadPullOptions) -> skep_engine::Result<Value> {
        let (id, (lines, plan)) = (&self.id, self.describe(&swarm, pull).await?);
        if encode_plan(&lines, &plan)["digest"] != json!(self.digest) {
            return Err(Error::conflict(
                "nothing was changed, because the plan is out of date: close this, and plan again",
            ));
        }
        let moves_volumes = matches!(self.action, Action::Drain { with_volumes: true });
        let drain_mode = if moves_volumes { DrainMode::MoveVolumes } else { DrainMode::Keep };
        let set_availability = async |availability: &str| {
            let change =
                NodeChange { availability: Some(availability.to_owned()), drain_mode, ..NodeChange::default() };
            swarm.change_node(id, &change).await.map(|()| json!({ "lines": ["Done."] }))
        };
        let changed = match self.action {
            Action::Scale { .. } | Action::Restart => {
                swarm.edit_service(id, &self.edit(), pull, Pinning::default()).await?
            }
            Action::Promote => swarm.step_service(id, Step::Promote).await?,
            Action::RollBack => swarm.step_service(id, Step::RollBack).await?,
            Action::RollBackStack { .. } => {
                let (account, progress_timeout_ns) = ("dashboard".to_owned(), PROGRESS_TIMEOUT_DEFAULT_NS);
                let options = ReleaseOptions { account, progress_timeout_ns, ..ReleaseOptions::default() };
                let started = swarm.release_stack(plan, DeployStack::default(), &options, &pull()?, &mut drop).await?;
                return await_result(outcome::of_release(&swarm, started.release), started.deployed.warnings).await;
            }
            Action::Drain { .. } => {
                let (watch, result) = (swarm.watch_drain(id).await?, set_availability("drain").await?);
                return swarm.wait_for_drain(watch, Some(RESULT_TIMEOUT), &mut |_| {}).await.map(|()| result);
            }
            Action::Pause => return set_availability("pause").await,
            Action::Activate => return set_availability("active").await,
        };
        await_result(outcome::of_service(&swarm, changed.id), changed.warnings).await
    }
}

async fn await_result(
    outcome: impl Future<Output = skep_engine::Result<String>>,
    warnings: Vec<String>,
) -> skep_engine::Result<Value> {
    let unfinished = |_| Ok("The change has not ended yet. It goes on, and this page shows its progress.".to_owned());
    Ok(match tokio::time::timeout(RESULT_TIMEOUT, outcome).await.unwrap_or_else(unfinished) {
        Ok(line) => json!({ "lines": [line], "warnings": warnings }),
        Err(error) => json!({ "lines": [], "failure": chain_of(&error), "warnings": warnings }),
    })
}
