//! Builds tar archives, including invalid ones, for the tests of the tar reader and of layer unpacking.

use tar::{EntryType, Header};

/// A tar builder that also writes invalid headers.
#[derive(Debug, Default)]
pub struct Builder(pub Vec<u8>);

impl Builder {
    /// A header whose name is stored unchecked.
    pub fn header(kind: EntryType, name: &str, size: u64) -> Header {
        let mut header = Header::new_gnu();
        let bytes = name.as_bytes();
        header.as_old_mut().name[..bytes.len()].copy_from_slice(bytes);
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1_700_000_000);
        header.set_size(size);
        header
    }

    /// Appends `header` with a valid checksum, and then `data`, whatever size the header declares.
    pub fn raw(mut self, mut header: Header, data: &[u8]) -> Builder {
        header.set_cksum();
        self.0.extend_from_slice(header.as_bytes());
        self.0.extend_from_slice(data);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    /// Appends a regular file.
    pub fn file(self, name: &str, data: &str) -> Builder {
        self.raw(Self::header(EntryType::Regular, name, data.len() as u64), data.as_bytes())
    }

    /// Appends a directory.
    pub fn directory(self, name: &str, mode: u32) -> Builder {
        let mut header = Self::header(EntryType::Directory, name, 0);
        header.set_mode(mode);
        self.raw(header, b"")
    }

    /// Appends a link of type `kind`.
    pub fn link(self, kind: EntryType, name: &str, target: &str) -> Builder {
        let mut header = Self::header(kind, name, 0);
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        self.raw(header, b"")
    }

    /// Appends a symlink.
    pub fn symlink(self, name: &str, target: &str) -> Builder {
        self.link(EntryType::Symlink, name, target)
    }

    /// Appends a hard link.
    pub fn hard_link(self, name: &str, target: &str) -> Builder {
        self.link(EntryType::Link, name, target)
    }

    /// Appends a PAX header, which describes the next entry.
    pub fn pax(self, records: &[(&str, &[u8])]) -> Builder {
        let mut data = Vec::new();
        for (key, value) in records {
            let rest = key.len() + value.len() + 3;
            let mut length = rest + 1;
            while length != rest + length.to_string().len() {
                length = rest + length.to_string().len();
            }
            data.extend_from_slice(format!("{length} {key}=").as_bytes());
            data.extend_from_slice(value);
            data.push(b'\n');
        }
        self.raw(Self::header(EntryType::XHeader, "pax", data.len() as u64), &data)
    }

    /// Appends a GNU long name or long link target, which describes the next entry.
    pub fn gnu_long(self, kind: EntryType, text: &str) -> Builder {
        let data = format!("{text}\0");
        self.raw(Self::header(kind, "././@LongLink", data.len() as u64), data.as_bytes())
    }

    /// Appends the end marker, and returns the archive.
    pub fn end(mut self) -> Vec<u8> {
        self.0.resize(self.0.len() + 1024, 0);
        self.0
    }
}
