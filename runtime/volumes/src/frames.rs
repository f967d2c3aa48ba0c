//! Length-prefixed MessagePack values, for the sync protocol and for lists that are kept on disk.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::marker::PhantomData;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::invalid_data;

const FRAME_BYTES_MAX: usize = 32 << 20;

fn check_length(length: usize) -> io::Result<usize> {
    if length > FRAME_BYTES_MAX { Err(invalid_data("a message is larger than 32 MiB")) } else { Ok(length) }
}

pub(crate) fn write_frame(output: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let bytes = rmp_serde::to_vec(value).map_err(|error| invalid_data(error.to_string()))?;
    output.write_all(&(check_length(bytes.len())? as u32).to_le_bytes())?;
    output.write_all(&bytes)
}

pub(crate) fn read_frame<T: DeserializeOwned>(input: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let mut bytes = vec![0; check_length(u32::from_le_bytes(length) as usize)?];
    input.read_exact(&mut bytes)?;
    rmp_serde::from_slice(&bytes).map_err(|error| invalid_data(error.to_string()))
}

/// A list in an unnamed temporary file.
pub(crate) struct Spool<T>(BufWriter<File>, PhantomData<T>);

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(crate) fn new(directory: &Path) -> io::Result<Self> {
        Ok(Self(BufWriter::new(tempfile::tempfile_in(directory)?), PhantomData))
    }

    pub(crate) fn push(&mut self, value: &T) -> io::Result<()> {
        write_frame(&mut self.0, value)
    }

    pub(crate) fn into_reader(self) -> io::Result<FrameReader<T>> {
        let mut file = self.0.into_inner()?;
        file.rewind()?;
        Ok(FrameReader::new(file))
    }
}

/// Reads the frames of a file in order.
pub(crate) struct FrameReader<T>(BufReader<File>, PhantomData<T>);

impl<T: DeserializeOwned> FrameReader<T> {
    pub(crate) fn new(file: File) -> Self {
        Self(BufReader::new(file), PhantomData)
    }

    pub(crate) fn read(&mut self) -> io::Result<Option<T>> {
        if self.0.fill_buf()?.is_empty() { Ok(None) } else { read_frame(&mut self.0).map(Some) }
    }
}
