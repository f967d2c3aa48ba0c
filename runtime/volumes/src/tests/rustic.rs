//! The prune of release 0.2.0, which is rustic's, on the objects of the mock bucket.

use std::sync::Arc;

use bytes::Bytes;
use jiff::{Span, Timestamp};
use rustic_core::{
    BytesList, Credentials, FileType, Id, PruneOptions, ReadBackend, Repository, RepositoryBackends, RepositoryOptions,
    RusticResult, WriteBackend,
};

use super::s3_server::S3Server;

/// Marks and deletes without a delay.
pub(super) fn prune(server: &S3Server) {
    let backends = RepositoryBackends::new(Arc::new(server.clone()), None);
    let repository = Repository::new(&RepositoryOptions::default().no_cache(true), &backends).unwrap();
    let repository = repository.open(&Credentials::password("password")).unwrap();
    let options = PruneOptions::default().keep_delete(Span::new());
    repository.prune(&options, repository.prune_plan(&options).unwrap()).unwrap();
}

fn key(kind: FileType, id: &Id) -> String {
    match kind {
        FileType::Config => "config".to_owned(),
        FileType::Pack => format!("data/{0:.2}/{0}", id.to_hex().as_str()),
        _ => format!("{}/{}", kind.dirname(), id.to_hex().as_str()),
    }
}

impl ReadBackend for S3Server {
    fn location(&self) -> String {
        "bucket".to_owned()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let id = |key: &str| key.rsplit('/').next().unwrap().parse::<Id>().unwrap_or_default();
        Ok(self.keys(kind.dirname()).iter().map(|key| (id(key), self.bucket().objects[key].0.len() as u32)).collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        Ok(self.bucket().objects[&key(kind, id)].0.clone().into())
    }

    fn read_partial(&self, kind: FileType, id: &Id, _: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        Ok(self.read_full(kind, id)?.slice(offset as usize..(offset + length) as usize))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        key(kind, id)
    }
}

impl WriteBackend for S3Server {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        self.bucket().objects.insert(key(kind, id), (content.slice().concat(), Timestamp::now()));
        Ok(())
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.bucket().objects.remove(&key(kind, id));
        Ok(())
    }
}
