//! Real name servers on the lab's switch: Debian's Knot as the primary and the secondary of `example.com`.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::Lab;
use crate::namespace::Namespace;
use crate::wait::try_until;

/// The TSIG key that may update TXT records, in base64.
pub const KEY: &str = "dGhlIFRTSUcga2V5IG9mIHRoZSBsYWIncyB0ZXN0cyEh";
/// The address of the secondary server.
pub const SECONDARY: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 54);
const PRIMARY: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 53);

/// Both servers. Dropping it kills them, and prints their log if the test has failed.
pub struct Knot {
    /// The content of a secret for `--acme-dns`.
    pub secret: String,
    switch: Namespace,
    directory: PathBuf,
    processes: Vec<Child>,
}

impl Knot {
    /// Serves the zone with these additional lines. The secondary also has an IPv6 address, which no node can reach.
    ///
    /// # Errors
    /// When Knot is missing or does not load the zone.
    pub fn start(lab: &Lab, records: &str) -> Result<Self> {
        let mut knot = Self {
            secret: format!(
                "provider=rfc2136\nserver=ns1.example.com\nkey-name=skep\nkey-secret={KEY}\nresolvers={PRIMARY}\n"
            ),
            switch: lab.switch.clone(),
            directory: lab.directory().join("knot"),
            processes: Vec::new(),
        };
        let zone = format!(
            "$TTL 60\n@ SOA ns1 ops 1 3600 1 86400 60\n@ NS ns1\n@ NS ns2\nns1 A {PRIMARY}\nns2 A {SECONDARY}\n\
             ns2 AAAA 2001:db8::54\n{records}\n"
        );
        fs::create_dir_all(knot.directory.join("primary"))?;
        fs::create_dir_all(knot.directory.join("secondary"))?;
        fs::write(knot.directory.join("primary/example.com.zone"), zone)?;
        let log = File::create(knot.directory.join("log"))?;
        for address in [PRIMARY, SECONDARY] {
            lab.switch.tool(&["ip", "address", "add", &format!("{address}/32"), "dev", "lo"])?;
        }
        for (role, address, peer, link) in
            [("primary", PRIMARY, SECONDARY, "notify"), ("secondary", SECONDARY, PRIMARY, "master")]
        {
            let directory = knot.directory.join(role).display().to_string();
            let config = format!(
                r#"
server:
  listen: {address}@53
  rundir: "{directory}"
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
log:
  - target: stderr
    any: info
database:
  storage: "{directory}"
key:
  - id: skep
    algorithm: hmac-sha256
    secret: {KEY}
remote:
  - id: peer
    address: {peer}@53
acl:
  - id: update
    key: skep
    action: update
    update-type: TXT
  - id: replicate
    address: [{PRIMARY}, {SECONDARY}]
    action: [transfer, notify]
zone:
  - domain: example.com
    storage: "{directory}"
    acl: [update, replicate]
    {link}: peer
"#
            );
            fs::write(format!("{directory}/knot.conf"), config)?;
            let mut command = lab.switch.command();
            command.args(["knotd", "-c", &format!("{directory}/knot.conf")]);
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
            knot.processes.push(command.spawn()?);
            try_until(Duration::from_secs(60), &mut || {
                knot.control(role, "zone-read").map_err(|error| format!("{error:#}"))
            })
            .map_err(|reason| anyhow!("the {role} has no zone: {reason}\n{}", knot.read_log()))?;
        }
        Ok(knot)
    }

    /// The names of the primary's TXT records, one for each value, sorted and without the zone.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn txt_names(&self) -> Result<Vec<String>> {
        let zone = self.control("primary", "zone-read")?;
        let names = zone.lines().filter(|line| line.contains(" TXT ")).filter_map(|line| line.split(' ').nth(1));
        let mut names: Vec<_> = names.map(|name| name.trim_end_matches(".example.com.").to_owned()).collect();
        names.sort();
        Ok(names)
    }

    /// Stops or resumes the secondary's zone transfers.
    ///
    /// # Errors
    /// When the server does not answer.
    pub fn set_lagging(&self, is_lagging: bool) -> Result<()> {
        self.control("secondary", if is_lagging { "zone-freeze" } else { "zone-thaw" }).map(drop)
    }

    fn control(&self, role: &str, action: &str) -> Result<String> {
        let socket = self.directory.join(role).join("knot.sock").display().to_string();
        self.switch.tool(&["knotc", "--blocking", "--socket", &socket, action, "example.com"])
    }

    fn read_log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        for process in &mut self.processes {
            process.kill().ok();
            process.wait().ok();
        }
        if std::thread::panicking() {
            eprintln!("===== knot =====\n{}", self.read_log());
        }
    }
}
