//! Stores app packages as files in an internal bucket. Each node also caches them in the `app/`
//! folder of its data directory, so that it can start the app without a quorum.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use crate::package::{Package, TrustPolicy};
use crate::rejection_error;
use ringfort_backup::app::AppPackages;
use ringfort_base::message::without_outcome;
use ringfort_base::time::{self, WallTime};
use ringfort_base::{checksum, codec};
use ringfort_control::consensus::Consensus as _;
use ringfort_features::files::{FileBucket, FileRef, Files, UploadOptions};
use ringfort_features::kv_requests::all_keys;
use ringfort_proto::app::{AppCommand, PACKAGES_BUCKET, PackageId};
use ringfort_proto::control::Command;
use ringfort_proto::files::Precondition;
use ringfort_proto::kv::key::Key;
use ringfort_proto::level::FormatLevel;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::{Configuration, release_keys};
use ringfort_runtime::{Runtime, worker};
use ringfort_store::data_dir;

/// An unused package is retained for this long after it was stored, because it may belong to a
/// deployment that is still in progress.
const UNUSED_PACKAGE_RETENTION_MS: u64 = 10 * 60_000;
const PRUNE_BATCH_SIZE: usize = 1000;

pub struct PackageStore {
    control: Arc<Control>,
    pub(crate) configuration: Arc<Configuration>,
    files: Arc<Files>,
    cache_dir: PathBuf,
}

impl PackageStore {
    pub fn new(runtime: &Runtime, files: Arc<Files>) -> Self {
        Self {
            control: runtime.control.clone(),
            configuration: runtime.configuration.clone(),
            files,
            cache_dir: runtime.disk.dir().join("app"),
        }
    }

    /// Records in the cluster's replicated state which buckets the package's manifest declares, to
    /// protect them from removal. The record needs version 4 of the cluster's data formats
    /// (`FormatLevel::FOUR`). On an older cluster, this does nothing and does not trigger an
    /// upgrade.
    pub(crate) async fn record_declared_buckets(&self, package: &Package) -> Result<(), NodeError> {
        let state = self.control.state();
        if state.level() < FormatLevel::FOUR || state.sections.app_buckets.contains_key(&package.id)
        {
            return Ok(());
        }

        let command = AppCommand::RecordDeclaredBuckets {
            package: package.id,
            buckets: package.manifest.declared_buckets(),
        };
        Ok(self
            .control
            .raft
            .propose(Command::App(command))
            .await
            .map(drop)?)
    }

    /// Unpacks a package, and checks its signature against this machine's settings.
    pub(crate) async fn open(&self, bytes: Bytes) -> Result<Arc<Package>, NodeError> {
        let settings = self.configuration.current();
        worker::run_blocking("checking a package", move || {
            let trust = TrustPolicy {
                trusted_keys: release_keys::trusted_keys(&settings.release_keys),
                allows_unsigned: settings.allows_unsigned_apps,
            };
            Package::open(bytes, &trust)
                .map(Arc::new)
                .map_err(rejection_error)
        })
        .await
    }

    pub(crate) async fn open_stored(&self, id: PackageId) -> Result<Arc<Package>, NodeError> {
        self.open(self.read(id).await?).await
    }

    pub(crate) async fn upload(&self, caller: &Caller, package: &Package) -> Result<(), NodeError> {
        if self.bucket().is_err() {
            self.control
                .submit(caller, Command::App(AppCommand::CreatePackagesBucket))
                .await?;
        }

        let options = UploadOptions {
            expected_size: Some(package.bytes.len() as u64),
            expected_sha256: Some(package.id),
            ..UploadOptions::default()
        };
        let upload = self
            .files
            .begin_upload(caller, self.file(package.id)?, options)
            .await?;
        let (chunk_sender, chunk_receiver) = mpsc::channel(1);
        // The send cannot fail, because the new channel has room for one message.
        let _send_result = chunk_sender.try_send(Ok(package.bytes.clone()));
        drop(chunk_sender);
        Box::pin(upload.receive(chunk_receiver)).await?;

        self.add_to_cache(package.id, package.bytes.clone()).await;
        Ok(())
    }

    /// The internal bucket that holds the packages.
    fn bucket(&self) -> Result<Arc<FileBucket>, NodeError> {
        let bucket_id = self
            .control
            .state()
            .buckets
            .get(PACKAGES_BUCKET)
            .map(|bucket| bucket.id);
        bucket_id
            .and_then(|bucket_id| self.files.bucket_by_id(PACKAGES_BUCKET, bucket_id))
            .ok_or_else(package_lost_error)
    }

    fn file(&self, id: PackageId) -> Result<FileRef, NodeError> {
        Ok(self.bucket()?.file(Key::new(codec::hex(&id).into_bytes())?))
    }

    async fn download(&self, id: PackageId) -> Result<Bytes, NodeError> {
        if self.bucket().is_err() {
            self.control.catch_up_if_possible().await;
        }

        let file = self.file(id)?;
        let version = self
            .files
            .current_version(&file)
            .await?
            .ok_or_else(package_lost_error)?;
        let mut download = self.files.download(file, version.clone(), 0..version.size);
        let mut bytes = Vec::new();
        while let Some(chunk) = download.next().await? {
            bytes.extend_from_slice(&chunk);
        }

        if checksum::sha256(&[&bytes]) == id {
            Ok(bytes.into())
        } else {
            Err(package_lost_error())
        }
    }

    /// Writes a package to the local cache. A failure is only logged, so that the app can run even
    /// if the disk is full.
    async fn add_to_cache(&self, id: PackageId, bytes: Bytes) {
        let dir = self.cache_dir.clone();
        let description = "caching a package";
        let write = move || {
            data_dir::create_private_dir(&dir)
                .and_then(|()| data_dir::write_atomically(&dir.join(codec::hex(&id)), &bytes))
        };
        if let Err(error) = worker::run_blocking_io(description, write).await {
            tracing::warn!(%error, "the next start of the app needs a quorum");
        }
    }

    /// Returns a predicate that decides whether a package file can be deleted: it is unused and not
    /// recent. The predicate takes the file's name and modification time.
    fn deletable_package_filter(&self) -> impl Fn(&[u8], u64) -> bool + use<> {
        let sections = &self.control.state().sections;
        let used_names = sections
            .app
            .versions
            .iter()
            .map(|version| &version.package)
            .chain(&sections.rolled_back_package);
        let used_names: Vec<_> = used_names.map(|package| codec::hex(package)).collect();
        move |file_name, modified_ms| {
            used_names
                .iter()
                .all(|used_name| used_name.as_bytes() != file_name)
                && WallTime::now().as_millis().abs_diff(modified_ms) > UNUSED_PACKAGE_RETENTION_MS
        }
    }

    pub(crate) async fn prune_cache(&self) {
        let dir = self.cache_dir.clone();
        let is_deletable = self.deletable_package_filter();
        let prune = move || -> io::Result<()> {
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                let modified_ms = entry
                    .metadata()?
                    .modified()?
                    .duration_since(std::time::UNIX_EPOCH)
                    .map_or(0, time::millis);
                if is_deletable(entry.file_name().as_encoded_bytes(), modified_ms) {
                    std::fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };

        // Ignore a failure, because the next deployment prunes again.
        let _prune_result = worker::run_blocking("pruning packages", move || Ok(prune())).await;
    }

    /// Deletes the stored packages that the cluster no longer refers to, except recent uploads. One
    /// call checks at most `PRUNE_BATCH_SIZE` packages.
    pub(crate) async fn prune(self: Arc<Self>) -> Result<(), NodeError> {
        for (file, version) in self
            .files
            .list(&self.bucket()?, all_keys(), PRUNE_BATCH_SIZE)
            .await?
            .files
        {
            if self.deletable_package_filter()(file.key().as_bytes(), version.uploaded_ms) {
                self.files
                    .delete(&file, Precondition::default(), None)
                    .await?;
            }
        }
        Ok(())
    }
}

fn package_lost_error() -> NodeError {
    rejection_error("the cluster has lost the app's package; apply it again")
}

impl AppPackages for PackageStore {
    fn read(&self, id: PackageId) -> BoxFuture<'_, Result<Bytes, NodeError>> {
        let path = self.cache_dir.join(codec::hex(&id));
        Box::pin(async move {
            let read_cached = move || {
                Ok(std::fs::read(path)
                    .ok()
                    .filter(|bytes| checksum::sha256(&[bytes]) == id))
            };
            if let Some(bytes) = worker::run_blocking("reading a package", read_cached).await? {
                return Ok(bytes.into());
            }

            let bytes = self.download(id).await?;
            self.add_to_cache(id, bytes.clone()).await;
            Ok(bytes)
        })
    }

    fn check(&self, package_bytes: Bytes) -> BoxFuture<'_, Result<(), NodeError>> {
        let to_restore_error = |reason| {
            rejection_error(format!(
                "the app in this backup is refused: {reason}; or restore all else with `--without-app`"
            ))
        };
        Box::pin(async move {
            self.open(package_bytes)
                .await
                .map(drop)
                .map_err(without_outcome)
                .map_err(to_restore_error)
        })
    }

    fn restore<'a>(
        &'a self,
        caller: &'a Caller,
        package: Bytes,
        paused_job_names: BTreeSet<String>,
    ) -> BoxFuture<'a, Result<bool, NodeError>> {
        Box::pin(async move {
            let package = self.open(package).await?;
            let app = self.control.state().sections.app.clone();
            if let Some(active_version) = app.active_version() {
                return Ok(active_version.package == package.id);
            }

            self.upload(caller, &package).await?;
            self.record_declared_buckets(&package).await?;
            let activate_command = AppCommand::Activate {
                revision: app.revision,
                version: package.deployment_record(WallTime::now().as_millis()),
                is_on_trial: false,
                fleet_keys: crate::setup::fleet_key_fingerprints(&package)
                    .map_err(rejection_error)?,
                paused_jobs: paused_job_names,
            };
            self.control
                .submit(caller, Command::App(activate_command))
                .await
                .map(|_| true)
        })
    }
}
