//! The app in a backup is its package. What the app has set up is saved like anything else.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::format::{Part, Writer};
use super::refused;
use ringfort_base::codec;
use ringfort_proto::app::{PACKAGE_BYTES_MAX, PackageId};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const LINE_BYTES: usize = 64 * 1024;

/// What backups need of the layer `apps`, which is above this one.
pub trait AppPackages: Send + Sync {
    fn read(&self, id: PackageId) -> BoxFuture<'_, Result<Bytes, NodeError>>;
    /// Fails unless this machine may run the package.
    fn check(&self, package: Bytes) -> BoxFuture<'_, Result<(), NodeError>>;
    /// Puts it in force, and returns true. A cluster that has another package keeps that one.
    fn restore<'a>(
        &'a self,
        caller: &'a Caller,
        package: Bytes,
        paused: BTreeSet<String>,
    ) -> BoxFuture<'a, Result<bool, NodeError>>;
}

pub(super) fn save(mut writer: Writer, package: &[u8]) -> io::Result<Writer> {
    package.chunks(LINE_BYTES).try_for_each(|piece| writer.part(&Part::App(codec::base64(piece))))?;
    Ok(writer)
}

pub(super) fn append(package: &mut Vec<u8>, line: &str) -> Result<(), NodeError> {
    let piece = codec::from_base64(line).filter(|piece| package.len() + piece.len() <= PACKAGE_BYTES_MAX);
    package.extend(piece.ok_or_else(|| refused("the app in this backup is damaged"))?);
    Ok(())
}
