//! The BuildKit session services other than file transfer: registry credentials, secrets, upload of standard input and
//! health checks.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Mutex, PoisonError};

use bollard_buildkit_proto::health::health_check_response::ServingStatus;
use bollard_buildkit_proto::health::health_server::Health;
use bollard_buildkit_proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse};
use bollard_buildkit_proto::moby::buildkit::secrets::v1::secrets_server::Secrets;
use bollard_buildkit_proto::moby::buildkit::secrets::v1::{GetSecretRequest, GetSecretResponse};
use bollard_buildkit_proto::moby::filesync::v1::auth_server::Auth;
use bollard_buildkit_proto::moby::filesync::v1::{
    CredentialsRequest, CredentialsResponse, FetchTokenRequest, FetchTokenResponse, GetTokenAuthorityRequest,
    GetTokenAuthorityResponse, VerifyTokenAuthorityRequest, VerifyTokenAuthorityResponse,
};
use bollard_buildkit_proto::moby::upload::v1::BytesMessage;
use bollard_buildkit_proto::moby::upload::v1::upload_server::Upload;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use skep_builder::BuildSecret;
use skep_common::blocking::try_blocking;
use skep_common::error::Error;
use skep_common::input;
use skep_image::CredentialFiles;
use tonic::{Request, Response, Status, Streaming};

use super::parts::{create_response_stream, read_in_chunks, to_grpc_status};

/// The host of docker.io, which BuildKit uses when it requests the credentials.
const DOCKER_HUB: &str = "registry-1.docker.io";

/// The user's credentials. BuildKit uses them to fetch registry tokens itself.
#[derive(Debug)]
pub(crate) struct AuthService(pub CredentialFiles);

#[tonic::async_trait]
impl Auth for AuthService {
    async fn credentials(&self, request: Request<CredentialsRequest>) -> Result<Response<CredentialsResponse>, Status> {
        let (credential_files, host) = (self.0.clone(), request.into_inner().host);
        let registry = if host == DOCKER_HUB { "docker.io".to_owned() } else { host };
        let credential_lookup = try_blocking(move || Ok(credential_files.find(&registry, "")?))
            .await
            .map_err(|error| to_grpc_status(&error))?;
        if let Some(helper_error) = credential_lookup.trouble {
            tracing::warn!(trouble = helper_error, "cannot get registry credentials for BuildKit");
        }
        let stored_credentials = credential_lookup.credentials.unwrap_or_default();
        Ok(Response::new(match stored_credentials.identity_token {
            Some(secret) => CredentialsResponse { username: String::new(), secret },
            None => CredentialsResponse { username: stored_credentials.username, secret: stored_credentials.password },
        }))
    }

    async fn fetch_token(&self, _: Request<FetchTokenRequest>) -> Result<Response<FetchTokenResponse>, Status> {
        Err(tokens_unsupported_status())
    }

    async fn get_token_authority(
        &self,
        _: Request<GetTokenAuthorityRequest>,
    ) -> Result<Response<GetTokenAuthorityResponse>, Status> {
        Err(tokens_unsupported_status())
    }

    async fn verify_token_authority(
        &self,
        _: Request<VerifyTokenAuthorityRequest>,
    ) -> Result<Response<VerifyTokenAuthorityResponse>, Status> {
        Err(tokens_unsupported_status())
    }
}

/// On this error, BuildKit falls back to requesting the credentials.
fn tokens_unsupported_status() -> Status {
    Status::unimplemented("fetching tokens is not supported")
}

/// Secrets by their names.
#[derive(Debug)]
pub(crate) struct SecretService(pub BTreeMap<String, BuildSecret>);

#[tonic::async_trait]
impl Secrets for SecretService {
    async fn get_secret(&self, request: Request<GetSecretRequest>) -> Result<Response<GetSecretResponse>, Status> {
        let secret_id = request.into_inner().id;
        let data = match self.0.get(&secret_id).cloned() {
            Some(BuildSecret::Value(value)) => value,
            Some(BuildSecret::File(path)) => {
                let read_result =
                    try_blocking(move || input::read_file(&path).map_err(Error::file("read", &path))).await;
                read_result.map_err(|error| to_grpc_status(&error))?
            }
            None => {
                return Err(Status::not_found(format!(
                    "build secret {secret_id:?} was not provided: pass it with --secret"
                )));
            }
        };
        Ok(Response::new(GetSecretResponse { data }))
    }
}

/// The gRPC service through which BuildKit reads skep's standard input. Only the first request gets the data, because the input can be read
/// only once.
pub(crate) struct UploadService(pub Mutex<Option<Box<dyn Read + Send>>>);

#[tonic::async_trait]
impl Upload for UploadService {
    type PullStream = BoxStream<'static, Result<BytesMessage, Status>>;

    async fn pull(&self, _: Request<Streaming<BytesMessage>>) -> Result<Response<Self::PullStream>, Status> {
        let input = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let input =
            input.ok_or_else(|| Status::not_found("no build context on standard input, or it was already sent"))?;
        Ok(Response::new(create_response_stream(|sender| async move {
            let send_chunk = move |data| sender.blocking_send(BytesMessage { data }).is_ok();
            try_blocking(move || read_in_chunks(input, send_chunk).map_err(Error::pipe))
                .await
                .map_err(|error| to_grpc_status(&error))
        })))
    }
}

/// Answers health checks. BuildKit sends one every few seconds and cancels the build if there is no response.
#[derive(Debug)]
pub(crate) struct HealthService;

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(&self, _: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        Ok(Response::new(HealthCheckResponse { status: ServingStatus::Serving.into() }))
    }

    async fn list(&self, _: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
        Ok(Response::new(HealthListResponse::default()))
    }

    async fn watch(&self, _: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(stream::pending().boxed()))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn buildkit_gets_credentials_of_the_requested_registry() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        let text =
            r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpi"}, "r.example": {"identitytoken": "t"}}}"#;
        fs::write(&path, text).unwrap();
        let accounts = AuthService(CredentialFiles::new(vec![path]));
        for (host, username, secret) in [(DOCKER_HUB, "a", "b"), ("r.example", "", "t"), ("other.example", "", "")] {
            let request = Request::new(CredentialsRequest { host: host.to_owned() });
            let response = accounts.credentials(request).await.unwrap().into_inner();
            assert_eq!((response.username.as_str(), response.secret.as_str()), (username, secret), "{host}");
        }
    }

    #[tokio::test]
    async fn build_secret_is_read_on_request_and_hidden_from_debug_output() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let service = SecretService(BTreeMap::from([
            ("value".to_owned(), BuildSecret::Value(b"quiet".to_vec())),
            ("file".to_owned(), BuildSecret::File(path.clone())),
        ]));
        assert!(!format!("{service:?}").contains("quiet") && !format!("{service:?}").contains("113"));
        let fetch = async |id: &str| {
            let request = GetSecretRequest { id: id.to_owned(), ..GetSecretRequest::default() };
            service.get_secret(Request::new(request)).await.map(|response| response.into_inner().data)
        };
        assert!(fetch("file").await.unwrap_err().message().contains(path.to_str().unwrap()));
        fs::write(&path, "loud").unwrap();
        assert_eq!(
            (fetch("value").await.unwrap(), fetch("file").await.unwrap()),
            (b"quiet".to_vec(), b"loud".to_vec())
        );
        assert_eq!(fetch("other").await.unwrap_err().code(), tonic::Code::NotFound);
    }
}
