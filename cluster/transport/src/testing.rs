//! A double for the tests of the swarm's crates.

use skep_cluster_api::ca_server::Ca;
use skep_cluster_api::{GetRootCaRequest, GetRootCaResponse, IssueCertificateRequest, IssueCertificateResponse};
use tonic::{Request, Response, Status};

/// Answers the call by which a node checks that a manager responds, and issues no certificate.
pub struct RespondingCa;

#[tonic::async_trait]
impl Ca for RespondingCa {
    async fn get_root_ca(&self, _: Request<GetRootCaRequest>) -> Result<Response<GetRootCaResponse>, Status> {
        Ok(Response::new(GetRootCaResponse::default()))
    }

    async fn issue_certificate(
        &self,
        _: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        Err(Status::unimplemented("this double issues no certificates"))
    }
}
