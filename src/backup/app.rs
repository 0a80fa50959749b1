//! Saves the app's package (its code and manifest) in a backup, and restores it. This module does
//! not handle the app's buckets and tasks, which are saved like all other buckets and tasks.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::format::{Record, Writer};
use super::refusal_error;
use ringfort_base::codec;
use ringfort_proto::app::{PACKAGE_BYTES_MAX, PackageId};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

/// The number of package bytes in each line of the backup, before base64 encoding.
const PACKAGE_BYTES_PER_LINE: usize = 64 * 1024;

/// Reads, checks and deploys app packages. The crate `apps` implements this trait. A direct call
/// would be a dependency cycle, because `apps` depends on this crate.
pub trait AppPackages: Send + Sync {
    fn read(&self, id: PackageId) -> BoxFuture<'_, Result<Bytes, NodeError>>;
    /// Checks that this machine is allowed to run the package.
    fn check(&self, package: Bytes) -> BoxFuture<'_, Result<(), NodeError>>;
    /// Deploys the package, unless the cluster already has an app. Returns false if the cluster's
    /// existing app has a different package.
    ///
    /// `paused_job_names` are the background jobs (tasks, sources and sink consumers) that must
    /// stay paused, because the package does not declare them.
    fn restore<'a>(
        &'a self,
        caller: &'a Caller,
        package: Bytes,
        paused_job_names: BTreeSet<String>,
    ) -> BoxFuture<'a, Result<bool, NodeError>>;
}

pub(super) fn save(mut writer: Writer, package: &[u8]) -> io::Result<Writer> {
    package
        .chunks(PACKAGE_BYTES_PER_LINE)
        .try_for_each(|chunk| writer.write_record(&Record::App(codec::base64(chunk))))?;
    Ok(writer)
}

pub(super) fn append_chunk(package: &mut Vec<u8>, chunk_base64: &str) -> Result<(), NodeError> {
    let chunk = codec::from_base64(chunk_base64)
        .filter(|chunk| package.len() + chunk.len() <= PACKAGE_BYTES_MAX);
    package.extend(chunk.ok_or_else(|| refusal_error("the app in this backup is damaged"))?);
    Ok(())
}
