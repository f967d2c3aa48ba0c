//! Runs `COPY` and `ADD`: selects or fetches their sources, and places them in a layer.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use ring::digest;
use skep_common::archive::{self, Archive, Kind, Options};
use skep_common::files::make_directory;

use super::{Task, owner};
use crate::Context;
use crate::error::{Error, Result};
use crate::inputs::{Provenance, Selection};
use crate::layer::{CAPABILITY, Changes, open_listed};
use crate::patterns::{FileFilter, Patterns, clean_path, has_wildcards};
use crate::plan::{Copy, Source};
use crate::tree::{Content, Entry, Tree};

/// The mode of a downloaded file, as in Docker.
const DOWNLOAD_MODE: u32 = 0o600;
const DOCUMENT_MODE: u32 = 0o644;

impl Task<'_> {
    pub(super) fn select_sources(&self, copy: &Copy) -> Result<Vec<Selection>> {
        let parse =
            |patterns: &[String]| Patterns::parse(patterns).map_err(|_| format!("invalid pattern in {patterns:?}"));
        let mut selections = Vec::new();
        for source in &copy.sources {
            let filter = FileFilter { include: None, left_out: parse(&copy.excluded)? };
            match source {
                Source::Path { pattern, .. } if copy.keeps_parents => {
                    // As in rsync, the parents before `/./` are left out.
                    let (directory, kept) = pattern.split_once("/./").unwrap_or(("/", pattern));
                    let tree = self.tree(&copy.origin)?;
                    if !has_wildcards(pattern) && tree.follow(Path::new(&clean_path(pattern)))?.is_none() {
                        return Err(tree.not_found(Path::new(&clean_path(pattern))));
                    }
                    let kept = Some(clean_path(kept)).filter(|kept| !kept.is_empty());
                    let include = kept.map(|kept| parse(&[format!("/{kept}")])).transpose()?;
                    selections.extend(tree.select_matching(directory, &FileFilter { include, ..filter })?);
                }
                Source::Path { pattern, unpacks } => {
                    let matches = self.tree(&copy.origin)?.select_matching(pattern, &filter)?;
                    selections.extend(matches.into_iter().map(|it| Selection { unpacks: *unpacks, ..it }));
                }
                Source::Download { url, unpacks } => {
                    selections.push(Selection { unpacks: *unpacks, ..self.download(url, copy.checksum.as_deref())? });
                }
                Source::Repository(url) => selections.push(self.check_out(url, copy, &filter)?),
                Source::Document { name, text } => {
                    let path = self.scratch_path()?;
                    fs::write(&path, text).map_err(Error::file("write", &path))?;
                    selections.push(select_temporary_file(path, name, DOCUMENT_MODE)?);
                }
            }
        }
        Ok(selections)
    }

    fn download(&self, url: &str, checksum: Option<&str>) -> Result<Selection> {
        let path = self.scratch_path()?;
        self.executor.host.download(url, File::create(&path).map_err(Error::file("create", &path))?)?;
        checksum.map_or(Ok(()), |checksum| verify_checksum(&path, checksum))?;
        let address = url.split(['?', '#']).next().unwrap_or_default();
        let name = address.split('/').skip(3).filter(|name| !matches!(*name, "" | "." | "..")).last();
        let name = percent_encoding::percent_decode_str(name.unwrap_or("__unnamed__")).decode_utf8_lossy();
        select_temporary_file(path, &name, DOWNLOAD_MODE)
    }

    fn check_out(&self, url: &str, copy: &Copy, filter: &FileFilter) -> Result<Selection> {
        let path = self.scratch_path()?;
        make_directory(&path)?;
        let (directory, commit) = self.executor.host.check_out(url, copy.keeps_git_dir, &path)?;
        if let Some(checksum) = copy.checksum.as_ref().filter(|checksum| !commit.starts_with(*checksum)) {
            return Err(format!("expected checksum to match {checksum}, got {commit}").into());
        }
        let selection =
            Tree::of_context(&Context { directory, ignored: Patterns::default().into() }).select("/", filter)?;
        Ok(Selection { provenance: Provenance::Fetched, ..selection })
    }

    pub(super) fn copy_files(&self, copy: &Copy, inputs: &[Selection], changes: &mut Changes) -> Result<()> {
        let verified = copy.checksum.as_ref().map(|_| self.select_sources(copy)).transpose()?;
        let owner =
            (!copy.owner.is_empty()).then(|| owner::resolve(&Tree::of_layers(self.parent), &copy.owner)).transpose()?;
        let new_directory = Entry::directory(owner.unwrap_or_default(), self.executor.host.now().as_second());
        let mut placer = Placer { copy, changes, owner, new_directory };
        for input in verified.as_deref().unwrap_or(inputs) {
            match self.open_archive(input)? {
                Some(archive) => placer.unpack(archive, self).map_err(|error| Error {
                    message: format!("cannot unpack {}: {error}", input.name.display()),
                    ..error
                })?,
                None => placer.place(input)?,
            }
        }
        Ok(())
    }

    /// Opens a source as a tar archive, if it is one and is to be unpacked. Its content decides, not its name.
    fn open_archive(&self, input: &Selection) -> Result<Option<Box<dyn Read>>> {
        let (Content::File { path, .. }, true) = (&input.entry.content, input.unpacks) else { return Ok(None) };
        let file = || open_listed(path).map_err(Error::file("read", path));
        let mut start = Vec::new();
        // A file that only looks compressed is copied as it is.
        let probe = self.executor.host.decompress(file()?).and_then(|it| it.take(512).read_to_end(&mut start));
        if probe.is_err()
            || start.iter().all(|byte| *byte == 0)
            || !Archive::new(&start[..], Options::FILES).has_valid_start()
        {
            return Ok(None);
        }
        Ok(Some(self.executor.host.decompress(file()?).map_err(Error::file("read", path))?))
    }
}

fn select_temporary_file(path: PathBuf, name: &str, mode: u32) -> Result<Selection> {
    let entry = Entry { mode, owner: (0, 0), ..read_temporary_file(path)? };
    let name = Path::new(name).file_name().unwrap_or("__unnamed__".as_ref()).into();
    Ok(Selection { name, entry, below: Vec::new(), unpacks: false, provenance: Provenance::Fetched })
}

fn read_temporary_file(path: PathBuf) -> Result<Entry> {
    Entry::read(path.clone())?.ok_or_else(|| Error::file("read", &path)(io::ErrorKind::NotFound.into()))
}

fn verify_checksum(path: &Path, expected: &str) -> Result<()> {
    let (name, algorithm) = match expected.split_once(':') {
        Some((name @ "sha256", _)) => (name, &digest::SHA256),
        Some((name @ "sha384", _)) => (name, &digest::SHA384),
        Some((name @ "sha512", _)) => (name, &digest::SHA512),
        _ => return Err(format!("invalid checksum {expected:?}: use sha256:HEX").into()),
    };
    let mut context = digest::Context::new(algorithm);
    let mut file = BufReader::with_capacity(128 << 10, File::open(path).map_err(Error::file("read", path))?);
    while let bytes @ [_, ..] = file.fill_buf().map_err(Error::file("read", path))? {
        context.update(bytes);
        let count = bytes.len();
        file.consume(count);
    }
    match format!("{name}:{}", hex::encode(context.finish())) {
        actual if actual == expected => Ok(()),
        actual => Err(format!("digest mismatch: the download has {actual}, but --checksum is {expected}").into()),
    }
}

/// Places the sources of one instruction, by the rules of BuildKit's `fsutil/copy`.
struct Placer<'a> {
    copy: &'a Copy,
    changes: &'a mut Changes,
    /// The owner from `--chown`.
    owner: Option<(u32, u32)>,
    new_directory: Entry,
}

impl Placer<'_> {
    fn place(&mut self, input: &Selection) -> Result<()> {
        let destination = self.changes.resolve(&self.copy.destination)?;
        // Of a directory, only the contents are copied.
        if input.entry.is_directory() {
            self.changes.make_directories(&destination, &self.new_directory)?;
            return input.below.iter().try_for_each(|(path, entry)| self.put(destination.join(path), entry));
        }
        let is_directory = self.changes.get(&destination)?.is_some_and(|entry| entry.is_directory());
        let path = if is_directory || self.copy.destination.ends_with('/') {
            destination.join(&input.name)
        } else {
            destination
        };
        self.changes.make_directories(path.parent().unwrap_or(&path), &self.new_directory)?;
        self.put(path, &input.entry)
    }

    fn put(&mut self, path: PathBuf, source: &Entry) -> Result<()> {
        match self.changes.get(&path)?.map(|old| (old.is_directory(), source.is_directory())) {
            Some((true, false)) => {
                return Err(format!("cannot replace the directory /{} with a file", path.display()).into());
            }
            Some((false, true)) => return Err(format!("cannot copy to non-directory: /{}", path.display()).into()),
            _ => {}
        }
        let mut entry = Entry { owner: self.owner.unwrap_or(source.owner), ..source.clone() };
        if let Some(mode) = self.copy.mode.as_ref().filter(|_| source.link_target().is_none()) {
            entry.mode = mode.apply(entry.mode, entry.is_directory());
        }
        self.changes.insert(path, entry);
        Ok(())
    }

    /// Places the entries of an archive. As with tar(1), they replace whatever is there. `--chmod` does not apply to them.
    fn unpack(&mut self, mut input: Box<dyn Read>, task: &Task<'_>) -> Result<()> {
        let damaged = |error: io::Error| Error::from(error.to_string());
        let destination = self.changes.resolve(&self.copy.destination)?;
        self.changes.make_directories(&destination, &self.new_directory)?;
        let (mut archive, mut files) = (Archive::new(BufReader::new(&mut input), Options::FILES), HashMap::new());
        while let Some(member) = archive.next_entry().map_err(|error| damaged(error.into()))? {
            let name = member_path(&member.path)?;
            let special = |kind| member.device_number().map(|device| Content::Special(kind, device));
            let content = match member.kind {
                Kind::Directory => Ok(Content::Directory { is_opaque: false }),
                Kind::File => Ok(extract(&mut archive, &member, task.scratch_path()?)?),
                Kind::HardLink => {
                    let target = files.get(&member_path(&member.link)?).cloned();
                    Ok(target.ok_or_else(|| format!("{} is a hard link to a missing file", name.display()))?)
                }
                Kind::Symlink => Ok(Content::Symlink(OsStr::from_bytes(&member.link).into())),
                Kind::Fifo => Ok(Content::Special(tar::EntryType::Fifo, 0)),
                Kind::CharacterDevice => special(tar::EntryType::Char),
                Kind::BlockDevice => special(tar::EntryType::Block),
                Kind::Unknown(flag) => Err(member.unknown_type_error(flag)),
            };
            let (content, owner) =
                content.and_then(|it| Ok((it, member.owner()?))).map_err(|error| damaged(error.into()))?;
            // The destination keeps its own metadata.
            let (Some(parent), Some(file_name)) = (name.parent(), name.file_name()) else { continue };
            let parent = self.changes.resolve(destination.join(parent))?;
            self.changes.make_directories(&parent, &Entry::directory((0, 0), self.new_directory.mtime))?;
            let (mode, mtime) =
                (if member.kind == Kind::Symlink { 0o777 } else { member.mode & 0o7777 }, member.mtime.0);
            let entry = Entry { content: content.clone(), mode, owner: self.owner.unwrap_or(owner), mtime };
            self.changes.insert(parent.join(file_name), entry);
            files.insert(name, content);
        }
        drop(archive);
        // The checksum of a compressed archive follows its last file.
        io::copy(&mut input, &mut io::sink()).map(drop).map_err(damaged)
    }
}

/// The path of an archive's entry below the destination.
fn member_path(name: &[u8]) -> Result<PathBuf, String> {
    let (name, mut path) = (Path::new(OsStr::from_bytes(name)), PathBuf::new());
    for component in name.components() {
        match component {
            Component::Normal(component) => path.push(component),
            Component::ParentDir if !path.pop() => {
                return Err(format!("{} leads out of the destination", name.display()));
            }
            _ => {}
        }
    }
    Ok(path)
}

/// Writes the content of an archive's current file to a temporary file.
fn extract(archive: &mut Archive<impl BufRead>, member: &archive::Entry, path: PathBuf) -> Result<Content> {
    let mut write = || -> io::Result<fs::Metadata> {
        let file = File::create(&path)?;
        for &(mut offset, length) in member.sparse.as_deref().unwrap_or(&[(0, member.size)]) {
            archive.read_entry_data(length, |chunk| {
                file.write_all_at(chunk, offset).map(|()| offset += chunk.len() as u64)
            })?;
        }
        file.set_len(member.size)?;
        if let Some((_, capability)) = member.xattrs.iter().rfind(|(name, _)| name == CAPABILITY.as_bytes()) {
            xattr::set(&path, CAPABILITY, capability)?;
        }
        file.metadata()
    };
    let metadata = write().map_err(|error| error.to_string())?.into();
    Ok(Content::File { path, metadata, has_links: true })
}
