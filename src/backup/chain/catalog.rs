//! Finds the backup chains on all machines and in S3, and the times to which they can restore.
//!
//! - A *chain* is a full backup (its *base*) followed by incremental backups (*increments*).
//! - A *moment* is the snapshot time of a base or an increment.
//! - A chain is *active* while it gets new increments. The cluster's control state then holds its
//!   *tip*, which records the chain's newest moment.
//! - The *clock epoch* counts how often the clock was set back before a chain began.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::files::{BaseFile, folder};
use crate::s3::chain::S3Store;
use crate::{Backups, files, refusal_error};
use ringfort_base::id::NodeId;
use ringfort_base::{sort, time};
use ringfort_proto::control::State;
use ringfort_proto::control::chains::Destination;
use ringfort_proto::control::chains::history::{self, ChainHistory};
use ringfort_proto::diagnostics::diagnosis::{DiagnosisQuery, DiagnosisResponse};
use ringfort_proto::kv::backup::chain_files::{self, ChainFiles, Checksum, Gap};
use ringfort_proto::kv::backup::{self, ENCRYPTED_SUFFIX};
use ringfort_proto::level::FormatLevel;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, json_response};
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;

/// The maximum amount by which the time in a base's file name may be later than the base's moment.
/// The two can differ because the name comes from one machine's local clock.
const NAME_TIME_SLACK_MS: u64 = 300_000;
/// The maximum number of chains that are compared to find a restore point. One is not enough,
/// because the previous chain still gets increments while a new base is written.
const CANDIDATE_CHAINS_MAX: usize = 3;
const BUFFERED_CHUNKS_MAX: usize = 4;

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum BackupPlace {
    // The backup directories of the cluster's machines.
    Machines,
    S3,
}

impl BackupPlace {
    pub fn name(self) -> &'static str {
        match self {
            Self::Machines => "machines",
            Self::S3 => "s3",
        }
    }

    pub(crate) fn of(destination: Destination) -> Self {
        match destination {
            Destination::Directory => Self::Machines,
            Destination::S3 => Self::S3,
        }
    }

    pub(crate) fn destination(self) -> Destination {
        match self {
            Self::Machines => Destination::Directory,
            Self::S3 => Destination::S3,
        }
    }

    /// The place as a phrase, such as "in S3".
    pub fn phrase(self) -> &'static str {
        match self {
            Self::Machines => "on the machines",
            Self::S3 => "in S3",
        }
    }
}

impl std::str::FromStr for BackupPlace {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut places = [Self::Machines, Self::S3].into_iter();
        places
            .find(|place| place.name() == text)
            .ok_or("give `machines` or `s3`")
    }
}

/// A period that one cluster's backups cover. The data can be restored to any minute of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestorableSpan {
    pub place: BackupPlace,
    /// The id of the cluster that made the backups.
    pub cluster: String,
    pub of_this_cluster: bool,
    pub from: String,
    pub until: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestorableSpans {
    pub spans: Vec<RestorableSpan>,
    /// One error message for each machine or S3 store whose backups could not be listed.
    pub notes: Vec<String>,
}

/// A machine's response to [`DiagnosisQuery::BackupBases`].
#[derive(Serialize, Deserialize)]
pub struct MachineBases {
    node: NodeId,
    bases: Vec<BaseFile>,
    /// Why the machine could not list its backups.
    failure: Option<String>,
}

#[derive(Clone)]
pub(crate) enum Location {
    Machine(NodeId),
    S3(Arc<S3Store>),
}

#[derive(Clone)]
pub(crate) struct Base {
    pub location: Location,
    pub file: BaseFile,
}

/// A file of a chain, as a restore or a check reads it.
#[derive(Clone)]
pub(crate) struct ChainFile {
    /// The path, relative to the backup directory.
    pub path: String,
    pub bytes: u64,
    pub checksum: Checksum,
    pub at_ms: u64,
    /// The moment that the file builds on. `None` for a base.
    pub previous_ms: Option<u64>,
}

/// A damaged or missing file of a chain.
pub(crate) struct ChainFault {
    /// The latest time to which the chain can still be restored, or 0 if the base is affected.
    pub intact_until_ms: u64,
    pub description: String,
}

/// A moment that can be restored.
pub(crate) struct RestorePoint {
    pub base: Base,
    pub at_ms: u64,
    /// The base, and then the increments up to the moment.
    pub files: Vec<ChainFile>,
    pub notes: Vec<String>,
}

/// A possible restore point: one chain's newest moment at or before the requested time.
struct Candidate<'b> {
    base: &'b Base,
    moment_ms: u64,
    clock_epoch: u32,
    files: Result<Vec<ChainFile>, Gap>,
    /// The time up to which the chain is known to contain every change, or 0 if the chain is not
    /// active.
    current_at_ms: u64,
    /// Whether a file that the moment needs is known to be missing or damaged.
    is_damaged: bool,
}

/// Restricts the backups that a restore may use. If `place` is `None`, both places are searched. If
/// `cluster` is `None`, `choose_cluster` picks the cluster.
#[derive(Debug, Clone, Default)]
pub struct BackupSelector {
    pub place: Option<BackupPlace>,
    pub cluster: Option<String>,
    /// Use only the chain of the base with this name.
    pub base: Option<String>,
}

impl Base {
    pub fn place(&self) -> BackupPlace {
        match self.location {
            Location::Machine(_) => BackupPlace::Machines,
            Location::S3(_) => BackupPlace::S3,
        }
    }

    pub fn is_encrypted(&self) -> bool {
        self.file.name.ends_with(ENCRYPTED_SUFFIX)
    }

    fn file_name_ms(&self) -> u64 {
        backup::parse_start_ms(&self.file.name).unwrap_or(0)
    }

    /// Returns the files needed to restore `moment_ms`: the base, then the increments. Fails if an
    /// increment is missing.
    pub fn files_for(&self, chain: &ChainFiles, moment_ms: u64) -> Result<Vec<ChainFile>, Gap> {
        let folder = chain_files::folder_of(&self.file.name);
        let base = ChainFile {
            path: self.file.name.clone(),
            bytes: self.file.bytes,
            checksum: chain.base_checksum,
            at_ms: chain.base_ms,
            previous_ms: None,
        };
        let increments = chain
            .path_to(moment_ms)?
            .into_iter()
            .map(|increment| ChainFile {
                path: format!("{folder}/{}", increment.name),
                bytes: increment.bytes,
                checksum: increment.checksum,
                at_ms: increment.link.at_ms,
                previous_ms: Some(increment.link.previous_ms),
            });
        Ok([base].into_iter().chain(increments).collect())
    }

    pub fn missing_file_fault(&self, gap: Gap) -> ChainFault {
        ChainFault {
            intact_until_ms: gap.intact_until_ms,
            description: format!(
                "the increment {}/ringfort-{}-… {} is missing, so its chain can be restored only up to {}",
                chain_files::folder_of(&self.file.name),
                gap.missing_ms,
                self.place().phrase(),
                time::rfc3339(gap.intact_until_ms)
            ),
        }
    }

    pub fn damaged_file_fault(&self, file: &ChainFile) -> ChainFault {
        let effect = match file.previous_ms {
            Some(previous_ms) => format!(
                "its chain can be restored only up to {}",
                time::rfc3339(previous_ms)
            ),
            None => format!(
                "only times before {} can be restored from there",
                time::rfc3339(file.at_ms)
            ),
        };
        ChainFault {
            intact_until_ms: file.previous_ms.unwrap_or(0),
            description: format!(
                "{} {} does not match its checksum, so {effect}",
                file.path,
                self.place().phrase()
            ),
        }
    }
}

impl Backups {
    /// The backups in this machine's directories, of any cluster. Some may have no chain.
    pub async fn local_bases(&self) -> MachineBases {
        let dirs = self.local_dirs();
        let list = move || {
            let mut bases = Vec::new();
            for dir in dirs {
                for (_, file) in files::list(&dir)? {
                    if let Some(cluster) = files::read_cluster_id(&dir.join(&file.name)) {
                        bases.push(BaseFile {
                            name: file.name,
                            cluster,
                            bytes: file.bytes,
                        });
                    }
                }
            }
            Ok(bases)
        };

        let result = worker::run_blocking_io("listing backups", list).await;
        MachineBases {
            node: self.cluster.identity.node,
            failure: result
                .as_ref()
                .err()
                .map(|error| format!("{}: {error}", self.cluster.identity.name)),
            bases: result.unwrap_or_default(),
        }
    }

    /// This cluster's bases at `destination`. In a directory, only the bases that this machine
    /// wrote are included.
    pub(super) async fn own_bases(&self, destination: Destination) -> Result<Vec<Base>, NodeError> {
        let identity = &self.cluster.identity;
        let mut bases = match destination {
            Destination::S3 => self.s3_bases().await?,
            Destination::Directory => {
                let MachineBases {
                    node,
                    bases,
                    failure,
                } = self.local_bases().await;
                if let Some(failure) = failure {
                    return Err(NodeError::Unprocessable(failure));
                }
                let bases = bases.into_iter().map(|file| Base {
                    location: Location::Machine(node),
                    file,
                });
                bases
                    .filter(|base| self.is_own_file(&base.file.name))
                    .collect()
            }
        };
        bases.retain(|base| base.file.cluster == identity.cluster.to_string());
        Ok(bases)
    }

    /// Whether a backup's file name contains this machine's name, which shows that this machine
    /// wrote it.
    pub(super) fn is_own_file(&self, name: &str) -> bool {
        let own_name = |at_ms| backup::file_name(&self.cluster.identity.name, at_ms);
        backup::parse_start_ms(name)
            .is_some_and(|at_ms| own_name(at_ms) == backup::without_encrypted_suffix(name))
    }

    async fn s3_bases(&self) -> Result<Vec<Base>, NodeError> {
        let settings = self.configuration.current();
        let Some(schedule) = &settings.configured().s3_backups else {
            return Ok(Vec::new());
        };
        let store = Arc::new(self.s3_store(schedule.dir.clone()));
        let files = store.list_bases().await?.into_iter();
        Ok(files
            .map(|file| Base {
                location: Location::S3(Arc::clone(&store)),
                file,
            })
            .collect())
    }

    /// Returns the bases, grouped by cluster and place, the newest first. Also returns a note for
    /// each machine or S3 store that could not be listed.
    async fn all_bases(
        &self,
        place: Option<BackupPlace>,
    ) -> (BTreeMap<(String, BackupPlace), Vec<Base>>, Vec<String>) {
        let mut bases = Vec::new();
        let mut notes = Vec::new();
        if place != Some(BackupPlace::S3) {
            let query = self.cluster.query_all(
                DiagnosisQuery::BackupBases,
                DIAGNOSIS_TIMEOUT,
                self.local_bases(),
            );
            let (mut machines, unanswered) = query.await;
            notes.extend(
                unanswered
                    .iter()
                    .map(|it| format!("{}: {}", it.machine, it.why)),
            );

            // Machines may share a directory, and so list the same base. Put this machine first, so
            // that such a base is read locally and not through a peer.
            sort::by_key(&mut machines, |machine| {
                machine.node != self.cluster.identity.node
            });
            let mut seen_file_names = BTreeSet::new();
            for MachineBases {
                node,
                bases: files,
                failure,
            } in machines
            {
                notes.extend(failure);
                let new_files = files
                    .into_iter()
                    .filter(|file| seen_file_names.insert(file.name.clone()));
                bases.extend(new_files.map(|file| Base {
                    location: Location::Machine(node),
                    file,
                }));
            }
        }
        if place != Some(BackupPlace::Machines) {
            match crate::s3::with_list_timeout(self.s3_bases()).await {
                Ok(s3_bases) => bases.extend(s3_bases),
                Err(error) => notes.push(format!("S3: {error}")),
            }
        }

        sort::by_key(&mut bases, |base| std::cmp::Reverse(base.file_name_ms()));
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for base in bases {
            groups
                .entry((base.file.cluster.clone(), base.place()))
                .or_default()
                .push(base);
        }
        (groups, notes)
    }

    /// Responds to a peer's [`DiagnosisQuery::BackupChain`].
    pub async fn handle_chain_request(&self, base_name: &str) -> DiagnosisResponse {
        match self.list_local_chain(base_name).await {
            Ok(listing) => json_response(&listing),
            Err(error) => DiagnosisResponse::Refused(error.to_string()),
        }
    }

    async fn list_local_chain(&self, base_name: &str) -> Result<Vec<(String, u64)>, NodeError> {
        if backup::parse_start_ms(base_name).is_none() || base_name.contains('/') {
            return Ok(Vec::new());
        }
        let folders: Vec<_> = self
            .local_dirs()
            .iter()
            .map(|dir| folder::of_base(&dir.join(base_name)))
            .collect();
        worker::run_blocking_io("listing increments", move || {
            let listings: io::Result<Vec<_>> =
                folders.iter().map(|folder| folder::list(folder)).collect();
            Ok(listings?.concat())
        })
        .await
    }

    /// Lists a base's chain. `None` if it has none.
    pub(crate) async fn list_chain(&self, base: &Base) -> Result<Option<ChainFiles>, NodeError> {
        let name = &base.file.name;
        let listing = match &base.location {
            Location::S3(store) => crate::s3::with_list_timeout(store.list_chain(name)).await?,
            Location::Machine(node) if *node == self.cluster.identity.node => {
                self.list_local_chain(name).await?
            }
            Location::Machine(node) => {
                let to_listing_error = |why: &dyn std::fmt::Display| {
                    NodeError::Unprocessable(format!(
                        "the increments of {name} cannot be listed: {why}"
                    ))
                };
                let query = DiagnosisQuery::BackupChain(name.clone());
                let json = self
                    .cluster
                    .query_peer(*node, query, DIAGNOSIS_TIMEOUT)
                    .await;
                serde_json::from_slice(&json.map_err(|why| to_listing_error(&why))?.0)
                    .map_err(|why| to_listing_error(&why))?
            }
        };
        Ok(ChainFiles::parse(&listing))
    }

    /// The first of `bases` that has a chain.
    async fn first_chain<'b>(
        &self,
        bases: impl Iterator<Item = &'b Base>,
    ) -> Result<Option<(&'b Base, ChainFiles)>, NodeError> {
        for base in bases {
            if let Some(chain) = self.list_chain(base).await? {
                return Ok(Some((base, chain)));
            }
        }
        Ok(None)
    }

    /// The periods that can be restored, for each cluster and place.
    pub async fn restorable_spans(&self) -> RestorableSpans {
        let (groups, mut notes) = self.all_bases(None).await;
        let mut spans = Vec::new();
        for ((cluster, place), bases) in groups {
            let span = match self.restorable_span_of(&bases).await {
                Ok(Some(span)) => span,
                Ok(None) => continue,
                Err(error) => {
                    notes.push(error.to_string());
                    continue;
                }
            };

            let holes = self.unrestorable_periods(&bases).unwrap_or_default();
            for (from_ms, until_ms) in history::periods_outside_holes(&holes, span) {
                spans.push(RestorableSpan {
                    place,
                    cluster: cluster.clone(),
                    of_this_cluster: cluster == self.cluster.identity.cluster.to_string(),
                    from: time::rfc3339(from_ms),
                    until: time::rfc3339(until_ms),
                });
            }
        }
        RestorableSpans { spans, notes }
    }

    /// The periods that the chains of `bases` cannot restore. `bases` must hold all bases of one
    /// cluster in one place. Returns `None` if no backup history is recorded for them, as for the
    /// bases of another cluster.
    fn unrestorable_periods(&self, bases: &[Base]) -> Option<Vec<Range<u64>>> {
        let state = self.control.state();
        let history = self.history_of(bases.first()?, &state)?;
        let names: BTreeSet<_> = bases.iter().map(|it| it.file.name.as_str()).collect();
        let interval = self.configuration.current().backup_increment_interval;
        Some(history.holes(|name| names.contains(name), interval.unwrap_or_default()))
    }

    /// Returns the control state's record of the chains in the place where `base` is stored. `None`
    /// for a base of another cluster.
    pub(super) fn history_of<'s>(&self, base: &Base, state: &'s State) -> Option<&'s ChainHistory> {
        if base.file.cluster != self.cluster.identity.cluster.to_string() {
            return None;
        }
        state
            .sections
            .backup_histories
            .get(&base.place().destination())
    }

    /// The earliest and latest time that the chains of `bases` can restore, ignoring any holes in
    /// between. `None` if no base has a chain.
    async fn restorable_span_of(&self, bases: &[Base]) -> Result<Option<(u64, u64)>, NodeError> {
        // Treat the active chain as the newest, even if other bases have later times in their file
        // names. Those times may come from a clock that was ahead.
        let state = self.control.state();
        let active_chain_of = |base: &Base| {
            let (_, chain, tip) = state
                .sections
                .backup_chains
                .active(base.place().destination())?;
            (tip.base_name == base.file.name).then_some((chain, tip))
        };
        let active_base = bases.iter().find(|base| active_chain_of(base).is_some());
        let Some((newest_base, newest_chain)) = self
            .first_chain(active_base.into_iter().chain(bases))
            .await?
        else {
            return Ok(None);
        };

        let older_bases = bases
            .iter()
            .rev()
            .take_while(|base| base.file.name != newest_base.file.name);
        let oldest_chain = self
            .first_chain(Vec::from_iter(older_bases).into_iter())
            .await?;
        let from_ms = oldest_chain.map_or(newest_chain.base_ms, |(_, chain)| chain.base_ms);

        // No increment is written while no data changes. So the last file of an active chain covers
        // all times up to the chain's `current_at_ms`.
        let last_ms = newest_chain.intact_until(u64::MAX);
        let until_ms = match active_chain_of(newest_base) {
            Some((chain, tip)) if tip.newest_ms == last_ms => chain.current_at_ms,
            Some(_) | None => last_ms,
        };
        Ok(Some((from_ms, until_ms)))
    }

    /// Finds the newest moment at or before `at_ms`. Rather than restore older data than the caller
    /// expects, it fails in these cases:
    /// - An increment that the moment builds on is missing.
    /// - A later chain had saved `at_ms`, and its base is missing.
    /// - A full backup without a chain lies between the end of the moment's chain and `at_ms`.
    pub(crate) async fn find_restore_point(
        self: &Arc<Self>,
        at_ms: u64,
        selector: &BackupSelector,
        is_whole_restore: bool,
    ) -> Result<RestorePoint, NodeError> {
        // Read the tips before listing the files. In the opposite order, an increment written in
        // between would appear to be missing.
        let state = self.control.state();
        let (mut groups, notes) = self.all_bases(selector.place).await;
        let listed_bases = Vec::from_iter(groups.values().flatten().cloned());
        let is_complete = notes.is_empty() && selector.place.is_none();
        Box::pin(self.check_active_chains_for_gaps(&state, &listed_bases, is_complete)).await?;

        let clusters = groups.keys().map(|(cluster, _)| cluster).collect();
        let cluster = self.choose_cluster(clusters, selector, is_whole_restore)?;
        let has_other_clusters = groups.keys().any(|(other, _)| *other != cluster);
        groups.retain(|(group_cluster, _), _| *group_cluster == cluster);
        if let Some(name) = &selector.base {
            for bases in groups.values_mut() {
                bases.retain(|base| base.file.name == *name);
            }
        }

        let mut candidates = Vec::new();
        let mut chainless_bases = Vec::new();
        for bases in groups.values() {
            candidates.extend(
                self.best_candidate(bases, at_ms, &state, &mut chainless_bases)
                    .await?,
            );
        }

        // Each place (the machines or S3) takes its snapshots at different times. Prefer an intact
        // moment in one place to a slightly later but damaged moment in the other.
        let interval = self.configuration.current().backup_increment_interval;
        let damage_penalty_ms = 2 * time::millis(interval.unwrap_or_default());
        let rank = |it: &Candidate<'_>| {
            it.moment_ms
                .saturating_sub(u64::from(it.is_damaged) * damage_penalty_ms)
        };
        let Some(best) = candidates.into_iter().rev().max_by_key(rank) else {
            let details: String = notes.iter().map(|note| format!("; {note}")).collect();
            let problem = if groups.is_empty() {
                format!("no backups of cluster {cluster} were found")
            } else {
                format!(
                    "no backup with increments reaches back to {}",
                    time::rfc3339(at_ms)
                )
            };
            let advice = if state.level() < FormatLevel::FOUR {
                "increments begin at format level 4 (`ringfort update raise`)"
            } else if has_other_clusters && selector.cluster.is_none() {
                "`ringfort backups` shows the times that can be restored; those of another cluster need `--cluster`"
            } else {
                "`ringfort backups` shows the times that can be restored"
            };
            return Err(Reason::NotFound
                .because(format!("{problem}{details}; {advice}"))
                .into());
        };

        let covered_until_ms = best.moment_ms.max(best.current_at_ms);
        let is_closer_to_target =
            |base: &&Base| covered_until_ms < base.file_name_ms() && base.file_name_ms() <= at_ms;
        if let Some(base) = chainless_bases.into_iter().find(is_closer_to_target) {
            return Err(refusal_error(format!(
                "the increments end at {}, and the full backup {} {} is newer; restore that one by its name, or give the earlier time",
                time::rfc3339(best.moment_ms),
                base.file.name,
                base.place().phrase()
            )));
        }

        // An unlisted base proves nothing if a machine did not respond, or if `selector` hid it.
        if notes.is_empty() && selector.base.is_none() {
            let is_listed = |name: &str| listed_bases.iter().any(|base| base.file.name == name);
            self.check_no_later_chain_is_lost(&best, at_ms, &state, is_listed)?;
        }

        Ok(RestorePoint {
            files: best
                .files
                .map_err(|gap| refusal_error(best.base.missing_file_fault(gap).description))?,
            base: best.base.clone(),
            at_ms: best.moment_ms,
            notes,
        })
    }

    /// Fails if the history shows that another chain in the same place had saved `at_ms` after
    /// `best` ended, and the base of that chain is no longer listed.
    fn check_no_later_chain_is_lost(
        &self,
        best: &Candidate<'_>,
        at_ms: u64,
        state: &State,
        is_listed: impl Fn(&str) -> bool,
    ) -> Result<(), NodeError> {
        let history = self.history_of(best.base, state);
        let is_later = |name: &str| backup::parse_start_ms(name) > Some(best.base.file_name_ms());
        match history.and_then(|history| history.chain_at(at_ms)) {
            Some(name) if !is_listed(name) && is_later(name) => Err(refusal_error(format!(
                "the full backup {name} {} is missing or unreadable; the last moment before its \
                 chain is {}, so give that time to restore it",
                best.base.place().phrase(),
                time::rfc3339(best.moment_ms)
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Finds the newest moment at or before `at_ms` in the chains of `bases`, which must be in one
    /// place and sorted newest first. Bases without a chain are skipped and added to
    /// `chainless_bases`.
    async fn best_candidate<'b>(
        &self,
        bases: &'b [Base],
        at_ms: u64,
        state: &State,
        chainless_bases: &mut Vec<&'b Base>,
    ) -> Result<Option<Candidate<'b>>, NodeError> {
        let latest_name_ms = at_ms.saturating_add(NAME_TIME_SLACK_MS);
        let history = bases.first().and_then(|base| self.history_of(base, state));
        let preferred_epoch = history.and_then(|it| it.epoch_at(at_ms));

        let mut candidates = Vec::new();
        for base in bases {
            if base.file_name_ms() > latest_name_ms {
                continue;
            }
            let Some(chain) = self.list_chain(base).await? else {
                chainless_bases.push(base);
                continue;
            };
            let Some(listed_moment_ms) = chain.newest_snapshot_until(at_ms) else {
                continue;
            };

            // A listing cannot show that the chain's last increments are missing. So also consider
            // the newest file that `history` records. If that file is missing, `files_for` reports
            // the gap.
            let name = &base.file.name;
            let recorded_file_ms = history.and_then(|it| it.newest_file_until(name, at_ms));
            let moment_ms = listed_moment_ms.max(recorded_file_ms.unwrap_or(0));
            let files = base.files_for(&chain, moment_ms);
            let damage = history.and_then(|it| it.damage_of(name));
            let active_chain = state
                .sections
                .backup_chains
                .active(base.place().destination());
            let active_chain = active_chain.filter(|(_, _, tip)| tip.base_name == *name);
            let candidate = Candidate {
                base,
                moment_ms,
                clock_epoch: chain.clock_epoch,
                current_at_ms: active_chain.map_or(0, |(_, chain, _)| chain.current_at_ms),
                is_damaged: files.is_err()
                    || damage.is_some_and(|it| it.intact_until_ms < moment_ms),
                files,
            };

            // Stop at an increment of the active chain in the preferred clock epoch, because no
            // older chain has a newer moment.
            if active_chain.is_some()
                && preferred_epoch == Some(chain.clock_epoch)
                && moment_ms > chain.base_ms
            {
                return Ok(Some(candidate));
            }
            candidates.push(candidate);
            if candidates.len() == CANDIDATE_CHAINS_MAX {
                break;
            }
        }

        // Rank by clock epoch first, because a chain written under a wrong clock may only seem
        // closer to `at_ms`. The history determines the epoch of `at_ms`. Without a history, the
        // epoch is known only if `at_ms` is about now: it is then the newest epoch.
        let is_about_now = at_ms + NAME_TIME_SLACK_MS >= self.cluster.latest_time_ms();
        let newest_epoch = candidates.iter().map(|it| it.clock_epoch).max();
        let preferred_epoch = match history {
            None if is_about_now => newest_epoch,
            Some(_) | None => preferred_epoch,
        };
        let rank = |it: &Candidate<'_>| (Some(it.clock_epoch) == preferred_epoch, it.moment_ms);
        Ok(candidates.into_iter().rev().max_by_key(rank))
    }

    /// Chooses whose backups to restore, among the `clusters` that have backups. The first rule
    /// that applies decides:
    /// - If `selector` names a cluster, choose it.
    /// - If this cluster is empty or partly restored, and exactly one cluster has backups, choose
    ///   that one.
    /// - If only other clusters have backups, fail so that the user chooses. Do the same if a whole
    ///   restore into an empty cluster finds the backups of several clusters.
    /// - Choose this cluster.
    fn choose_cluster(
        &self,
        clusters: BTreeSet<&String>,
        selector: &BackupSelector,
        is_whole_restore: bool,
    ) -> Result<String, NodeError> {
        if let Some(cluster) = &selector.cluster {
            return Ok(cluster.clone());
        }

        let this_cluster = self.cluster.identity.cluster.to_string();
        let awaits_restore =
            self.is_cluster_empty() || self.control.state().is_full_restore_unfinished();
        let may_replace_other_cluster = is_whole_restore && awaits_restore;
        if clusters.contains(&this_cluster) && !may_replace_other_cluster {
            return Ok(this_cluster);
        }
        match *Vec::from_iter(clusters) {
            [] => Ok(this_cluster),
            [only] if awaits_restore => Ok(only.clone()),
            ref clusters => Err(refusal_error(format!(
                "choose the cluster whose backups to restore (`--cluster`): {}; this one is {this_cluster}",
                ringfort_proto::control::restore::quoted_list(clusters.iter().copied())
            ))),
        }
    }

    /// Streams a file of a chain.
    pub(crate) fn read_chain_file(
        self: &Arc<Self>,
        location: &Location,
        file: &ChainFile,
    ) -> BodyChunks {
        let node = match location {
            Location::S3(store) => return store.read(file.path.clone(), file.bytes),
            Location::Machine(node) => *node,
        };

        let this = Arc::clone(self);
        let ChainFile { path, bytes, .. } = file.clone();
        let (chunk_tx, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        worker::spawn_producer("reading a backup", chunk_tx.clone(), async move {
            let mut offset = 0;
            while offset < bytes {
                let chunk = match this.fetch_chunk(node, &path, offset).await {
                    Ok(chunk) if chunk.is_empty() => return,
                    Ok(chunk) => chunk,
                    Err(error) => {
                        let _receiver_dropped = chunk_tx.send(Err(io::Error::other(error))).await;
                        return;
                    }
                };
                offset += chunk.len() as u64;
                if chunk_tx.send(Ok(chunk.into())).await.is_err() {
                    return;
                }
            }
        });
        chunks
    }
}
