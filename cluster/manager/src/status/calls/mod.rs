//! The `StatusControl` service, which lists the swarm's problems.

pub(crate) mod alerts;

use skep_cluster_api::status_control_server::{StatusControl, StatusControlServer};
use skep_cluster_api::{GetStatusRequest, GetStatusResponse};
use tonic::{Request, Response, Status};

use crate::control::ControlService;
use crate::status::problems::Monitor;

pub struct StatusService {
    control: ControlService,
    monitor: Monitor,
}

impl ControlService {
    pub fn status_server(&self, monitor: Monitor) -> StatusControlServer<StatusService> {
        StatusControlServer::new(StatusService { control: self.clone(), monitor })
    }
}

#[tonic::async_trait]
impl StatusControl for StatusService {
    async fn get_status(&self, request: Request<GetStatusRequest>) -> Result<Response<GetStatusResponse>, Status> {
        // A leader that has lost its quorum must not report that all is well.
        self.control.read_linearizable_view().await?;
        let (env, monitor) = (&self.control.env, self.monitor.clone());
        let health_evaluation = env.run_blocking(move || monitor.evaluate()).await;
        let health_evaluation =
            health_evaluation.map_err(|error| Status::internal(format!("cannot list the problems: {error}")))?;
        let mut response = GetStatusResponse {
            problems: health_evaluation.problems,
            unchecked: health_evaluation.unchecked,
            has_pending_checks: health_evaluation.has_pending_checks,
            time_ns: env.clock.now_ns(),
            ..GetStatusResponse::default()
        };
        if request.get_ref().with_details {
            response.services =
                health_evaluation.services.into_iter().map(|(id, summary)| (id.into(), summary.into())).collect();
            let reports = self.monitor.node_reports().snapshot().into_iter();
            response.nodes = reports.filter_map(|(id, report)| Some((id.into(), report.health.clone()?))).collect();
        }
        Ok(Response::new(response))
    }
}
