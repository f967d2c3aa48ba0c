//! Access to files, which the caller provides, and the view of them from Traefik's container.

use std::collections::BTreeSet;

use crate::service::{Mount, Service};

/// The result of reading a path: a file, a directory, or nothing.
pub enum Entry {
    /// A file's content. A reader may stop one byte after [`crate::FILE_BYTES_MAX`], which is enough to detect an oversized file.
    File(Vec<u8>),
    /// The names in a directory.
    Directory(BTreeSet<String>),
    /// The path does not exist.
    Missing,
}

/// A callback that returns the file content or directory listing at a path, or an error message if the path cannot be read.
pub type Reader<'a> = &'a dyn Fn(&str) -> Result<Entry, String>;

/// Reads a path in a service's container. A path that is not mounted counts as missing, although the image may have it.
pub(crate) fn read_in_container(service: &Service, host_reader: Reader<'_>, path: &str) -> Result<Entry, String> {
    let absolute_path = if path.starts_with('/') { path.to_owned() } else { format!("{}/{path}", service.directory) };
    let path = segments(&absolute_path);
    let mounts = || service.mounts.iter().map(|(target, mount)| (segments(target), mount));
    let closest_mount = mounts().filter(|(target, _)| path.starts_with(target)).max_by_key(|(target, _)| target.len());
    let file_entry = match closest_mount {
        Some((target, Mount::Content(bytes))) if target == path => Entry::File(bytes.clone()),
        Some((_, Mount::Unreadable(reason))) => return Err(reason.clone()),
        Some((target, Mount::Host(source))) => {
            let read_from_host =
                |path: &str| host_reader(path).map_err(|reason| format!("it is mounted from {path}: {reason}"));
            match read_from_host(source)? {
                Entry::Missing => return Err(format!("it is mounted from {source}, which is not on this machine")),
                file_entry if target == path => file_entry,
                _ => read_from_host(&format!("{}/{}", source.trim_end_matches('/'), path[target.len()..].join("/")))?,
            }
        }
        _ => Entry::Missing,
    };
    let child_mounts: BTreeSet<_> =
        mounts().filter_map(|(target, _)| Some((*target.strip_prefix(&path[..])?.first()?).to_owned())).collect();
    Ok(match file_entry {
        Entry::Directory(names) => Entry::Directory(&names | &child_mounts),
        Entry::Missing if !child_mounts.is_empty() => Entry::Directory(child_mounts),
        file_entry => file_entry,
    })
}

fn segments(path: &str) -> Vec<&str> {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    segments
}

pub(crate) const MISSING: &str = "it does not exist, or is only in Traefik's image";

/// The text of a path that must be a file.
pub(crate) fn read_text(reader: Reader<'_>, path: &str) -> Result<String, String> {
    match reader(path)? {
        Entry::File(bytes) => crate::flat::decode(&bytes),
        Entry::Directory(_) => Err("it is a directory".to_owned()),
        Entry::Missing => Err(MISSING.to_owned()),
    }
}
