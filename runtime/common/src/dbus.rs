//! A minimal D-Bus client for systemd and firewalld: sequential method calls over a dedicated connection.

use std::fmt;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::unistd::geteuid;

/// The system bus socket, which not every host has.
const BUS: &str = "/run/dbus/system_bus_socket";

/// The maximum length of a D-Bus reply, in bytes. Longer replies are rejected.
const REPLY_LEN_MAX: usize = 32 << 20;

/// D-Bus message types.
const CALL: u8 = 1;
const RETURN: u8 = 2;
const ERROR: u8 = 3;

/// The destination of a D-Bus method call.
#[derive(Debug)]
pub struct Object {
    /// The service's name on the bus.
    pub name: &'static str,
    /// The object path.
    pub path: &'static str,
    /// The interface name.
    pub interface: &'static str,
}

const DAEMON: Object =
    Object { name: "org.freedesktop.DBus", path: "/org/freedesktop/DBus", interface: "org.freedesktop.DBus" };

/// Why a D-Bus method call failed.
#[derive(Debug)]
pub enum Failure {
    /// No reply arrived.
    Silence(io::Error),
    /// The reply was an error.
    Refused {
        /// The reply's header, which contains the error name.
        head: String,
        /// The error message.
        message: String,
    },
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Silence(error) => error.fmt(f),
            Self::Refused { message, .. } => f.write_str(message),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Silence(error)
    }
}

/// The value of a D-Bus property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A boolean.
    Flag(bool),
    /// A 64-bit integer.
    Number(u64),
    /// A string.
    Text(String),
    /// Process ids.
    Processes(Vec<u32>),
    /// Devices and how they may be used.
    Devices(Vec<(String, String)>),
}

/// A property of a systemd unit.
pub type Property = (&'static str, Value);

/// A message in wire format. Values are aligned relative to its start.
#[derive(Debug, Default)]
pub struct Text(Vec<u8>);

impl Text {
    fn pad_to_alignment(&mut self, alignment: usize) {
        self.0.resize(self.0.len().next_multiple_of(alignment), 0);
    }

    fn write_u32(&mut self, number: u32) {
        self.pad_to_alignment(4);
        self.0.extend(number.to_le_bytes());
    }

    fn write_u64(&mut self, number: u64) {
        self.pad_to_alignment(8);
        self.0.extend(number.to_le_bytes());
    }

    /// Writes a boolean (D-Bus type `b`).
    pub fn write_bool(&mut self, flag: bool) {
        self.write_u32(flag.into());
    }

    /// Writes a string (D-Bus type `s`).
    pub fn string(&mut self, text: &str) {
        self.write_u32(saturating_u32_length(text.len()));
        self.0.extend(text.as_bytes());
        self.0.push(0);
    }

    /// Writes a signature, which must be shorter than 256 characters.
    fn write_signature(&mut self, text: &str) {
        self.0.push(u8::try_from(text.len()).unwrap_or(u8::MAX));
        self.0.extend(text.as_bytes());
        self.0.push(0);
    }

    /// Writes an array with the given element alignment; `write_elements` writes the elements.
    fn write_array(&mut self, alignment: usize, write_elements: impl FnOnce(&mut Self)) {
        self.write_u32(0);
        let end_of_length = self.0.len();
        self.pad_to_alignment(alignment);
        let start_offset = self.0.len();
        write_elements(self);
        let length = saturating_u32_length(self.0.len() - start_offset);
        self.0[end_of_length - 4..end_of_length].copy_from_slice(&length.to_le_bytes());
    }

    /// Writes an array of properties (D-Bus type `a(sv)`).
    pub fn write_properties(&mut self, properties: &[Property]) {
        self.write_array(8, |text| {
            for (name, value) in properties {
                text.pad_to_alignment(8);
                text.string(name);
                text.write_variant(value);
            }
        });
    }

    /// Writes an empty array of structures.
    pub fn write_empty_struct_array(&mut self) {
        self.write_array(8, |_| {});
    }

    fn write_variant(&mut self, value: &Value) {
        match value {
            Value::Flag(flag) => {
                self.write_signature("b");
                self.write_bool(*flag);
            }
            Value::Number(number) => {
                self.write_signature("t");
                self.write_u64(*number);
            }
            Value::Text(text) => {
                self.write_signature("s");
                self.string(text);
            }
            Value::Processes(pids) => {
                self.write_signature("au");
                self.write_array(4, |text| pids.iter().for_each(|pid| text.write_u32(*pid)));
            }
            Value::Devices(devices) => {
                self.write_signature("a(ss)");
                self.write_array(8, |text| {
                    for (device, access) in devices {
                        text.pad_to_alignment(8);
                        text.string(device);
                        text.string(access);
                    }
                });
            }
        }
    }
}

fn saturating_u32_length(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// The body of a reply. The caller knows its signature, and reads the values in order; `None` means that it is malformed.
#[derive(Debug)]
pub struct Reply {
    body: Vec<u8>,
    position: usize,
}

impl Reply {
    fn take(&mut self, alignment: usize, length: usize) -> Option<&[u8]> {
        let start_offset = self.position.next_multiple_of(alignment);
        let bytes = self.body.get(start_offset..start_offset.checked_add(length)?)?;
        self.position = start_offset + length;
        Some(bytes)
    }

    /// Reads a value of D-Bus type `u` (32-bit integer) or `b` (boolean).
    pub fn read_u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(self.take(4, 4)?.try_into().ok()?))
    }

    /// Reads a value of D-Bus type `s` (string) or `o` (object path).
    pub fn read_string(&mut self) -> Option<String> {
        let length = self.read_u32()? as usize;
        String::from_utf8(self.take(1, length.checked_add(1)?)?.strip_suffix(b"\0")?.to_vec()).ok()
    }

    /// Reads a value of D-Bus type `as` (array of strings).
    pub fn read_strings(&mut self) -> Option<Vec<String>> {
        self.read_array(4, Self::read_string)
    }

    /// An array. The `alignment` of structures and dictionary entries is 8, and that of strings and arrays is 4.
    pub fn read_array<T>(&mut self, alignment: usize, read_element: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let length = self.read_u32()? as usize;
        self.take(alignment, 0)?;
        let (end_offset, mut elements) = (self.position.checked_add(length)?, Vec::new());
        while self.position < end_offset {
            self.take(alignment, 0)?;
            elements.push(read_element(self)?);
        }
        Some(elements)
    }
}

/// A D-Bus connection.
#[derive(Debug)]
pub struct Bus {
    stream: UnixStream,
    serial: u32,
}

impl Bus {
    /// Connects to the system bus. `timeout` applies to each reply.
    ///
    /// # Errors
    /// There is no system bus, or it does not respond.
    pub fn connect(timeout: Duration) -> Result<Self, Failure> {
        let mut bus = Self::connect_to(Path::new(BUS), geteuid().as_raw(), timeout)?;
        bus.call(&DAEMON, "Hello", "", Text::default())?;
        Ok(bus)
    }

    /// Connects directly to a peer's socket. `user` is the caller's uid as the peer sees it.
    ///
    /// # Errors
    /// Nothing listens on the socket, or the peer rejects this user.
    pub fn connect_to(socket: &Path, user: u32, timeout: Duration) -> io::Result<Self> {
        Self::authenticate(UnixStream::connect(socket)?, user, timeout)
    }

    /// Authenticates with `AUTH EXTERNAL`; the kernel vouches for the uid.
    fn authenticate(mut stream: UnixStream, uid: u32, timeout: Duration) -> io::Result<Self> {
        stream.set_read_timeout(Some(timeout))?;
        let uid = hex::encode(uid.to_string());
        // Send `AUTH` and `BEGIN` together, so that both have been read when the reply arrives: systemd misses a short call that it reads
        // together with `BEGIN`.
        stream.write_all(format!("\0AUTH EXTERNAL {uid}\r\nBEGIN\r\n").as_bytes())?;
        let mut reply = Vec::new();
        while !reply.ends_with(b"\r\n") && reply.len() < 256 {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            reply.extend(byte);
        }
        if !reply.starts_with(b"OK") {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(Self { stream, serial: 0 })
    }

    /// Calls a method and waits for the reply.
    ///
    /// # Errors
    /// The reply is an error, or none arrives.
    pub fn call(&mut self, object: &Object, method: &str, signature: &str, body: Text) -> Result<(), Failure> {
        self.exchange([object.name, object.path, object.interface], method, signature, body).map(drop)
    }

    /// Calls a method whose arguments are all strings. `target` is the bus name, the object path and the interface.
    ///
    /// # Errors
    /// The reply is an error, or none arrives.
    pub fn query(&mut self, target: [&str; 3], method: &str, arguments: &[&str]) -> Result<Reply, Failure> {
        let mut body = Text::default();
        arguments.iter().for_each(|argument| body.string(argument));
        self.exchange(target, method, &"s".repeat(arguments.len()), body)
    }

    /// Whether a process owns this bus name. Unlike a method call to the name, this never activates its service.
    ///
    /// # Errors
    /// The bus does not reply.
    pub fn has_owner(&mut self, name: &str) -> Result<bool, Failure> {
        Ok(self.query([DAEMON.name, DAEMON.path, DAEMON.interface], "NameHasOwner", &[name])?.read_u32() == Some(1))
    }

    fn exchange(&mut self, target: [&str; 3], method: &str, signature: &str, body: Text) -> Result<Reply, Failure> {
        self.serial += 1;
        self.stream.write_all(&encode_call(self.serial, target, method, signature, body))?;
        loop {
            let mut header = [0; 16];
            self.stream.read_exact(&mut header)?;
            let u32_at = |offset: usize| {
                u32::from_le_bytes([header[offset], header[offset + 1], header[offset + 2], header[offset + 3]])
                    as usize
            };
            let (body_length, fields_length) = (u32_at(4), u32_at(12));
            if header[0] != b'l' || body_length.max(fields_length) > REPLY_LEN_MAX {
                return Err(io::Error::from(io::ErrorKind::InvalidData).into());
            }
            let mut fields_and_body = vec![0; fields_length.next_multiple_of(8) + body_length];
            self.stream.read_exact(&mut fields_and_body)?;
            let (fields, body) = fields_and_body.split_at(fields_length.next_multiple_of(8));
            match header[1] {
                RETURN => return Ok(Reply { body: body.to_vec(), position: 0 }),
                ERROR => return Err(parse_error_reply(fields, body)),
                // Ignore broadcast signals.
                _ => {}
            }
        }
    }
}

/// Parses an error reply, whose body is usually a message.
fn parse_error_reply(header: &[u8], body: &[u8]) -> Failure {
    let message = body.get(4..).unwrap_or_default();
    let message = String::from_utf8_lossy(message).trim_end_matches('\0').to_owned();
    Failure::Refused { head: String::from_utf8_lossy(header).into_owned(), message }
}

fn encode_call(serial: u32, [name, path, interface]: [&str; 3], method: &str, signature: &str, body: Text) -> Vec<u8> {
    const VERSION: u8 = 1;
    let mut message = Text(vec![b'l', CALL, 0, VERSION]);
    message.write_u32(saturating_u32_length(body.0.len()));
    message.write_u32(serial);
    message.write_array(8, |fields| {
        for (field_code, type_code, text) in [(1, "o", path), (3, "s", method), (2, "s", interface), (6, "s", name)] {
            fields.pad_to_alignment(8);
            fields.0.push(field_code);
            fields.write_signature(type_code);
            fields.string(text);
        }
        if !signature.is_empty() {
            fields.pad_to_alignment(8);
            fields.0.push(8);
            fields.write_signature("g");
            fields.write_signature(signature);
        }
    });
    message.pad_to_alignment(8);
    message.0.extend(body.0);
    message.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dbus_array_of_structs_is_parsed_unless_truncated() {
        let body = b"\x10\0\0\0\0\0\0\0\x02\0\0\x0022\0\0\x03\0\0\0tcp\0";
        let read = |length: usize| {
            let mut reply = Reply { body: body[..length].to_vec(), position: 0 };
            reply.read_array(8, |pair| Some(format!("{}/{}", pair.read_string()?, pair.read_string()?)))
        };
        assert_eq!(read(body.len()), Some(vec!["22/tcp".to_owned()]));
        assert!((0..body.len()).all(|length| read(length).is_none()));
    }

    /// The expected bytes are those that busctl(1) writes.
    #[test]
    fn dbus_message_encoding_matches_busctl() {
        let mut body = Text::default();
        body.string("a-b.scope");
        body.string("replace");
        body.write_properties(&[
            ("Slice", Value::Text("x.slice".to_owned())),
            ("PIDs", Value::Processes(vec![258])),
            ("Delegate", Value::Flag(true)),
            ("TasksMax", Value::Number(7)),
            ("DeviceAllow", Value::Devices(vec![("/dev/char/1:3".to_owned(), "rwm".to_owned())])),
            ("MemoryMax", Value::Number(u64::MAX)),
        ]);
        body.write_empty_struct_array();
        let expected: &[u8] =
            b"\x09\0\0\0a-b.scope\0\0\0\x07\0\0\0replace\0\xc8\0\0\0\x05\0\0\0Slice\0\x01s\0\0\0\0\x07\0\0\0x.slic\
            e\0\0\0\0\0\x04\0\0\0PIDs\0\x02au\0\0\0\0\x04\0\0\0\x02\x01\0\0\x08\0\0\0Delegate\0\x01b\0\x01\0\0\0\
            \0\0\0\0\x08\0\0\0TasksMax\0\x01t\0\x07\0\0\0\0\0\0\0\x0b\0\0\0DeviceAllow\0\x05a(ss)\0\0\x1c\0\0\0\
            \0\0\0\0\x0d\0\0\0/dev/char/1:3\0\0\0\x03\0\0\0rwm\0\0\0\0\0\x09\0\0\0MemoryMax\0\x01t\0\0\0\0\0\0\0\
            \0\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0\0\0\0\0";
        assert_eq!(body.0, expected);
        let hello = encode_call(1, [DAEMON.name, DAEMON.path, DAEMON.interface], "Hello", "", Text::default());
        let expected: &[u8] =
            b"l\x01\0\x01\0\0\0\0\x01\0\0\0m\0\0\0\x01\x01o\0\x15\0\0\0/org/freedesktop/DBus\0\0\0\x03\x01s\0\x05\
            \0\0\0Hello\0\0\0\x02\x01s\0\x14\0\0\0org.freedesktop.DBus\0\0\0\0\x06\x01s\0\x14\0\0\0org.freedeskt\
            op.DBus\0\0\0\0";
        assert_eq!(hello, expected);
    }
}
