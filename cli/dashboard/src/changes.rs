//! The changes that `skep dashboard --allow-changes` allows. Each has a plan, which the page shows first.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_engine::nodes::NodeChange;
use skep_engine::services::Step;
use skep_engine::services::edit::Edit;
use skep_engine::services::image::Pinning;
use skep_engine::services::progress::PROGRESS_TIMEOUT_DEFAULT_NS;
use skep_engine::stacks::{DeployStack, Plan, ReleaseOptions, RollBackStack};
use skep_engine::swarm::Swarm;
use skep_engine::{Error, ErrorKind};
use tokio::runtime::Handle;

use crate::failure::Result;
use crate::fields::Visibility;
use crate::specs::encode_steps;
use crate::{AppState, LoadPullOptions, shell};

const READ_ONLY_MESSAGE: &str = "this dashboard is read-only: start it with --allow-changes to change the swarm";
/// How long the result of a drain may take. The drain itself goes on after that.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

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
    /// From a rollback's plan: the service's version, or the stack's release. So the rollback is the one that the user has seen.
    target: Option<u64>,
}

#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Scale { replicas: u64 },
    Restart,
    Promote,
    RollBack,
    RollBackStack,
    Drain,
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

fn encode_plan(plan: &Plan, summary: &str, target: Option<u64>) -> Value {
    json!({ "lines": [summary], "steps": encode_steps(plan, Visibility::Hidden), "warnings": plan.warnings, "target": target })
}

impl Change {
    fn edit(&self) -> Edit {
        match self.action {
            Action::Scale { replicas } => Edit { replicas: Some(replicas), ..Edit::default() },
            _ => Edit { force: true, ..Edit::default() },
        }
    }

    async fn plan_stack_rollback(&self, swarm: &Swarm, pull: LoadPullOptions) -> skep_engine::Result<Plan> {
        swarm
            .plan_stack_rollback(&self.id, RollBackStack { to: self.target, ..RollBackStack::default() }, &pull()?)
            .await
    }

    async fn plan(self, swarm: Swarm, pull: LoadPullOptions) -> skep_engine::Result<Value> {
        let id = &self.id;
        Ok(match self.action {
            Action::Scale { .. } | Action::Restart => {
                let summary = match swarm.service(id).await?.spec.mode.is_job() {
                    true => "The job runs again, and a run that has not ended is stopped.",
                    false => "The service changes as follows.",
                };
                encode_plan(&swarm.plan_edit(id, &self.edit(), pull, Pinning::default()).await?, summary, None)
            }
            Action::RollBack => {
                let version = swarm.service(id).await?.version.index;
                encode_plan(&swarm.plan_roll_back(id).await?, "The service's last change is undone.", Some(version))
            }
            Action::RollBackStack => {
                let plan = self.plan_stack_rollback(&swarm, pull).await?;
                let summary = format!("The stack returns to release {}.", plan.rollback_target().unwrap_or_default());
                encode_plan(&plan, &summary, plan.rollback_target())
            }
            Action::Promote => {
                let service = swarm.service(id).await?;
                let image = service.spec.task_template.container_spec.and_then(|it| it.image).unwrap_or_default();
                json!({ "lines": [format!("The remaining tasks get the canary's version, with the image {image}.")] })
            }
            Action::Drain => json!({ "lines": swarm.plan_drain(id).await? }),
            Action::Pause => {
                json!({ "lines": ["Its tasks keep running. No task starts there, not even after a failure."] })
            }
            Action::Activate => {
                json!({ "lines": ["The node takes tasks again. Those that have left it do not return."] })
            }
        })
    }

    async fn apply(self, swarm: Swarm, pull: LoadPullOptions) -> skep_engine::Result<Value> {
        let id = &self.id;
        let set_availability = async |availability: &str| {
            swarm
                .change_node(id, &NodeChange { availability: Some(availability.to_owned()), ..NodeChange::default() })
                .await
        };
        let started =
            |changed: skep_engine::services::Changed| ("The change has started.".to_owned(), changed.warnings);
        let (result, warnings) = match self.action {
            Action::Scale { .. } | Action::Restart => {
                started(swarm.edit_service(id, &self.edit(), pull, Pinning::default()).await?)
            }
            Action::Promote => started(swarm.step_service(id, Step::Promote).await?),
            Action::RollBack => started(swarm.roll_back_service(id, self.target.unwrap_or_default()).await?),
            Action::RollBackStack => {
                let plan = self.plan_stack_rollback(&swarm, pull).await?;
                let (account, progress_timeout_ns) = ("dashboard".to_owned(), PROGRESS_TIMEOUT_DEFAULT_NS);
                let options = ReleaseOptions { account, progress_timeout_ns, ..ReleaseOptions::default() };
                let started = swarm.release_stack(plan, DeployStack::default(), &options, &pull()?, &mut drop).await?;
                (format!("The rollback has started, as release {}.", started.release.number), started.deployed.warnings)
            }
            Action::Drain => {
                let watch = swarm.watch_drain(id).await?;
                set_availability("drain").await?;
                swarm.wait_for_drain(watch, Some(DRAIN_TIMEOUT), &mut |_| {}).await?;
                ("The node is drained.".to_owned(), Vec::new())
            }
            Action::Pause => {
                set_availability("pause").await.map(|()| ("The node is paused.".to_owned(), Vec::new()))?
            }
            Action::Activate => {
                set_availability("active").await.map(|()| ("The node is active.".to_owned(), Vec::new()))?
            }
        };
        Ok(json!({ "lines": [result], "warnings": warnings }))
    }
}
