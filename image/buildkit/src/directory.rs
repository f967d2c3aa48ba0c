//! Lists and opens the files of a build context directory for BuildKit, sorted and filtered by include and exclude
//! patterns.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata};
use std::hash::{DefaultHasher, Hasher};
use std::io::{Cursor, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bollard_buildkit_proto::fsutil::types::Stat;
use rustix::fs::{FileType, Mode, OFlags, major, minor, open};
use skep_builder::patterns::FileFilter;
use skep_common::error::{Error, Result};

/// The only xattr that is sent: file capabilities. All others are specific to this host.
const CAPABILITY: &str = "security.capability";
/// Go's mode bits for entries without content: directories, symlinks, devices and pipes.
const NON_REGULAR_MODE_BITS: u32 = 1 << 31 | 1 << 27 | 1 << 26 | 1 << 25;

/// A source of files that BuildKit may request.
#[derive(Debug, Clone)]
pub(crate) enum Directory {
    /// A directory on this host.
    Here(PathBuf),
    /// A directory held in memory, as file contents by name.
    Made(BTreeMap<String, Vec<u8>>),
}

impl Directory {
    /// Lists the files in BuildKit's format, each directory before its contents.
    pub(crate) fn list_matching_files(&self, filter: &FileFilter) -> Result<Vec<Stat>> {
        let root = match self {
            Self::Here(root) => root,
            Self::Made(in_memory_files) => {
                let stats = in_memory_files.iter().map(|(name, content)| Stat {
                    path: name.clone(),
                    mode: 0o644,
                    size: saturating_i64(content.len() as u64),
                    mod_time: derive_mtime_from_content(content),
                    ..Stat::default()
                });
                return Ok(stats.collect());
            }
        };
        let mut walker =
            DirectoryWalker { root, filter, pending_parents: Vec::new(), names: HashMap::new(), found: Vec::new() };
        walker.walk_directory("")?;
        Ok(walker.found)
    }

    /// Opens a file for reading.
    pub(crate) fn open(&self, name: &str) -> Result<Box<dyn Read + Send>> {
        match self {
            Self::Here(context_dir) => {
                let path = context_dir.join(name);
                // The file may have been replaced by a symlink since it was listed.
                let file = open(&path, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
                Ok(Box::new(File::from(file.map_err(|error| Error::file("read", &path)(error.into()))?)))
            }
            Self::Made(files) => Ok(Box::new(Cursor::new(files.get(name).cloned().unwrap_or_default()))),
        }
    }
}

/// Whether a listed entry has content that can be requested.
pub(crate) fn is_regular_file(entry_stat: &Stat) -> bool {
    entry_stat.mode & NON_REGULAR_MODE_BITS == 0
}

struct DirectoryWalker<'a> {
    root: &'a Path,
    filter: &'a FileFilter,
    /// Parent directories, which are sent only if something in them is.
    pending_parents: Vec<(String, Metadata)>,
    /// The first path seen for each hard-linked file.
    names: HashMap<(u64, u64), String>,
    found: Vec<Stat>,
}

impl DirectoryWalker<'_> {
    fn walk_directory(&mut self, directory: &str) -> Result<()> {
        let path = self.root.join(directory);
        let mut entry_names = Vec::new();
        for entry in fs::read_dir(&path).map_err(Error::file("list", &path))? {
            entry_names.push(entry.map_err(Error::file("list", &path))?.file_name());
        }
        entry_names.sort();
        for name in entry_names {
            let Some(name) = name.to_str() else {
                let name = path.join(name);
                return Err(Error::bad_argument(format!("{} cannot be sent: its name is not UTF-8", name.display())));
            };
            match directory {
                "" => self.visit_entry(name.to_owned())?,
                directory => self.visit_entry(format!("{directory}/{name}"))?,
            }
        }
        Ok(())
    }

    fn visit_entry(&mut self, name: String) -> Result<()> {
        let path = self.root.join(&name);
        let metadata = match fs::symlink_metadata(&path) {
            Ok(metadata) => metadata,
            // The entry was removed since it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(Error::file("read", &path)(error)),
        };
        let (is_directory, is_included) = (metadata.is_dir(), self.filter.matches(&name));
        if is_included {
            for (name, metadata) in std::mem::take(&mut self.pending_parents) {
                self.add_entry_stat(name, &metadata)?;
            }
            self.add_entry_stat(name.clone(), &metadata)?;
        }
        if is_directory && self.filter.may_match_below(&name) {
            if !is_included {
                self.pending_parents.push((name.clone(), metadata));
            }
            self.walk_directory(&name)?;
            self.pending_parents.pop_if(|(parent, _)| *parent == name);
        }
        Ok(())
    }

    fn add_entry_stat(&mut self, name: String, metadata: &Metadata) -> Result<()> {
        let path = self.root.join(&name);
        let file_type = FileType::from_raw_mode(metadata.mode());
        // A socket is useless in an image: its listener is on this host.
        if file_type == FileType::Socket {
            return Ok(());
        }
        let mut entry_stat = Stat {
            mode: to_go_file_mode(metadata.mode()),
            mod_time: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
            ..Stat::default()
        };
        match file_type {
            FileType::Directory => {}
            FileType::Symlink => {
                let link = fs::read_link(&path).map_err(Error::file("read", &path))?;
                entry_stat.linkname = link.to_string_lossy().into_owned();
                entry_stat.size = saturating_i64(metadata.size());
            }
            _ => self.fill_file_stat(&name, metadata, &mut entry_stat),
        }
        entry_stat.path = name;
        self.found.push(entry_stat);
        Ok(())
    }

    fn fill_file_stat(&mut self, name: &str, metadata: &Metadata, entry_stat: &mut Stat) {
        if metadata.nlink() > 1 {
            let first_path = self.names.entry((metadata.dev(), metadata.ino())).or_insert_with(|| name.to_owned());
            if first_path != name {
                entry_stat.linkname.clone_from(first_path);
                return;
            }
        }
        entry_stat.size = saturating_i64(metadata.size());
        entry_stat.devmajor = major(metadata.rdev()).into();
        entry_stat.devminor = minor(metadata.rdev()).into();
        if let Some(capability) = xattr::get(self.root.join(name), CAPABILITY).unwrap_or_default() {
            entry_stat.xattrs.insert(CAPABILITY.to_owned(), capability);
        }
    }
}

fn saturating_i64(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

/// An mtime derived from the content, because BuildKit reuses a file it has received if size and mtime are unchanged.
fn derive_mtime_from_content(content: &[u8]) -> i64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(content);
    // Reduce the content hash to 60 bits. As nanoseconds since the Unix epoch, the result is an mtime before 2007, which every file system
    // can store.
    saturating_i64(hasher.finish() >> 4)
}

/// Converts a mode to Go's `FileMode`, which BuildKit uses. Its non-permission bits differ from the kernel's.
fn to_go_file_mode(mode: u32) -> u32 {
    let file_type_bits = match FileType::from_raw_mode(mode) {
        FileType::Directory => 1 << 31,
        FileType::Symlink => 1 << 27,
        FileType::BlockDevice => 1 << 26,
        FileType::CharacterDevice => 1 << 26 | 1 << 21,
        FileType::Fifo => 1 << 25,
        _ => 0,
    };
    let special_bits: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let go_special_bits = special_bits.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, go_bit)| go_bit).sum::<u32>();
    file_type_bits | go_special_bits | (mode & 0o777)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::UnixListener;

    use skep_builder::patterns::Patterns;

    use super::*;

    fn listed(root: &Path, include: Option<&[&str]>, exclude: &[&str]) -> Vec<String> {
        let filter = FileFilter {
            include: include.map(|include| Patterns::parse(include).unwrap()),
            left_out: Patterns::parse(exclude).unwrap(),
        };
        let found = Directory::Here(root.to_owned()).list_matching_files(&filter).unwrap();
        found.into_iter().map(|file| file.path).collect()
    }

    #[test]
    fn build_context_lists_a_directory_before_its_files_and_only_if_something_in_it_matches() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for name in ["a/x/deep", "a/y", "a.txt", "b/x"] {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), name).unwrap();
        }
        let _socket = UnixListener::bind(root.join("socket")).unwrap();
        assert_eq!(listed(root, None, &[]), ["a", "a/x", "a/x/deep", "a/y", "a.txt", "b", "b/x"]);
        assert_eq!(listed(root, Some(&["a/x/deep", "b/none"]), &[]), ["a", "a/x", "a/x/deep"]);
        assert_eq!(listed(root, None, &["a", "!a/y", "*.txt"]), ["a", "a/y", "b", "b/x"]);
        assert_eq!(listed(root, Some(&["a"]), &["**/x"]), ["a", "a/y"]);
    }

    #[test]
    fn build_context_stats_use_go_file_modes() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::write(root.join("a"), "four").unwrap();
        fs::set_permissions(root.join("a"), fs::Permissions::from_mode(0o4755)).unwrap();
        fs::hard_link(root.join("a"), root.join("b")).unwrap();
        symlink("a", root.join("c")).unwrap();
        let found = Directory::Here(root.to_owned()).list_matching_files(&FileFilter::default()).unwrap();
        let facts: Vec<_> = found.iter().map(|file| (file.mode, file.size, file.linkname.as_str(), file.uid)).collect();
        let program = 1 << 23 | 0o755;
        assert_eq!(facts, [(program, 4, "", 0), (program, 0, "a", 0), (1 << 27 | 0o777, 1, "a", 0)]);
        assert_eq!(to_go_file_mode(0o041_777), 1 << 31 | 1 << 20 | 0o777);
        assert_eq!(to_go_file_mode(0o020_600), 1 << 26 | 1 << 21 | 0o600);
    }

    #[test]
    fn in_memory_context_file_stat_changes_with_content() {
        let listed = |text: &str| {
            let files = BTreeMap::from([("Dockerfile".to_owned(), text.as_bytes().to_vec())]);
            Directory::Made(files).list_matching_files(&FileFilter::default()).unwrap()
        };
        assert_eq!(listed("FROM a"), listed("FROM a"));
        assert_ne!(listed("FROM a"), listed("FROM b"));
    }
}
