//! Deprecated names, which keep programs written for earlier releases compiling.

use hyper::header::HeaderMap;
use skep_base::error::Result;
use skep_image::CredentialFiles;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{BuildImage, BuildProgress, BuildRelay};

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `BuildProgress`")]
pub type BuildNews = BuildProgress;

impl BuildImage {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `credentials_from_helpers`")]
    pub fn logins_kept_elsewhere(&self, credentials: &CredentialFiles) -> Result<Option<String>> {
        self.credentials_from_helpers(credentials)
    }
}

impl BuildRelay {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `serve_grpc`")]
    pub async fn answer(self, client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        self.serve_grpc(client).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `proxy_session`")]
    pub async fn attend(self, headers: HeaderMap, client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        self.proxy_session(headers, client).await
    }
}
