//! Follows the sequence of an archive's headers and data.

use std::io::{self, BufRead};

use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

use super::entry::{Entry, Kind};
use super::error::ArchiveError::{self, Limit, Malformed, Truncated};
use super::error::display_name;
use super::pax::{Pax, parse_pax};
use super::sparse::{self, MapReader, Runs, Sparse};
use super::{Dialect, EndMarker, Options};

const BLOCK: usize = 512;
/// The limit for all extension headers of one entry.
pub(super) const ENTRY_EXTENSIONS_BYTES_MAX: u64 = 16 << 20;
/// The limit for all global headers, which are applied to each entry.
const GLOBAL_BYTES_MAX: u64 = 64 << 10;

/// A sequential reader of an uncompressed archive. Do not use it after an error.
#[derive(Debug)]
pub struct Archive<R> {
    reader: R,
    options: Options,
    /// The records of the global headers so far, and how many more bytes of them are allowed.
    global: Pax,
    global_budget: u64,
    /// Data of the current entry that was not read yet, in bytes.
    data_left: u64,
    padding: u64,
}

/// The content of the extension headers before an entry.
#[derive(Default, PartialEq)]
struct Extensions {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    pax: Option<Vec<u8>>,
}

impl<R: BufRead> Archive<R> {
    /// Starts at the archive's first header.
    pub fn new(reader: R, options: Options) -> Archive<R> {
        Archive { reader, options, global: Pax::default(), global_budget: GLOBAL_BYTES_MAX, data_left: 0, padding: 0 }
    }

    /// Skips unread data and returns the next entry, or `None` at the end of the archive.
    ///
    /// # Errors
    /// See [`ArchiveError`].
    pub fn next_entry(&mut self) -> Result<Option<Entry>, ArchiveError> {
        let (mut extensions, mut extension_budget) = (Extensions::default(), ENTRY_EXTENSIONS_BYTES_MAX);
        loop {
            self.skip_entry()?;
            let Some(header) = self.read_header()? else {
                let has_no_extensions = extensions == Extensions::default();
                return if has_no_extensions { Ok(None) } else { Err(Malformed("it ends after an extension header")) };
            };
            let size = parse_number(&header.as_old().size)?;
            let extension_field = match (header.as_old().linkflag[0], self.options.dialect) {
                (b'L', _) => &mut extensions.path,
                (b'K', _) => &mut extensions.link,
                (b'x', _) | (b'X', Dialect::GnuTar) => &mut extensions.pax,
                (b'g', Dialect::GnuTar) => {
                    let pax_records = self.read_extension_header(size, self.global_budget)?;
                    self.global_budget = self.global_budget.saturating_sub(size.max(BLOCK as u64));
                    self.global = parse_pax(std::mem::take(&mut self.global), &pax_records)?;
                    continue;
                }
                (b'g', Dialect::Go) | (b'V', Dialect::GnuTar) => {
                    self.set_entry_data_size(size)?;
                    continue;
                }
                _ => return self.build_entry(&header, size, extensions).map(Some),
            };
            let content = self.read_extension_header(size, extension_budget.min(self.options.extension_bytes_max))?;
            extension_budget -= size;
            if extension_field.replace(content).is_some() {
                return Err(Malformed("two extension headers of one kind describe one entry"));
            }
        }
    }

    /// Passes at most `data_bytes` bytes of the current entry's data to `sink`, in chunks and without copying them.
    ///
    /// # Errors
    /// The input fails or is truncated, or `sink` fails.
    pub fn read_entry_data<E: From<ArchiveError>>(
        &mut self,
        data_bytes: u64,
        mut sink: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut remaining_bytes = data_bytes.min(self.data_left);
        while remaining_bytes > 0 {
            let buffered_data = match self.reader.fill_buf() {
                Ok([]) => return Err(Truncated("it ends in the middle of an entry").into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result.map_err(ArchiveError::Read)?,
            };
            let chunk_len = buffered_data.len().min(usize::try_from(remaining_bytes).unwrap_or(usize::MAX));
            sink(&buffered_data[..chunk_len])?;
            self.reader.consume(chunk_len);
            remaining_bytes -= chunk_len as u64;
            self.data_left -= chunk_len as u64;
        }
        Ok(())
    }

    /// Fills `buffer`, unless the current entry's data ends first. Returns the number of bytes read.
    ///
    /// # Errors
    /// The input fails or is truncated.
    pub fn read_data(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        let length = buffer.len().min(usize::try_from(self.data_left).unwrap_or(usize::MAX));
        if self.read_input(&mut buffer[..length])? < length {
            return Err(Truncated("it ends in the middle of an entry"));
        }
        self.data_left -= length as u64;
        Ok(length)
    }

    /// Reads only the first block, and returns whether it can start an archive. The entry that it describes may be incomplete.
    pub fn has_valid_start(mut self) -> bool {
        self.read_header().is_ok()
    }

    /// Reads the padding after the end of the archive, because the digest covers it.
    ///
    /// # Errors
    /// The input fails, or has more than `bytes_max` bytes left.
    pub fn read_trailing_padding(mut self, bytes_max: u64) -> Result<(), ArchiveError> {
        let mut bytes_read = 0;
        loop {
            let buffered_len = self.reader.fill_buf().map_err(ArchiveError::Read)?.len();
            if buffered_len == 0 {
                return Ok(());
            }
            self.reader.consume(buffered_len);
            bytes_read += buffered_len as u64;
            if bytes_read > bytes_max {
                return Err(Malformed("too much data follows the end-of-archive marker"));
            }
        }
    }

    fn skip_entry(&mut self) -> Result<(), ArchiveError> {
        self.read_entry_data::<ArchiveError>(u64::MAX, |_| Ok(()))?;
        // Like Go, accept an archive that ends inside the padding: umoci and stacker wrote such layers.
        let mut padding = io::Read::take(&mut self.reader, std::mem::take(&mut self.padding));
        io::copy(&mut padding, &mut io::sink()).map(drop).map_err(ArchiveError::Read)
    }

    fn set_entry_data_size(&mut self, size: u64) -> Result<(), ArchiveError> {
        if size > u64::MAX / 2 {
            return Err(Malformed("a size is out of range"));
        }
        self.data_left = size;
        self.padding = size.next_multiple_of(BLOCK as u64) - size;
        Ok(())
    }

    /// Fills `buffer`, unless the input ends first. Returns the number of bytes read.
    fn read_input(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        let mut filled_len = 0;
        while filled_len < buffer.len() {
            match self.reader.read(&mut buffer[filled_len..]) {
                Ok(0) => break,
                Ok(count) => filled_len += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ArchiveError::Read(error)),
            }
        }
        Ok(filled_len)
    }

    /// Reads a block; `None` at the end of the input, if the options allow that.
    fn read_tar_block(&mut self) -> Result<Option<[u8; BLOCK]>, ArchiveError> {
        let mut block = [0; BLOCK];
        match self.read_input(&mut block)? {
            BLOCK => Ok(Some(block)),
            0 if self.options.end_marker == EndMarker::Required => Err(Truncated("it has no end marker")),
            0 => Ok(None),
            _ => Err(Truncated("it ends in the middle of a header")),
        }
    }

    /// Reads the rest of the tar end-of-archive marker, whose first zero block has already been read, and any padding after it.
    fn read_end_marker(&mut self) -> Result<(), ArchiveError> {
        if self.read_tar_block()?.is_some_and(|block| block != [0; BLOCK]) {
            return Err(Malformed("a zero block is followed by a non-zero block"));
        }
        // Reading to the end also makes a decompressor verify its checksum.
        let mut block = [0; BLOCK];
        while self.options.end_marker == EndMarker::Required && self.read_input(&mut block)? > 0 {
            if block != [0; BLOCK] {
                return Err(Malformed(
                    "data follows its end marker, so it is damaged or several archives were concatenated",
                ));
            }
        }
        Ok(())
    }

    fn read_header(&mut self) -> Result<Option<Header>, ArchiveError> {
        let Some(block) = self.read_tar_block()? else { return Ok(None) };
        if block == [0; BLOCK] {
            return self.read_end_marker().map(|()| None);
        }
        let header = Header::from_byte_slice(&block).clone();
        let compute_checksum = |is_signed: bool| -> i64 {
            let byte_value = |byte: &u8| if is_signed { i64::from(byte.cast_signed()) } else { i64::from(*byte) };
            block[..148].iter().chain(&block[156..]).map(byte_value).sum::<i64>() + 8 * 32
        };
        // Some old tar writers computed the header checksum over signed bytes.
        match header.cksum().map(i64::from) {
            Ok(declared_checksum)
                if declared_checksum == compute_checksum(false) || declared_checksum == compute_checksum(true) =>
            {
                Ok(Some(header))
            }
            _ => Err(Malformed("a header's checksum is wrong, so it is damaged or not a tar archive")),
        }
    }

    fn read_extension_header(&mut self, size: u64, bytes_max: u64) -> Result<Vec<u8>, ArchiveError> {
        // Charge at least one tar block against the size limit. Otherwise an archive could contain an unlimited number of empty PAX global
        // headers.
        if size.max(BLOCK as u64) > bytes_max {
            return Err(Limit(format!("an extension header has {size} bytes, at most {bytes_max} are read")));
        }
        self.set_entry_data_size(size)?;
        let mut bytes = vec![0; size as usize];
        self.read_data(&mut bytes)?;
        Ok(bytes)
    }

    fn build_entry(&mut self, header: &Header, size: u64, extensions: Extensions) -> Result<Entry, ArchiveError> {
        let pax = parse_pax(self.global.clone(), &extensions.pax.unwrap_or_default())?;
        let long_name = merge_long_names(extensions.path, pax.path)?;
        let path = pax.sparse.as_ref().and_then(|sparse| sparse.name.clone()).or(long_name);
        let path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let header_link_name = || header.link_name_bytes().map(|link| link.into_owned()).unwrap_or_default();
        let link = merge_long_names(extensions.link, pax.link)?.unwrap_or_else(header_link_name);
        let (kind, has_data) = entry_kind(header, &path, self.options.dialect);
        let fields = header.as_old();
        let size = pax.size.unwrap_or(size);
        let (size, sparse) = match (&pax.sparse, header.entry_type()) {
            (None, EntryType::GNUSparse) => {
                self.read_gnu_sparse_runs(header, size).map(|(size, runs)| (size, Some(runs)))?
            }
            (None, _) => {
                self.set_entry_data_size(if has_data { size } else { 0 })?;
                (size, None)
            }
            (Some(sparse), EntryType::Regular | EntryType::Continuous) if kind == Kind::File => {
                (sparse.size_with_holes(size), Some(self.read_pax_sparse_runs(sparse, size)?))
            }
            (Some(_), _) => {
                return Err(Malformed("sparse file records describe an entry that is not a regular file"));
            }
        };
        if size > self.options.file_bytes_max {
            return Err(Limit(format!("entry {:?} has {size} bytes", display_name(&path))));
        }
        let resolve_id = |pax: Option<i128>, field: &[u8]| pax.map_or_else(|| parse_number(field), Ok);
        Ok(Entry {
            kind,
            mode: (parse_number::<u64>(&fields.mode)? & 0o7777) as u32,
            uid: resolve_id(pax.uid, &fields.uid)?,
            gid: resolve_id(pax.gid, &fields.gid)?,
            mtime: match pax.mtime {
                Some(time) => time,
                // The `tar` crate writes a time before 1970 as an unsigned 64-bit number.
                None => (parse_number::<i128>(&fields.mtime)? as i64, 0),
            },
            size,
            device: (header.device_major().ok().flatten(), header.device_minor().ok().flatten()),
            xattrs: pax.xattrs,
            access_acl: pax.access_acl,
            default_acl: pax.default_acl,
            sparse,
            path,
            link,
        })
    }

    /// The map of a GNU sparse file, and its size with holes.
    fn read_gnu_sparse_runs(
        &mut self,
        header: &Header,
        stored_size: u64,
    ) -> Result<(u64, Vec<(u64, u64)>), ArchiveError> {
        let gnu_header = header.as_gnu().ok_or(Malformed("a sparse file has no GNU header"))?;
        let size = parse_number(&gnu_header.realsize)?;
        let mut data_runs = Vec::new();
        add_gnu_sparse_runs(&mut data_runs, &gnu_header.sparse)?;
        let mut has_extension = gnu_header.is_extended();
        while has_extension {
            let block = self.read_tar_block()?.ok_or(Truncated("it ends in the middle of a header"))?;
            let mut extension = GnuExtSparseHeader::new();
            extension.as_mut_bytes().copy_from_slice(&block);
            add_gnu_sparse_runs(&mut data_runs, extension.sparse())?;
            has_extension = extension.is_extended();
            if data_runs.len() > self.options.sparse_runs_max {
                return Err(sparse::too_many_runs_error());
            }
        }
        sparse::validate_runs(&data_runs, size, stored_size)?;
        self.set_entry_data_size(stored_size)?;
        Ok((size, data_runs))
    }

    /// Reads the map of a PAX sparse file; the entry's remaining data is the content of its runs.
    fn read_pax_sparse_runs(&mut self, sparse_info: &Sparse, stored_size: u64) -> Result<Runs, ArchiveError> {
        self.set_entry_data_size(stored_size)?;
        let data_runs = if sparse_info.has_map_in_data()? {
            self.read_sparse_map()?
        } else {
            sparse_info.runs_from_pax_records(self.options.sparse_runs_max)?
        };
        sparse::validate_runs(&data_runs, sparse_info.size_with_holes(stored_size), self.data_left)?;
        Ok(data_runs)
    }

    fn read_sparse_map(&mut self) -> Result<Runs, ArchiveError> {
        let mut reader = MapReader::default();
        loop {
            let mut block = [0; BLOCK];
            if self.read_data(&mut block)? < BLOCK {
                return Err(Malformed("a sparse file's map is truncated"));
            }
            if let Some(data_runs) = reader.parse_map_block(&block, self.options.sparse_runs_max)? {
                return Ok(data_runs);
            }
        }
    }
}

/// Reads the current entry's data, as [`Archive::read_data`] does.
impl<R: BufRead> io::Read for Archive<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(self.read_data(buffer)?)
    }
}

/// Parses a header field: octal, or signed base 256 if the top bit is set. A blank field is zero.
fn parse_number<T: TryFrom<i128>>(field: &[u8]) -> Result<T, ArchiveError> {
    let parsed_number = match (field, until_nul(field).trim_ascii()) {
        ([first_byte @ 0x80..=0xff, rest @ ..], _) => {
            let high_bits = i128::from((first_byte << 1).cast_signed() >> 1);
            Some(rest.iter().fold(high_bits, |parsed_number, byte| parsed_number << 8 | i128::from(*byte)))
        }
        // A field with no digits before its first NUL is 0, provided that it contains only NULs and spaces. Digits after the NUL are
        // rejected, because tar implementations interpret them differently.
        (_, []) => field.iter().all(|byte| matches!(byte, 0 | b' ')).then_some(0),
        (_, digits) => digits
            .iter()
            .try_fold(0, |parsed_number, digit| Some(parsed_number * 8 + i128::from(char::from(*digit).to_digit(8)?))),
    };
    parsed_number
        .and_then(|parsed_number| parsed_number.try_into().ok())
        .ok_or(Malformed("a numeric tar header field is invalid"))
}

fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// The long name from GNU or PAX headers. If both give one, tar readers disagree on which wins.
fn merge_long_names(gnu_name: Option<Vec<u8>>, pax_name: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, ArchiveError> {
    match (gnu_name.map(|name| until_nul(&name).to_vec()), pax_name) {
        (Some(gnu_name), Some(pax_name)) if gnu_name != pax_name => Err(Malformed("an entry is given two names")),
        (gnu_name, pax_name) => Ok(gnu_name.or(pax_name)),
    }
}

/// The entry's type, and whether data follows its header. If none does, the size field is ignored.
fn entry_kind(header: &Header, path: &[u8], dialect: Dialect) -> (Kind, bool) {
    match (header.as_old().linkflag[0], dialect) {
        // In pre-POSIX archives a directory is a file whose name ends in a slash.
        (0, Dialect::Go) if path.ends_with(b"/") => (Kind::Directory, false),
        (0 | b'0', Dialect::GnuTar) if path.ends_with(b"/") => (Kind::Directory, true),
        (b'D', Dialect::GnuTar) => (Kind::Directory, true),
        (0 | b'0' | b'7' | b'S', _) => (Kind::File, true),
        (b'1', _) => (Kind::HardLink, false),
        (b'2', _) => (Kind::Symlink, false),
        (b'3', _) => (Kind::CharacterDevice, false),
        (b'4', _) => (Kind::BlockDevice, false),
        (b'5', _) => (Kind::Directory, false),
        (b'6', _) => (Kind::Fifo, false),
        (type_flag, _) => (Kind::Unknown(type_flag), true),
    }
}

fn add_gnu_sparse_runs(data_runs: &mut Vec<(u64, u64)>, headers: &[GnuSparseHeader]) -> Result<(), ArchiveError> {
    for header in headers.iter().filter(|header| !header.is_empty()) {
        data_runs.push((parse_number(&header.offset)?, parse_number(&header.numbytes)?));
    }
    Ok(())
}
