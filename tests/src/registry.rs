//! Debian's `docker-registry` on an address of the lab, and pushing images to it.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::http;
use crate::images::{Image, tutorial};
use crate::namespace::Namespace;
use crate::program::run;
use crate::wait::try_until;

/// A running registry.
pub struct Registry {
    /// Where it listens, inside the lab's switch.
    pub address: SocketAddr,
    namespace: Namespace,
    directory: PathBuf,
    process: Child,
}

impl Registry {
    /// Starts a registry with its configuration and data in `directory`, listening on `address` in `namespace`.
    ///
    /// # Errors
    /// When `docker-registry` is missing or does not respond.
    pub fn start(namespace: &Namespace, directory: &Path, address: SocketAddr) -> Result<Self> {
        let registry = Self::spawn(namespace, directory, address, "")?;
        registry.wait_for(move || http::get(address, "/v2/").map(drop))?;
        Ok(registry)
    }

    /// Starts a second registry with the same images, which serves TLS on `port` like a real registry. Its certificate is self-signed.
    ///
    /// # Errors
    /// When `openssl` is missing, or the registry does not listen.
    pub fn with_tls(&self, port: u16) -> Result<Self> {
        let [key, certificate] = ["key.pem", "certificate.pem"].map(|name| self.directory.join(name));
        let mut openssl = Command::new("openssl");
        openssl.args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-subj",
            "/CN=lab",
        ]);
        run(openssl.arg("-keyout").arg(&key).arg("-out").arg(&certificate))?.success()?;
        let tls = format!("  tls:\n    key: {}\n    certificate: {}\n", key.display(), certificate.display());
        let address = SocketAddr::new(self.address.ip(), port);
        let registry = Self::spawn(&self.namespace, &self.directory, address, &tls)?;
        registry.wait_for(move || Ok(TcpStream::connect(address).map(drop)?))?;
        Ok(registry)
    }

    /// `http_config` holds extra lines for the `http` section of the configuration.
    fn spawn(namespace: &Namespace, directory: &Path, address: SocketAddr, http_config: &str) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let config = directory.join("config.yml");
        fs::write(
            &config,
            format!(
                "version: 0.1\nlog:\n  level: error\n  accesslog:\n    disabled: true\nstorage:\n  \
                 filesystem:\n    rootdirectory: {}\n  delete:\n    enabled: true\nhttp:\n  addr: {address}\n  \
                 secret: lab\n{http_config}",
                directory.join("data").display()
            ),
        )?;
        let log = fs::File::options().create(true).append(true).open(directory.join("log"))?;
        let mut command = namespace.command();
        command.args(["docker-registry", "serve"]).arg(&config);
        let process = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot start docker-registry: run `make deps`")?;
        Ok(Self { address, namespace: namespace.clone(), directory: directory.to_owned(), process })
    }

    fn wait_for(&self, probe: impl Fn() -> Result<()> + Copy + Send + 'static) -> Result<()> {
        try_until(Duration::from_secs(20), &mut || self.namespace.inside(probe).map_err(|error| format!("{error:#}")))
            .map_err(|reason| anyhow::anyhow!("docker-registry does not answer: {reason}"))?;
        Ok(())
    }

    /// Pushes `image` over the registry protocol.
    ///
    /// # Errors
    /// When the registry refuses a part of it.
    pub fn push(&self, image: &Image) -> Result<()> {
        let (address, image) = (self.address, image.clone());
        self.namespace.inside(move || push(address, &image))
    }

    /// Pushes the tutorial's images.
    pub(crate) fn stock(&self) -> Result<()> {
        tutorial::all()?.iter().try_for_each(|image| self.push(image))
    }

    /// Fills an empty registry with the tutorial's images. Packing and pushing them takes longer than most tests, so the first
    /// registry leaves its files in the directory `cache`, and the others copy them.
    pub(crate) fn stock_from(&self, cache: &Path) -> Result<()> {
        let copy = |from: &Path, to: &Path| run(Command::new("cp").arg("-aT").arg(from).arg(to))?.success().map(drop);
        let data = self.directory.join("data");
        let lock = fs::File::create(cache.with_extension("lock"))?;
        lock.lock()?;
        if cache.exists() {
            drop(lock);
            return copy(cache, &data);
        }
        self.stock()?;
        let partial = cache.with_extension("partial");
        copy(&data, &partial)?;
        Ok(fs::rename(partial, cache)?)
    }

    /// Stops the registry, so that connections to it are refused.
    pub fn stop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Pushes `image` to the registry at `address` from the namespace of the calling thread.
///
/// # Errors
/// When the registry refuses a part of it.
pub fn push(address: SocketAddr, image: &Image) -> Result<()> {
    let base = format!("/v2/{}", image.repository);
    for blob in &image.blobs {
        let at = format!("{base}/blobs/{}", blob.digest);
        if http::request(address, "HEAD", &at, &[], &[])?.status == 200 {
            continue;
        }
        let upload = http::request(address, "POST", &format!("{base}/blobs/uploads/"), &[], &[])?;
        let location = upload.header("location").context("an upload without a location")?;
        let path = path_of(location);
        let joint = if path.contains('?') { '&' } else { '?' };
        let put = http::request(
            address,
            "PUT",
            &format!("{path}{joint}digest={}", blob.digest),
            &[("Content-Type", "application/octet-stream")],
            &blob.bytes,
        )?;
        if put.status != 201 {
            bail!("pushing {at}: {} {}", put.status, put.text());
        }
    }
    let last = image.manifests.len().saturating_sub(1);
    for (index, manifest) in image.manifests.iter().enumerate() {
        let reference = if index == last { &image.tag } else { &manifest.blob.digest };
        let put = http::request(
            address,
            "PUT",
            &format!("{base}/manifests/{reference}"),
            &[("Content-Type", manifest.media_type)],
            &manifest.blob.bytes,
        )?;
        if put.status != 201 {
            bail!("pushing {base}:{reference}: {} {}", put.status, put.text());
        }
    }
    Ok(())
}

/// The part of a URL after its host, or the whole string if it is not a URL.
pub(crate) fn path_of(location: &str) -> &str {
    location
        .strip_prefix("http://")
        .and_then(|rest| rest.find('/').and_then(|slash| rest.get(slash..)))
        .unwrap_or(location)
}

/// The digest that `reference` resolves to, for tests that check a registry's contents.
///
/// # Errors
/// When the registry does not know it.
pub fn digest_of(namespace: &Namespace, address: SocketAddr, repository: &str, reference: &str) -> Result<String> {
    let path = format!("/v2/{repository}/manifests/{reference}");
    namespace.inside(move || {
        let accept = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
            application/vnd.docker.distribution.manifest.list.v2+json, \
            application/vnd.docker.distribution.manifest.v2+json";
        let response = http::request(address, "HEAD", &path, &[("Accept", accept)], &[])?;
        let digest = response.header("docker-content-digest").context("no digest")?;
        Ok(digest.to_owned())
    })
}
