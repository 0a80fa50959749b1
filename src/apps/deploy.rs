//! Deploys a package, which holds the manifest and the JavaScript code of one version of the app. A
//! deployment has four idempotent phases:
//!
//! - Planning computes the changes.
//! - Staging copies the package to every node.
//! - Setup creates the resources that the manifest declares, with one command ("step") per change.
//! - Activation switches the cluster to the package, with a single Raft command.
//!
//! A stored object is a persistent instance of one of the app's classes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::host::{self, Host};
use crate::manifest::web::{describe_reopened_path, paths_opened_to_devices};
use crate::manifest::{Manifest, ManifestError, ObjectClass};
use crate::package::{Package, TrustPolicy};
use crate::rejection_error;
use crate::setup::{self, SetupPlan, SetupStep};
use crate::view::AppStatus;
use ringfort_backup::app::AppPackages;
use ringfort_base::message::without_outcome;
use ringfort_base::{codec, release};
use ringfort_features::sinks::SinkService;
use ringfort_features::sources::Sources;
use ringfort_net::call::Endpoint;
use ringfort_proto::app::{
    AppCommand, AppRequest, DeclaredBuckets, PackageId, Rollback, export_name_of,
};
use ringfort_proto::change_log::sink::SinkCommand;
use ringfort_proto::control::{Command, State};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::refusal::Reason;
use ringfort_proto::sources::state::SourceCommand;
use ringfort_proto::tasks::state::TaskCommand;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::json_response;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::settings::Configuration;
use ringfort_runtime::{Runtime, worker};

/// How long a node may take to fetch and load a package.
const STAGE_TIMEOUT: Duration = Duration::from_secs(20);

/// What applying a package would do, or has done.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "AppPlan")]
pub struct Plan {
    pub name: String,
    pub version: String,
    pub sha256: String,
    /// The app's revision number at the time of planning. The number changes with each deployment
    /// or rollback.
    pub revision: u64,
    /// The changes to the cluster. Empty if the cluster already matches the package.
    pub changes: Vec<String>,
    /// The permissions that this version has and the active version lacks.
    pub new_rights: Vec<String>,
    pub notes: Vec<String>,
    /// Whether the package raises the state format version of any class of stored objects. If so,
    /// no rollback is possible, because the app's previous version cannot read the new format.
    pub raises_format: bool,
}

/// The result of reviewing an upgrade that the app's vendor has offered: the package, its plan, and
/// the facts that decide whether it may be installed automatically.
pub struct OfferReview {
    pub plan: Plan,
    pub package_bytes: Bytes,
    can_roll_back: bool,
    /// Whether applying the package would create or change resources, such as buckets.
    changes_resources: bool,
}

impl OfferReview {
    /// Returns the reason why an admin must approve this package, or `None` if it may be installed
    /// automatically. A rollback restores only the code, so an automatic installation must change
    /// nothing but the code.
    pub fn approval_reason(&self) -> Option<&'static str> {
        if !self.plan.new_rights.is_empty() {
            Some("it gives the app new rights")
        } else if self.changes_resources {
            Some("it changes the site's set-up, which no rollback restores")
        } else if self.plan.raises_format || !self.can_roll_back {
            Some("it could not be rolled back")
        } else {
            None
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct ApplyOptions {
    /// The `revision` of the plan. If the app's revision has changed since, the deployment is
    /// refused, unless it would change nothing.
    pub expected_revision: Option<u64>,
    /// Whether to roll the new version back automatically if it fails. This is ignored if a
    /// rollback would be unsafe, for example because the version raises the format of stored
    /// objects.
    pub rolls_back_on_failure: bool,
}

/// The timeout for fetching a package from the peer that planned it. It suffices for the largest
/// package at 5 Mbit/s. The fetch waits for all peers, so one that has just become unresponsive
/// delays the deployment by this long.
const PACKAGE_FETCH_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Deployments {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    host: Arc<Host>,
    sources: Arc<Sources>,
    sinks: Arc<SinkService>,
    /// Ensures that only one package is unpacked and test-loaded at a time.
    deploy_lock: tokio::sync::Mutex<()>,
    /// The SHA-256 and the bytes of the package in this node's latest plan. This copy lets a
    /// browser apply the package without uploading it again.
    last_planned_package: Mutex<Option<(String, Bytes)>>,
}

impl Deployments {
    pub fn new(
        runtime: &Runtime,
        host: Arc<Host>,
        sources: Arc<Sources>,
        sinks: Arc<SinkService>,
    ) -> Self {
        Self {
            control: runtime.control.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            host,
            sources,
            sinks,
            deploy_lock: Default::default(),
            last_planned_package: Mutex::default(),
        }
    }

    /// Validates a package and computes what applying it would do, without changing the cluster.
    pub async fn plan(&self, bytes: Bytes) -> Result<Plan, NodeError> {
        let _guard = self.deploy_lock.lock().await;
        let (package, plan, _) = Box::pin(self.prepare(bytes)).await?;
        *self.last_planned_package.lock() = Some((plan.sha256.clone(), package.bytes.clone()));
        Ok(plan)
    }

    /// Like [`Self::plan`], but for a package that the app's vendor has offered as an upgrade. No
    /// admin has chosen that package, so it needs a trusted signature, even if the setting
    /// `app_unsigned` allows unsigned packages. The package's version must equal `offered_version`.
    pub async fn review_offer(
        &self,
        bytes: Bytes,
        offered_version: &str,
    ) -> Result<OfferReview, NodeError> {
        let _guard = self.deploy_lock.lock().await;
        let offered_package = self.host.packages.open(bytes.clone()).await?;
        if !offered_package.has_trusted_signature {
            return Err(rejection_error(
                "no trusted key has signed this package, and an offer always needs one",
            ));
        }
        if offered_package.manifest.version != offered_version {
            let signed_version = &offered_package.manifest.version;
            return Err(rejection_error(format!(
                "the package has version {signed_version}, but it was offered as {offered_version}"
            )));
        }

        let (package, plan, steps) = Box::pin(self.prepare(bytes)).await?;
        *self.last_planned_package.lock() = Some((plan.sha256.clone(), package.bytes.clone()));

        let running_package = self.host.running_package();
        Ok(OfferReview {
            plan,
            package_bytes: package.bytes.clone(),
            can_roll_back: package.source.is_some()
                && running_package.is_some_and(|running| package.can_roll_back_to(&running)),
            changes_resources: !steps.is_empty(),
        })
    }

    /// Returns the package of an earlier plan. Queries the peers too, because a load balancer may
    /// have sent the planning request to another node.
    pub async fn planned_package(&self, sha256: &str) -> Result<Bytes, NodeError> {
        if let Some(bytes) = self.locally_planned_package(sha256) {
            return Ok(bytes);
        }

        let request = DiagnosisQuery::PlannedPackage(sha256.to_owned());
        let (responses, _) = self
            .cluster
            .query_all::<Option<String>>(request, PACKAGE_FETCH_TIMEOUT, async { None })
            .await;
        let package_bytes = responses
            .into_iter()
            .flatten()
            .find_map(|base64_text| codec::from_base64(&base64_text));
        let reason =
            "no machine that responds still has that package; upload it, or check its offer, again";
        Ok(package_bytes
            .ok_or_else(|| Reason::Conflict.because(reason))?
            .into())
    }

    /// Responds to a peer's [`DiagnosisQuery::PlannedPackage`] with the package in Base64, or with
    /// null if this node does not have the package.
    pub fn handle_package_request(&self, sha256: &str) -> DiagnosisResponse {
        json_response(
            &self
                .locally_planned_package(sha256)
                .map(|bytes| codec::base64(&bytes)),
        )
    }

    fn locally_planned_package(&self, sha256: &str) -> Option<Bytes> {
        self.last_planned_package
            .lock()
            .clone()
            .filter(|(planned_sha256, _)| planned_sha256 == sha256)
            .map(|(_, bytes)| bytes)
    }

    /// Deploys a package, and waits for the nodes to switch to it. The notes of the returned plan
    /// name each node that has not switched.
    pub async fn apply(
        &self,
        caller: &Caller,
        bytes: Bytes,
        options: ApplyOptions,
    ) -> Result<Plan, NodeError> {
        let _guard = self.deploy_lock.lock().await;
        // Each step replaces a resource's whole definition, which could undo a concurrent change.
        // So the steps run as `versioned_caller`, whose commands are refused if their resource
        // changes after this point.
        self.control.raft.catch_up().await?;
        let versioned_caller = caller.based_on(self.control.state());
        let (package, mut plan, steps) = Box::pin(self.prepare(bytes)).await?;
        if options
            .expected_revision
            .is_some_and(|expected| expected != plan.revision)
            && !plan.changes.is_empty()
        {
            return Err(Reason::Conflict
                .because("the app's version has changed since the plan; apply the package again")
                .into());
        }

        // Raise the cluster's data format level to the highest that any step needs. Do it before
        // the first step, so that a failure here cannot leave the deployment half done.
        if let Some(required_level) = steps.iter().map(|step| step.command.level()).max() {
            self.control
                .ensure_format_level(caller, required_level)
                .await?;
        }

        Box::pin(self.stage(caller, &package)).await?;
        Box::pin(self.record_output_buckets(caller, &package)).await?;
        Box::pin(self.host.packages.record_declared_buckets(&package)).await?;

        let deployed_version = package.deployment_record(self.cluster.earliest_time_ms());
        let can_roll_back = self
            .host
            .running_package()
            .is_none_or(|running_package| package.can_roll_back_to(&running_package));
        let activate_command = Command::App(AppCommand::Activate {
            revision: plan.revision,
            version: deployed_version,
            is_on_trial: options.rolls_back_on_failure && !plan.raises_format && can_roll_back,
            fleet_keys: setup::fleet_key_fingerprints(&package).map_err(rejection_error)?,
            paused_jobs: BTreeSet::new(),
        });

        let activation = SetupStep {
            command: activate_command,
            description: "the activation".to_owned(),
        };
        for (step_index, step) in steps.into_iter().chain([activation]).enumerate() {
            let result = match Box::pin(self.execute_command(&versioned_caller, step.command)).await
            {
                Err(error) if error.is_concurrent_change() => {
                    let reason = format!(
                        "somebody's change at the same time conflicts with this step: {}",
                        step.description
                    );
                    Err(Reason::Conflict.because(reason).into())
                }
                result => result,
            };
            match result {
                Ok(note) => plan.notes.extend(note),
                Err(error) if step_index == 0 => return Err(error),
                Err(error) => return Err(NodeError::DeploymentStopped(Box::new(error))),
            }
        }

        self.last_planned_package
            .lock()
            .take_if(|(planned_sha256, _)| *planned_sha256 == plan.sha256);
        worker::spawn("app-prune", Arc::clone(&self.host.packages).prune());

        let (machine_statuses, unresponsive_machines) =
            self.host.machine_statuses(&self.control.state()).await;
        let not_switched_note = |machine: &str, reason: &str| {
            format!("{machine} does not run this version yet: {reason}")
        };
        for status in &machine_statuses {
            if status.sha256.as_ref() != Some(&plan.sha256) {
                let problem = status.problem.as_deref();
                let reason = problem.unwrap_or("see `ringfort app status`");
                plan.notes.push(not_switched_note(&status.machine, reason));
            }
        }
        for query_failure in &unresponsive_machines {
            plan.notes.push(not_switched_note(
                &query_failure.machine,
                &query_failure.why,
            ));
        }
        Ok(plan)
    }

    /// Rolls back to the previous version. If `expected_revision` is set, the app must still be at
    /// that revision. This check stops a retried request from rolling back a second time.
    pub async fn roll_back(
        &self,
        caller: &Caller,
        expected_revision: Option<u64>,
    ) -> Result<AppStatus, NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        let previous_version = state.previous_app_version()?;

        // Verify the signature again, because the signing key may have been removed from this
        // machine's trusted keys.
        let previous_package = self
            .host
            .packages
            .open_stored(previous_version.package)
            .await?;
        // Use the cluster's active package, which this node may not be running yet.
        let active_package = self.active_package(&state).await?;
        if active_package.as_ref().is_some_and(|active| {
            add_class_change_notes(
                &previous_package.manifest,
                &active.manifest,
                &mut Vec::new(),
            )
        }) {
            return Err(rejection_error(
                "the version before refuses migrated objects; apply a fix, or that package if you must",
            ));
        }

        Box::pin(self.record_output_buckets(caller, &previous_package)).await?;
        Box::pin(
            self.host
                .packages
                .record_declared_buckets(&previous_package),
        )
        .await?;

        let reopened_path_effect = active_package.and_then(|active| {
            describe_reopened_path(&active.manifest, &previous_package.manifest)
        });
        let reopened_clause = reopened_path_effect
            .map(|effect| format!(", which {effect}"))
            .unwrap_or_default();
        let reason = format!(
            "from {} to {} by hand{reopened_clause}",
            state.active_app_version()?.version,
            previous_version.version
        );

        let revision = expected_revision.unwrap_or(state.sections.app.revision);
        let rollback = Rollback {
            reason,
            at_ms: self.cluster.earliest_time_ms(),
            is_automatic: false,
        };
        self.control
            .submit(
                caller,
                Command::App(AppCommand::RollBack { revision, rollback }),
            )
            .await?;
        Ok(self.host.status().await)
    }

    /// Returns the buckets that the active version declares. The result is empty if there is no
    /// app.
    pub async fn declared_buckets(&self) -> Result<DeclaredBuckets, NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        if let Some(recorded_buckets) = state.declared_app_buckets() {
            return Ok(recorded_buckets.clone());
        }

        let package = Box::pin(self.active_package(&state)).await?;
        Ok(package
            .map(|package| package.manifest.declared_buckets())
            .unwrap_or_default())
    }

    /// Resumes a suspended app. Restoring a backup suspends the app until an admin starts it.
    ///
    /// Fails if [`Self::bucket_at_risk_of_overwrite`] finds a bucket, unless `accepts_overwrite` is
    /// set.
    pub async fn start(
        &self,
        caller: &Caller,
        accepts_overwrite: bool,
    ) -> Result<AppStatus, NodeError> {
        self.control.raft.catch_up().await?;
        self.control.state().active_app_version()?;

        if self.host.is_suspended() {
            if let Some(bucket) = self.bucket_at_risk_of_overwrite()
                && !accepts_overwrite
            {
                let reason = format!(
                    "the app's objects count on from the backup, so their puts can overwrite newer values of bucket \
                     `{bucket}` on the second site; correct their counters with `ringfort kv put`, or make sure that \
                     they use new keys, then add `--accept-overwrite`"
                );
                return Err(Reason::Conflict.because(reason).into());
            }
            self.control
                .submit(caller, Command::App(AppCommand::SetSuspended(false)))
                .await?;
        }
        Ok(self.host.status().await)
    }

    /// Returns a bucket in which the restored app could overwrite newer values on a linked cluster
    /// (the second site). A restore resets the app's stored objects to an older state, so they may
    /// write to keys that the second site already holds. Those writes are replicated there.
    pub fn bucket_at_risk_of_overwrite(&self) -> Option<String> {
        let state = self.control.state();
        let link_terms = &state.site_link()?.terms;
        link_terms
            .buckets
            .iter()
            .find(|bucket| state.may_overwrite_other_site(link_terms, bucket))
            .cloned()
    }

    /// Adds the output buckets that `next_package` introduces or drops to the cluster's
    /// `writable_buckets`. An output bucket is one that stored objects may write to.
    ///
    /// An object's writes are applied asynchronously, so a version that does not declare their
    /// bucket may be active by then. That version refuses them unless the bucket is in
    /// `writable_buckets`.
    async fn record_output_buckets(
        &self,
        caller: &Caller,
        next_package: &Package,
    ) -> Result<(), NodeError> {
        let state = self.control.state();
        let active_buckets = match self.active_package(&state).await {
            Ok(None) => return Ok(()),
            Ok(Some(active_package)) => active_package.manifest.output_buckets(),
            // Ignore the error, because a deployment must be able to replace a package that was
            // lost.
            Err(_unreadable) => BTreeSet::new(),
        };

        let differing_buckets = &active_buckets ^ &next_package.manifest.output_buckets();
        if !differing_buckets.is_subset(&state.sections.site_app_state.writable_buckets) {
            self.control
                .submit(
                    caller,
                    Command::App(AppCommand::AddWritableBuckets(differing_buckets)),
                )
                .await?;
        }
        Ok(())
    }

    pub async fn remove(&self, caller: &Caller) -> Result<(), NodeError> {
        self.control.raft.catch_up().await?;
        let state = self.control.state();
        state.active_app_version()?;
        self.control
            .submit(
                caller,
                Command::App(AppCommand::Remove {
                    revision: state.sections.app.revision,
                }),
            )
            .await?;
        // Collecting the statuses waits briefly for each node to apply the removal.
        self.host.machine_statuses(&self.control.state()).await;
        Ok(())
    }

    /// Verifies a package and checks that its code loads. Returns the package, its plan, and the
    /// steps that create its resources.
    async fn prepare(
        &self,
        bytes: Bytes,
    ) -> Result<(Arc<Package>, Plan, Vec<SetupStep>), NodeError> {
        let package = self.host.packages.open(bytes).await?;
        let manifest = &package.manifest;

        self.control.raft.catch_up().await?;
        let state = self.control.state();
        state.check_app_name(&manifest.name)?;
        if state.is_full_restore_unfinished() {
            return Err(Reason::Conflict
                .because("a backup is being restored; finish that first")
                .into());
        }

        let active_package_result = self.active_package(&state).await;
        let active_package = active_package_result
            .as_ref()
            .ok()
            .and_then(Option::as_deref);
        let rolled_back_package = match state.sections.rolled_back_package {
            // Planning detects an admin's manual changes by comparing each resource with the
            // package that last defined it. A rollback restores only the code, so after a rollback
            // that package is `rolled_back_package`. If it is unreadable, planning mistakes its
            // definitions for manual changes.
            Some(id) => self.open_without_trust_check(id).await.ok(),
            None => None,
        };
        let SetupPlan {
            steps, mut notes, ..
        } = SetupPlan::plan(
            &package,
            rolled_back_package.as_deref().or(active_package),
            &state,
            self.cluster.earliest_time_ms(),
        )
        .map_err(rejection_error)?;

        for step in &steps {
            self.check_allowed_targets(manifest, &step.command)
                .map_err(rejection_error)?;
        }
        host::check_code_loads(&package)
            .await
            .map_err(rejection_error)?;

        if package.source.is_none() && active_package.is_some_and(|active| active.source.is_some())
        {
            notes.push("this package has no code, so the app stops answering devices".to_owned());
        }
        if manifest.exposes_user_paths_to_devices() {
            notes
                .push("its devices may call every path of the staff, because app.toml has no `web.devices`".to_owned());
        }
        if let Some(effect) =
            active_package.and_then(|active| describe_reopened_path(manifest, &active.manifest))
        {
            notes.push(format!(
                "this version is not rolled back by itself, because a rollback {effect}"
            ));
        }
        notes.extend(older_release_warnings(&state));
        if manifest.web.is_some() && self.configuration.current().web.port.is_none() {
            notes.push("its pages are off until `ringfort config set web_port 7443`".to_owned());
        }
        for name in manifest
            .secrets
            .keys()
            .filter(|name| !state.sections.app_secrets.contains_key(*name))
        {
            notes.push(format!(
                "calls that read secret `{name}` fail until `ringfort app secrets set {name}`"
            ));
        }
        if let Err(error) = &active_package_result {
            notes.push(format!(
                "the version in force is not compared: {}",
                without_outcome(error)
            ));
        }
        if !package.has_trusted_signature {
            notes.push(
                "no trusted key has signed this package; `app_unsigned` allows it".to_owned(),
            );
        }

        let raises_format = active_package
            .is_some_and(|active| add_class_change_notes(&active.manifest, manifest, &mut notes));
        let plan = Plan {
            raises_format,
            name: manifest.name.clone(),
            version: manifest.version.clone(),
            sha256: codec::hex(&package.id),
            revision: state.sections.app.revision,
            changes: steps
                .iter()
                .map(|step| step.description.clone())
                .chain(describe_activation(&package, &state))
                .collect(),
            new_rights: new_permissions(active_package, &package),
            notes,
        };
        Ok((package, plan, steps))
    }

    /// Returns the cluster's active package, without requiring a trusted signature. That is safe
    /// because callers only read its manifest and never run its code.
    async fn active_package(&self, state: &State) -> Result<Option<Arc<Package>>, NodeError> {
        let Some(active_version) = state.sections.app.active_version() else {
            return Ok(None);
        };
        if let Some(running_package) = self.host.running_package()
            && running_package.id == active_version.package
        {
            return Ok(Some(running_package));
        }

        self.open_without_trust_check(active_version.package)
            .await
            .map(Some)
    }

    /// Opens a stored package without requiring a trusted signature, in order to read its manifest.
    async fn open_without_trust_check(&self, id: PackageId) -> Result<Arc<Package>, NodeError> {
        let bytes = self.host.packages.read(id).await?;
        let trust = TrustPolicy {
            trusted_keys: Vec::new(),
            allows_unsigned: true,
        };
        let open = move || Package::open(bytes, &trust).map_err(rejection_error);
        Ok(Arc::new(
            worker::run_blocking("reading a package", open).await?,
        ))
    }

    /// Checks that the command uses only the URLs and file paths that this machine's configuration
    /// allows. This check applies even to signed packages.
    fn check_allowed_targets(
        &self,
        manifest: &Manifest,
        command: &Command,
    ) -> Result<(), ManifestError> {
        let check_url = |manifest_path: [&str; 3], url: &Option<String>| {
            let checked_endpoint = url
                .as_ref()
                .filter(|url| export_name_of(url).is_none())
                .map(|url| Endpoint::new(url, &self.configuration.current().outbound_allowlist))
                .transpose();
            checked_endpoint
                .map(drop)
                .map_err(|error| manifest.error_at(&manifest_path, error))
        };

        if let Command::Source(
            SourceCommand::Put { name, put } | SourceCommand::PutWithTableOptions { name, put, .. },
        ) = command
        {
            self.sources
                .check_runnable(name, &put.definition)
                .map_err(|error| manifest.error_at(&["sources", name], error))
        } else if let Command::Task(TaskCommand::Put {
            name, definition, ..
        }) = command
        {
            check_url(["tasks", name, "call"], &definition.call_target)
        } else if let Command::Sink(SinkCommand::Put {
            name, definition, ..
        }) = command
        {
            check_url(["sinks", name, "to"], &definition.push_target)
        } else {
            Ok(())
        }
    }

    /// Stores the package, and asks every other node to fetch it and check that its code loads. An
    /// unresponsive node fetches the package later.
    async fn stage(&self, caller: &Caller, package: &Package) -> Result<(), NodeError> {
        self.host.packages.upload(caller, package).await?;
        let request = DiagnosisQuery::App(AppRequest::Stage(package.id));
        let (responses, _) = self
            .cluster
            .query_all::<Result<(), String>>(request, STAGE_TIMEOUT, async { Ok(()) })
            .await;
        responses
            .into_iter()
            .collect::<Result<_, _>>()
            .map_err(rejection_error)
    }

    /// Executes one command of a deployment. Creating a sink (a feed of a bucket's changes) may
    /// generate a signing secret. In that case, returns a note that shows the secret to the admin.
    async fn execute_command(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Option<String>, NodeError> {
        self.control.recheck_access(caller)?;
        if let Command::Sink(SinkCommand::Put {
            name,
            buckets,
            definition,
            ..
        }) = &command
        {
            let put_outcome = self
                .sinks
                .put(caller, name, definition.to_document(buckets.clone()))
                .await?;
            return Ok(put_outcome.secret.map(|secret| {
                format!("sink `{name}` signs with the secret {secret}, which is shown only now")
            }));
        }
        self.control.submit(caller, command).await.map(|_| None)
    }
}

/// Adds a note for each class of stored objects that is removed or changes its format version.
/// Returns whether the format version of any class rises.
fn add_class_change_notes(
    old_manifest: &Manifest,
    new_manifest: &Manifest,
    notes: &mut Vec<String>,
) -> bool {
    let mut raises_format = false;
    for (
        name,
        ObjectClass {
            bucket,
            format_version,
        },
    ) in &old_manifest.classes
    {
        let new_format = new_manifest
            .classes
            .values()
            .find(|class| class.bucket == *bucket)
            .map(|class| class.format_version);
        raises_format |= new_format > Some(*format_version);
        notes.push(match new_format {
            Some(new_format) if new_format == *format_version => continue,
            Some(new_format) if new_format > *format_version => {
                format!("class `{name}` gets format {new_format}, which earlier versions refuse, so there is no rollback")
            }
            Some(_) => format!("this version refuses the objects of class `{name}` that have format {format_version}"),
            None => format!("the objects in bucket `{bucket}` stay, but get no calls and their timers wait"),
        });
    }
    raises_format
}

fn describe_activation(package: &Package, state: &State) -> Vec<String> {
    let version = &package.manifest.version;
    let active_version = match state.sections.app.active_version() {
        None => return vec![format!("starts version {version}")],
        Some(active_version) if active_version.package == package.id => return Vec::new(),
        Some(active_version) => active_version,
    };

    let background_work_names = package.manifest.background_work_names();
    let pause_notes = active_version
        .jobs
        .difference(&background_work_names)
        .map(|name| format!("pauses `{name}`, which app.toml no longer declares"));
    let resume_notes = state
        .sections
        .app
        .paused_jobs
        .intersection(&background_work_names)
        .map(|name| format!("resumes `{name}`"));
    let new_version_text = if active_version.version == *version {
        "another package of the same version"
    } else {
        version
    };
    pause_notes
        .chain(resume_notes)
        .chain([format!(
            "replaces version {} by {new_version_text}",
            active_version.version
        )])
        .collect()
}

/// Describes the permissions that `package` has and the active version lacks.
fn new_permissions(active: Option<&Package>, package: &Package) -> Vec<String> {
    let mut permissions = permissions_of(package);
    if let Some(active) = active {
        let active_permissions = permissions_of(active);
        permissions.retain(|permission| !active_permissions.contains(permission));

        let paths = paths_opened_to_devices(&active.manifest, &package.manifest);
        permissions.extend(
            paths
                .iter()
                .map(|path| format!("let devices call `{path}`")),
        );
    }
    permissions.into_iter().collect()
}

/// Describes each permission that the package's code gets, for display in a plan.
fn permissions_of(package: &Package) -> BTreeSet<String> {
    let manifest = &package.manifest;
    let mut permissions = BTreeSet::new();
    if let Some(web) = &manifest.web {
        permissions.insert("show web pages to signed-in users".to_owned());
        permissions.extend(
            web.public_paths
                .iter()
                .map(|path| format!("serve `{path}` to anybody, without a sign-in")),
        );
        if web.content_security_policy.is_some() {
            permissions.insert(format!(
                "give its pages the policy `{}`",
                web.effective_csp()
            ));
        }
    }
    if package.source.is_none() {
        return permissions;
    }

    let mut grant = |action: &str, name: &String| permissions.insert(format!("{action} `{name}`"));
    for name in manifest.buckets.keys() {
        grant("read and write bucket", name);
    }
    for name in manifest.documents.keys() {
        grant("read and write document", name);
    }
    for name in manifest.fleets.keys() {
        grant("answer the devices of fleet", name);
    }
    for name in manifest.servers.keys() {
        grant("call server", name);
    }
    for name in manifest.secrets.keys() {
        grant("read secret", name);
    }
    permissions
}

/// Warns if the app may have to run on an older Ringfort release. That can happen in two cases: the
/// last Ringfort upgrade can still be rolled back, or some machine still runs the older release.
fn older_release_warnings(state: &State) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(old_release) = state
        .upgrade
        .possible_target_releases()
        .find(|release_name| release::is_newer(release::own(), release_name))
    {
        warnings.push(format!(
            "the cluster can still go back to release {old_release}; if this version needs a newer runtime, run `ringfort app \
             rollback` before `ringfort update rollback`"
        ));
    }

    let mut members = state.members.keys().filter_map(|node| state.member(*node));
    if let Some(outdated_member) = members.find(|member| {
        release::is_valid(&member.release) && release::is_newer(release::own(), &member.release)
    }) {
        warnings.push(format!(
            "machine {} still runs release {}; if this version needs a newer runtime, it fails there",
            outdated_member.name, outdated_member.release
        ));
    }
    warnings
}
