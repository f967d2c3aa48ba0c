//! A real ACME server on the lab's switch: Debian's pebble, with pebble-challtestsrv as its DNS server.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Result, anyhow};
use serde_json::json;

use crate::Lab;
use crate::namespace::Namespace;
use crate::test_ca::TestCa;
use crate::wait::try_until;

const DNS_SERVER: &str =
    "pebble-challtestsrv -defaultIPv6= -http01= -https01= -tlsalpn01= -dns01 127.0.0.1:8053 -management 127.0.0.1:8055";
const ACME_SERVER: &str = "pebble -strict -config config.json -dnsserver";

/// Both servers. Dropping it kills them, and prints their log if the test has failed.
pub struct Pebble {
    /// The flags of `swarm update` that select this server.
    pub flags: String,
    /// The root of the certificates that it issues, in PEM.
    pub root_pem: String,
    address: Ipv4Addr,
    api_root: String,
    switch: Namespace,
    log: PathBuf,
    processes: Vec<Child>,
}

impl Pebble {
    /// Starts a server whose certificates are valid for `lifetime`. Every name resolves to the lab's last node.
    ///
    /// # Errors
    /// When pebble is missing or does not answer.
    pub fn start(lab: &Lab, lifetime: Duration) -> Result<Self> {
        Self::with_name_server(lab, lifetime, "127.0.0.1:8053")
    }

    /// Starts a server that looks all names up at `name_server`, which is `IP:PORT`.
    ///
    /// # Errors
    /// When pebble is missing or does not answer.
    pub fn with_name_server(lab: &Lab, lifetime: Duration, name_server: &str) -> Result<Self> {
        let (directory, address) = (lab.directory().join("pebble"), lab.gateway());
        let ca = TestCa::create(&directory)?;
        let certificate = ca.issue("api", &format!("IP:{address}"))?;
        let config = json!({"pebble": {
            "listenAddress": format!("{address}:14000"),
            "managementListenAddress": format!("{address}:15000"),
            "externalAccountMACKeys": {"customer": "B".repeat(44)},
            "httpPort": 80,
            "tlsPort": 443,
            "certificate": certificate,
            "privateKey": certificate,
            "certificateValidityPeriod": lifetime.as_secs(),
        }});
        fs::write(directory.join("config.json"), config.to_string())?;
        let api_root = ca.root.display().to_string();
        let mut pebble = Self {
            flags: format!(
                "--acme-directory https://{address}:14000/dir --acme-ca {api_root} --acme-email ops@example.com"
            ),
            root_pem: String::new(),
            address,
            api_root: api_root.clone(),
            switch: lab.switch.clone(),
            log: directory.join("log"),
            processes: Vec::new(),
        };
        let log = File::create(&pebble.log)?;
        for line in [DNS_SERVER, &format!("{ACME_SERVER} {name_server}")] {
            let mut command = lab.switch.command();
            command.args(line.split(' ')).current_dir(&directory);
            // By default pebble sleeps, skips challenges and rejects nonces at random.
            command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0"), ("PEBBLE_WFE_NONCEREJECT", "0")]);
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
            pebble.processes.push(command.spawn()?);
        }
        pebble.request(&["--cacert", &api_root, &format!("https://{address}:14000/dir")])?;
        pebble.root_pem = pebble.request(&["--cacert", &api_root, &format!("https://{address}:15000/roots/0")])?;
        pebble.resolve_to(lab.node(lab.nodes.len()).address)?;
        Ok(pebble)
    }

    /// Makes every name resolve to `address`.
    ///
    /// # Errors
    /// When the DNS server does not answer.
    pub fn resolve_to(&self, address: Ipv4Addr) -> Result<()> {
        self.request(&["-d", &json!({"ip": address}).to_string(), "http://127.0.0.1:8055/set-default-ipv4"]).map(drop)
    }

    /// The number of orders that it has received.
    #[must_use]
    pub fn orders(&self) -> usize {
        self.read_log().matches("Added order ").count()
    }

    /// The number of certificates that it has issued.
    #[must_use]
    pub fn issued(&self) -> usize {
        self.read_log().matches("Issued certificate serial ").count()
    }

    /// Whether it has revoked the certificate with this serial number, which is hexadecimal.
    ///
    /// # Errors
    /// When it has issued no such certificate.
    pub fn is_revoked(&self, serial: &str) -> Result<bool> {
        let url = format!("https://{}:15000/cert-status-by-serial/{}", self.address, serial.replace(':', ""));
        let status: serde_json::Value = serde_json::from_str(&self.request(&["--cacert", &self.api_root, &url])?)?;
        Ok(status["Status"] == "Revoked")
    }

    /// Whether it has tried an HTTP-01 challenge for `host`.
    #[must_use]
    pub fn has_tried_http(&self, host: &str) -> bool {
        self.read_log().contains(&format!("validate w/ HTTP: http://{host}:"))
    }

    fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Runs curl until it succeeds.
    fn request(&self, arguments: &[&str]) -> Result<String> {
        let curl = [&["curl", "-fsS", "--noproxy", "*"], arguments].concat();
        try_until(Duration::from_secs(60), &mut || self.switch.tool(&curl).map_err(|error| format!("{error:#}")))
            .map_err(|reason| anyhow!("pebble does not answer: {reason}\n{}", self.read_log()))
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        for process in &mut self.processes {
            process.kill().ok();
            process.wait().ok();
        }
        if std::thread::panicking() {
            eprintln!("===== pebble =====\n{}", self.read_log());
        }
    }
}
