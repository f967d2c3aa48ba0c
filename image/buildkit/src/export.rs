//! The session's `FileSend` service: receives the build result as a tar stream and writes it to its target as it
//! arrives.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use bollard_buildkit_proto::moby::filesync::v1::BytesMessage;
use bollard_buildkit_proto::moby::filesync::v1::file_send_server::FileSend;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result};
use skep_image::{ImageId, Reference};
use skep_runtime::unpack_to_host_path;
use tokio_util::io::SyncIoBridge;
use tonic::{Request, Response, Status, Streaming};

use super::parts::{messages_to_byte_reader, to_grpc_status};
use crate::ImageLoader;

/// The destination of a build result.
#[derive(Debug)]
pub enum BuildTarget {
    /// The local image store.
    Images,
    /// Written to a file as an archive.
    Archive(File),
    /// The build output is extracted into this local directory.
    Directory(PathBuf),
    /// Handled by BuildKit itself: pushed to a registry, or discarded.
    Elsewhere,
}

/// Receives a build result, once.
#[derive(Debug)]
pub(crate) struct ExportReceiver {
    loader: Arc<dyn ImageLoader>,
    target: Mutex<BuildTarget>,
    /// The allowed local names of the image, whatever BuildKit calls it.
    names: Vec<Reference>,
    image: Mutex<Option<ImageId>>,
}

impl ExportReceiver {
    pub(crate) fn new(loader: Arc<dyn ImageLoader>, target: BuildTarget, names: Vec<Reference>) -> Self {
        Self { loader, target: Mutex::new(target), names, image: Mutex::default() }
    }

    /// The built image, if it was loaded into the local store.
    pub(crate) fn loaded_image_id(&self) -> Option<ImageId> {
        *self.image.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_archive_to_target(&self, mut archive: impl Read) -> Result<()> {
        let mut output_destination = self.target.lock().unwrap_or_else(PoisonError::into_inner);
        match std::mem::replace(&mut *output_destination, BuildTarget::Elsewhere) {
            BuildTarget::Images => {
                let image = self.loader.load_built_image(&mut archive, &self.names)?;
                *self.image.lock().unwrap_or_else(PoisonError::into_inner) = image;
            }
            BuildTarget::Archive(mut file) => {
                io::copy(&mut archive, &mut file).map_err(Error::pipe)?;
            }
            BuildTarget::Directory(path) => {
                fs::create_dir_all(&path).map_err(Error::file("create", &path))?;
                unpack_to_host_path(&path.to_string_lossy(), false, &mut archive)
                    .map_err(Error::file("write to", &path))?;
            }
            BuildTarget::Elsewhere => {}
        }
        // Drain the padding after the archive's end: BuildKit fails if the stream is not read completely.
        io::copy(&mut archive, &mut io::sink()).map_err(Error::pipe)?;
        Ok(())
    }
}

/// The gRPC service through which BuildKit calls [`ExportReceiver`].
pub(crate) struct ExportService(pub Arc<ExportReceiver>);

#[tonic::async_trait]
impl FileSend for ExportService {
    type DiffCopyStream = BoxStream<'static, Result<BytesMessage, Status>>;

    async fn diff_copy(
        &self,
        request: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<Self::DiffCopyStream>, Status> {
        let archive = SyncIoBridge::new(messages_to_byte_reader(request.into_inner(), |part| part.data));
        let export_receiver = self.0.clone();
        try_blocking(move || export_receiver.write_archive_to_target(archive))
            .await
            .map_err(|error| to_grpc_status(&error))?;
        Ok(Response::new(stream::empty().boxed()))
    }
}
