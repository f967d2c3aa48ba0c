//! The `syslog` log driver: RFC 3164 and RFC 5424, over UDP, TCP, TLS or a Unix socket.

use std::io;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::address::Address;
use super::connection::{Connection, Tls};
use super::{Driver, Message};
use crate::error::{Error, Result};
use crate::logs::LogStream;
use crate::logs::attributes::ContainerInfo;
use crate::logs::options::Options;

/// The possible paths of the local syslog socket.
const LOCAL_SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
const PORT: u16 = 514;

const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp", "", "", "",
    "", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
];
const DAEMON: usize = 3;

/// How messages are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SyslogFormat {
    /// The local syslog format, without a host name.
    Local,
    Rfc3164,
    Rfc5424,
    /// RFC 5424 with microsecond timestamps.
    Rfc5424Micro,
}

/// The `syslog` log driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Syslog {
    /// `None` means the local syslog.
    address: Option<Address>,
    facility: usize,
    form: SyslogFormat,
    tls: Tls,
    tag: String,
    host: String,
}

impl Syslog {
    /// Parses the driver's options.
    ///
    /// # Errors
    /// An option is invalid.
    pub(super) fn from_options(
        options: &mut Options<'_>,
        container_info: ContainerInfo<'_>,
        tag: String,
    ) -> Result<Self> {
        let address = options.take("syslog-address");
        let address = address.map(|text| Address::parse("syslog-address", text, Some(PORT))).transpose()?;
        let facility = match options.take("syslog-facility") {
            None => DAEMON,
            Some(text) => {
                let number = text.parse().ok().filter(|number| *number < FACILITIES.len());
                let by_name = FACILITIES.iter().position(|name| *name == text);
                by_name.or(number).ok_or_else(|| Error::InvalidConfig("invalid syslog facility".to_owned()))?
            }
        };
        let syslog_format = match options.take("syslog-format") {
            None => SyslogFormat::Local,
            Some("rfc3164") => SyslogFormat::Rfc3164,
            Some("rfc5424") => SyslogFormat::Rfc5424,
            Some("rfc5424micro") => SyslogFormat::Rfc5424Micro,
            Some(_) => return Err(Error::InvalidConfig("Invalid syslog format".to_owned())),
        };
        let tls = Tls {
            authorities: options.take("syslog-tls-ca-cert").map(Into::into),
            certificate: options.take("syslog-tls-cert").map(Into::into),
            key: options.take("syslog-tls-key").map(Into::into),
            // As in Docker, only the option's presence matters, not its value.
            is_blind: options.take_is_present("syslog-tls-skip-verify"),
        };
        Ok(Self { address, facility, form: syslog_format, tls, tag, host: container_info.host.to_owned() })
    }

    fn format_message(&self, message: &Message<'_>, zone: TimeZone, pid: u32) -> String {
        let severity = if message.stream == LogStream::Stderr { 3 } else { 6 };
        let priority = self.facility * 8 + severity;
        let (Self { tag, host, .. }, text) = (self, message.text);
        let time = message.time.to_zoned(zone);
        let offset = if time.offset().is_zero() { "Z".to_owned() } else { time.strftime("%:z").to_string() };
        let rfc3164_time = time.strftime("%b %e %H:%M:%S");
        let rfc5424_time = time.strftime("%Y-%m-%dT%H:%M:%S");
        let formatted_message = match self.form {
            SyslogFormat::Local => format!("<{priority}>{rfc3164_time} {tag}[{pid}]: {text}\n"),
            SyslogFormat::Rfc3164 => format!("<{priority}>{rfc3164_time} {host} {tag}[{pid}]: {text}\n"),
            SyslogFormat::Rfc5424 => {
                format!("<{priority}>1 {rfc5424_time}{offset} {host} {tag} {pid} {tag} - {text}\n")
            }
            SyslogFormat::Rfc5424Micro => {
                let microseconds = time.strftime("%6f");
                format!("<{priority}>1 {rfc5424_time}.{microseconds}{offset} {host} {tag} {pid} {tag} - {text}\n")
            }
        };
        match (&self.address, self.form) {
            // RFC 5425: each message is prefixed with its length.
            (Some(Address::Tls(_)), SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro) => {
                format!("{} {formatted_message}", formatted_message.len())
            }
            _ => formatted_message,
        }
    }
}

impl Driver for Syslog {
    fn connect(&self) -> io::Result<Connection> {
        if let Some(address) = &self.address {
            return Connection::open(address, &self.tls);
        }
        let local_connection =
            LOCAL_SOCKETS.iter().find_map(|path| Connection::connect_unix_datagram(path.as_ref()).ok());
        let local_connection = local_connection
            .or_else(|| LOCAL_SOCKETS.iter().find_map(|path| Connection::connect_unix_stream(path.as_ref()).ok()));
        local_connection.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "Unix syslog delivery error"))
    }

    fn send(&self, connection: &mut Connection, message: &Message<'_>) -> io::Result<()> {
        // Docker skips empty lines.
        if message.text.is_empty() {
            return Ok(());
        }
        connection.send(self.format_message(message, TimeZone::system(), std::process::id()).as_bytes())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::Remote;
    use super::super::tests::{message, remote};
    use super::*;

    fn formatted_message(options: &[(&str, &str)]) -> String {
        let Ok(Remote::Syslog(syslog)) = remote("syslog", options) else { return String::new() };
        syslog.format_message(&message("hello"), TimeZone::UTC, 7)
    }

    #[test]
    fn syslog_driver_skips_empty_lines() {
        let Ok(Remote::Syslog(syslog)) = remote("syslog", &[]) else { unreachable!() };
        let (sender, receiver) = std::os::unix::net::UnixDatagram::pair().unwrap();
        let mut connection = Connection::Datagrams(sender);
        for text in ["", "hello"] {
            syslog.send(&mut connection, &message(text)).unwrap();
        }
        let mut buffer = [0; 256];
        let length = receiver.recv(&mut buffer).unwrap();
        assert!(buffer[..length].ends_with(b": hello\n"));
    }

    #[test]
    fn syslog_messages_follow_local_rfc3164_and_rfc5424_formats() {
        assert_eq!(formatted_message(&[]), "<30>Jan  2 03:04:05 0123456789ab[7]: hello\n");
        let options = [("tag", "{{.Name}}"), ("syslog-facility", "local1")];
        let form = |form| formatted_message(&[options.as_slice(), &[("syslog-format", form)]].concat());
        assert_eq!(form("rfc3164"), "<142>Jan  2 03:04:05 node1 web[7]: hello\n");
        assert_eq!(form("rfc5424"), "<142>1 2026-01-02T03:04:05Z node1 web 7 web - hello\n");
        assert_eq!(form("rfc5424micro"), "<142>1 2026-01-02T03:04:05.678901Z node1 web 7 web - hello\n");
        let counted = [("syslog-address", "tcp+tls://a"), ("syslog-format", "rfc5424"), ("tag", "t")];
        assert_eq!(formatted_message(&counted), "47 <30>1 2026-01-02T03:04:05Z node1 t 7 t - hello\n");
    }

    #[test]
    fn invalid_syslog_options_are_rejected() {
        for (option, expected) in [
            (("syslog-facility", "local9"), "invalid syslog facility"),
            (("syslog-facility", "24"), "invalid syslog facility"),
            (("syslog-format", "rfc1"), "Invalid syslog format"),
            (("syslog-address", "here"), "syslog-address should be in form proto://address, got here"),
        ] {
            assert_eq!(remote("syslog", &[option]).unwrap_err().to_string(), expected);
        }
    }
}
