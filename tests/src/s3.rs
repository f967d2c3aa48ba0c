//! A real S3 server on the lab's switch: SeaweedFS from conda-forge.

use std::fs::{self, File};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::Lab;
use crate::api::client;
use crate::wait::try_until;

/// The only credentials that the server accepts, as environment variables.
pub const CREDENTIALS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "lab"), ("AWS_SECRET_ACCESS_KEY", "lab-secret")];
/// How far above its HTTP port each component has its gRPC port.
const GRPC_OFFSET: u16 = 10_000;

/// A running server with one empty bucket. Dropping it kills the server.
pub struct S3Server {
    /// The bucket, as restic and skep name it.
    pub url: String,
    /// The port of the S3 API.
    pub port: u16,
    components: [(&'static str, u16); 4],
    process: Child,
}

impl S3Server {
    /// Starts the server and creates the bucket.
    ///
    /// # Errors
    /// When SeaweedFS is missing or does not answer.
    pub fn start(lab: &Lab) -> Result<Self> {
        let directory = lab.directory().join("s3");
        fs::create_dir_all(&directory)?;
        // SeaweedFS names Unix sockets in /tmp after its ports, so each lab needs ports of its own.
        let port = 12_000 + 4 * u16::from(lab.gateway().octets()[2]);
        let components = [("s3", port), ("master", port + 1), ("volume", port + 2), ("filer", port + 3)];
        let log = directory.join("log");
        let process = lab
            .switch
            .command()
            .arg(client("storage/bin/weed")?)
            .args(["-logtostderr", "server", "-master.telemetry=false", "-master.peers=none"])
            .args(["-master.volumeSizeLimitMB=256", "-volume.max=64", "-volume.minFreeSpace=0"])
            .args(["-s3", "-s3.port.iceberg=0"])
            .args([format!("-dir={}", directory.display()), format!("-ip={}", lab.gateway())])
            .args(components.map(|(name, port)| format!("-{name}.port={port}")))
            .current_dir(&directory)
            .env_clear()
            .envs(CREDENTIALS)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;
        let bucket = format!("http://{}:{port}/backups", lab.gateway());
        let server = Self { url: format!("s3:{bucket}"), port, components, process };
        let user = CREDENTIALS.map(|(_, value)| value).join(":");
        let put = ["curl", "-fsS", "--noproxy", "*", "-X", "PUT", &bucket];
        let sign = ["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &user, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        let mut create = || lab.switch.tool(&[&put[..], &sign].concat()).map_err(|error| format!("{error:#}"));
        try_until(Duration::from_secs(90), &mut create).map_err(|reason| {
            anyhow!("cannot create a bucket: {reason}\n{}", fs::read_to_string(&log).unwrap_or_default())
        })?;
        Ok(server)
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        for (name, port) in self.components {
            fs::remove_file(format!("/tmp/seaweedfs-{name}-{port}.sock")).ok();
            fs::remove_file(format!("/tmp/seaweedfs-{name}-grpc-{}.sock", port + GRPC_OFFSET)).ok();
        }
    }
}
