//! Saves and restores the app's package. The buckets and tasks that the app has created are saved
//! like any others.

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

/// Access to app packages. This is a trait because the crate `apps`, which implements it, depends
/// on this crate.
pub trait AppPackages: Send + Sync {
    fn read(&self, id: PackageId) -> BoxFuture<'_, Result<Bytes, NodeError>>;
    /// Fails unless this machine may run the package.
    fn check(&self, package: Bytes) -> BoxFuture<'_, Result<(), NodeError>>;
    /// Deploys the package and returns true. If the cluster already has a different package,
    /// changes nothing and returns false. `paused_job_names` lists the tasks, sources and sink
    /// consumers that are paused because the package does not declare them.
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

pub(super) fn append_chunk(package: &mut Vec<u8>, line: &str) -> Result<(), NodeError> {
    let chunk =
        codec::from_base64(line).filter(|chunk| package.len() + chunk.len() <= PACKAGE_BYTES_MAX);
    package.extend(chunk.ok_or_else(|| refusal_error("the app in this backup is damaged"))?);
    Ok(())
}
