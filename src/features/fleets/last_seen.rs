//! Tracks the last contact of each device (ADR 50): the time of its latest request, and whether
//! that request was refused. A request only updates this node's memory; a query merges the tables
//! of all nodes. Each node saves its table in the background, at a bounded rate.

mod file;
mod removals;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use removals::Removals;
use ringfort_base::search::Phrase;
use ringfort_base::time;
use ringfort_observe::alarm::{Finding, Subject};
use ringfort_proto::access::fleet::Device;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::State;
use ringfort_proto::diagnostics::diagnosis::{
    DeviceSearch, DevicesRequest, DiagnosisQuery, DiagnosisResponse,
};
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered, json_response};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use std::time::Instant;
use table::{Contact, ContactTable, DEVICES_MAX, DeviceSample, Refusal};

/// The most ids that one search returns.
pub const SEARCH_RESULTS_MAX: usize = 500;
/// How many rows a scan reads before it releases the table's lock, so that requests can proceed.
const ROWS_PER_LOCK: usize = 1024;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);
/// A large table is saved less often, so that on average at most this many rows are written per
/// second. A million devices are saved about once an hour.
const SAVED_ROWS_PER_S: u64 = 300;
const DAY: Duration = Duration::from_secs(24 * 3600);

pub struct LastSeen {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    path: PathBuf,
    /// To avoid a deadlock, this lock is always taken before the lock of `table`.
    removals: Mutex<Removals>,
    table: Mutex<ContactTable>,
    has_unsaved_changes: AtomicBool,
    /// The number of consecutive saves that have failed.
    failed_saves: AtomicU32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct DeviceCounts {
    /// The number of devices that have made a request with their own token.
    pub known: u64,
    /// The number of devices that have made a request in the last 15 minutes, and were neither
    /// blocked nor refused because of their token.
    pub active: u64,
    /// Whether the counts are exact. Beyond 1,024 devices they are estimated from a sample.
    pub is_exact: bool,
    /// Whether a machine has reached its limit of two million devices, and so lists no new devices.
    pub is_full: bool,
    /// The machines that did not respond.
    pub unanswered: Vec<Unanswered>,
}

/// The last contacts, by device id and then by fleet name.
pub type Contacts = BTreeMap<String, BTreeMap<String, Contact>>;

/// Returns the key of a fleet (a named set of devices) in the table and its files. The key includes
/// the fleet's generation, which distinguishes fleets that have had the same name. So a node that
/// missed a fleet's removal does not attribute the old contacts to the new fleet.
fn fleet_key(state: &State, name: &str) -> String {
    match state.fleet_generation(name) {
        0 => name.to_owned(),
        generation => format!("{name}#{generation}"),
    }
}

fn fleet_name(key: &str) -> &str {
    key.split_once('#').map_or(key, |(name, _)| name)
}

impl LastSeen {
    pub fn new(runtime: &Runtime, path: PathBuf) -> Self {
        let removals = Removals::open(path.with_extension("removed"));

        Self {
            cluster: runtime.cluster.clone(),
            control: runtime.control.clone(),
            path,
            // Save soon if there are pending removals. While a removal is pending, a restart drops
            // that device's contact, even if the device has made a new request since its removal.
            has_unsaved_changes: removals.needs_table_save().into(),
            removals: Mutex::new(removals),
            table: Mutex::default(),
            failed_saves: 0.into(),
        }
    }

    pub fn now_s(&self) -> u32 {
        u32::try_from(self.cluster.earliest_time_ms() / 1000).unwrap_or(u32::MAX)
    }

    pub(super) fn record(&self, device: &Device, refusal: Option<Refusal>) {
        let contact = Contact {
            at_s: self.now_s(),
            refusal,
            idle_days: 0,
        };
        let fleet = fleet_key(&self.control.state(), &device.fleet);
        self.table
            .lock()
            .insert(&fleet, &device.id, contact, contact.at_s);
        self.has_unsaved_changes.store(true, Ordering::Relaxed);
    }

    pub(super) fn local_device_count(&self) -> u64 {
        self.table.lock().len() as u64
    }

    pub(super) fn save_failure_finding(&self, me: Subject) -> Option<Finding> {
        if self.failed_saves.load(Ordering::Relaxed) < 2 {
            return None;
        }

        let cause = "The last contacts of devices cannot be saved, so a restart would lose them."
            .to_owned();
        Some(Finding::new(
            Code::LogDropped,
            me,
            cause,
            "Check the disk. The machine's log has the error.",
        ))
    }

    /// Returns the first [`SEARCH_RESULTS_MAX`] ids that match on any node, and the nodes that did not
    /// respond. An id may be a false positive, because another node may have a later contact that
    /// does not match.
    pub async fn find_device_ids(
        self: &Arc<Self>,
        search: &DeviceSearch,
    ) -> Result<(Vec<String>, Vec<Unanswered>), NodeError> {
        let local_ids = self.find_locally(search.clone()).await?;
        let request = DiagnosisQuery::Devices(DevicesRequest::Find(search.clone()));
        let (ids_by_node, unanswered) = self
            .cluster
            .ask_all(request, SEARCH_TIMEOUT, async { local_ids })
            .await;
        Ok((
            BTreeSet::from_iter(ids_by_node.concat())
                .into_iter()
                .take(SEARCH_RESULTS_MAX)
                .collect(),
            unanswered,
        ))
    }

    /// Returns the latest contact that any node has of each id, and the nodes that did not respond.
    pub async fn last_contacts(&self, ids: &[String]) -> (Contacts, Vec<Unanswered>) {
        let request = DiagnosisQuery::Devices(DevicesRequest::Lookup(ids.to_vec()));
        let (contacts_by_node, unanswered) = self
            .cluster
            .ask_all(request, DIAGNOSIS_TIMEOUT, async {
                self.lookup_locally(ids)
            })
            .await;

        let now_s = self.now_s();
        let mut merged = Contacts::new();
        for (id, fleet, contact) in contacts_by_node.into_iter().flatten() {
            let latest = merged
                .entry(id)
                .or_default()
                .entry(fleet)
                .or_insert(contact);
            if table::recency_rank(contact.at_s, now_s) > table::recency_rank(latest.at_s, now_s) {
                *latest = contact;
            }
        }
        (merged, unanswered)
    }

    /// Counts the devices of one fleet, or of all fleets, across all nodes.
    pub async fn count_devices(&self, fleet: Option<&str>, timeout: Duration) -> DeviceCounts {
        if self.fleet_keys(fleet).is_empty() {
            return DeviceCounts {
                is_exact: true,
                ..DeviceCounts::default()
            };
        }

        let request = DiagnosisQuery::Devices(DevicesRequest::Sample(fleet.map(str::to_owned)));
        let (responses, unanswered) = self
            .cluster
            .ask_all(request, timeout, async { self.sample_locally(fleet) })
            .await;
        let (samples, recent_samples, is_full_by_node): (Vec<_>, Vec<_>, Vec<_>) =
            responses.into_iter().collect();

        let now_s = self.now_s();
        let sample = DeviceSample::union(samples, now_s);
        DeviceCounts {
            known: sample.estimate_count(|_| true),
            active: DeviceSample::union(recent_samples, now_s)
                .estimate_count(|at_s| table::is_active(at_s, now_s)),
            is_exact: sample.is_exact(),
            is_full: is_full_by_node.contains(&true),
            unanswered,
        }
    }

    /// Durably removes a device's contact from all nodes, and returns the peers that did not
    /// confirm the removal.
    pub async fn forget(
        self: &Arc<Self>,
        fleet: &str,
        id: &str,
    ) -> Result<Vec<Unanswered>, NodeError> {
        self.forget_locally(fleet.to_owned(), id.to_owned()).await?;

        let request = DiagnosisQuery::Devices(DevicesRequest::Forget {
            fleet: fleet.to_owned(),
            id: id.to_owned(),
        });
        let (_, unanswered) = self
            .cluster
            .ask_all(request, DIAGNOSIS_TIMEOUT, async {})
            .await;
        Ok(unanswered)
    }

    async fn forget_locally(self: &Arc<Self>, fleet: String, id: String) -> Result<(), NodeError> {
        let this = Arc::clone(self);
        let activity = "removing a device";
        let fleet = fleet_key(&self.control.state(), &fleet);

        worker::block(activity, move || {
            let mut removals = this.removals.lock();
            match removals.add(&fleet, &id) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    return Err(NodeError::NoSpace);
                }
                Err(source) => {
                    return Err(NodeError::Io {
                        doing: activity,
                        source,
                    });
                }
            }

            this.table.lock().remove(&fleet, &id);
            this.has_unsaved_changes.store(true, Ordering::Relaxed);
            Ok(())
        })
        .await
    }

    pub async fn handle_peer_request(
        self: &Arc<Self>,
        request: DevicesRequest,
    ) -> DiagnosisResponse {
        match request {
            DevicesRequest::Find(search) => match self.find_locally(search).await {
                Ok(ids) => json_response(&ids),
                Err(error) => DiagnosisResponse::Refused(error.to_string()),
            },
            DevicesRequest::Lookup(ids) => json_response(&self.lookup_locally(&ids)),
            DevicesRequest::Sample(fleet) => json_response(&self.sample_locally(fleet.as_deref())),
            DevicesRequest::Forget { fleet, id } => match self.forget_locally(fleet, id).await {
                Ok(()) => json_response(&()),
                Err(error) => DiagnosisResponse::Refused(error.to_string()),
            },
        }
    }

    /// Returns the [keys](fleet_key) of all existing fleets, or only of the fleet `name_filter`.
    fn fleet_keys(&self, name_filter: Option<&str>) -> Vec<String> {
        let state = self.control.state();
        state
            .sections
            .fleets
            .keys()
            .filter(|name| name_filter.is_none_or(|name_filter| name_filter == *name))
            .map(|name| fleet_key(&state, name))
            .collect()
    }

    fn is_fleet_removed(&self, key: &str) -> bool {
        self.fleet_keys(Some(fleet_name(key))) != [key]
    }

    async fn find_locally(
        self: &Arc<Self>,
        search: DeviceSearch,
    ) -> Result<Vec<String>, NodeError> {
        let this = Arc::clone(self);
        worker::block("searching devices", move || {
            let fleet_keys = this.fleet_keys(search.fleet.as_deref());
            let ids = BTreeSet::from_iter(
                fleet_keys
                    .iter()
                    .flat_map(|fleet| this.scan(fleet, &search)),
            );
            Ok(ids.into_iter().take(SEARCH_RESULTS_MAX).collect())
        })
        .await
    }

    fn scan(&self, fleet: &str, search: &DeviceSearch) -> Vec<String> {
        let now_s = self.now_s();
        let mut matching_ids = Vec::new();
        let mut after = search.after_id.clone();
        while matching_ids.len() < SEARCH_RESULTS_MAX {
            let table = self.table.lock();
            let mut last_id = None;
            for (id, contact) in table.devices_after(fleet, &after).take(ROWS_PER_LOCK) {
                if contact_matches(search, contact, now_s) && id_matches(search, id) {
                    matching_ids.push(id.to_owned());
                }
                last_id = Some(id);
            }

            let Some(last_id) = last_id else { break };
            last_id.clone_into(&mut after);
            MutexGuard::unlock_fair(table);
        }
        matching_ids
    }

    fn lookup_locally(&self, ids: &[String]) -> Vec<(String, String, Contact)> {
        let mut contacts = Vec::new();
        for fleet in self.fleet_keys(None) {
            let table = self.table.lock();
            contacts.extend(ids.iter().filter_map(|id| {
                table
                    .get(&fleet, id)
                    .map(|contact| (id.clone(), fleet_name(&fleet).to_owned(), contact))
            }));
        }
        contacts
    }

    /// Returns a sample of all devices, a sample of the recently seen devices, and whether the
    /// table is full.
    fn sample_locally(&self, fleet: Option<&str>) -> (DeviceSample, DeviceSample, bool) {
        let (fleet_keys, now_s) = (self.fleet_keys(fleet), self.now_s());
        let all_time_samples = fleet_keys
            .iter()
            .map(|fleet| self.table.lock().sample(fleet))
            .collect();
        let recent_samples = fleet_keys
            .iter()
            .map(|fleet| self.table.lock().recent_sample(fleet, now_s))
            .collect();
        (
            DeviceSample::union(all_time_samples, now_s),
            DeviceSample::union(recent_samples, now_s),
            self.table.lock().len() >= DEVICES_MAX,
        )
    }

    /// Waits until a fleet is removed. After a restart this node's copy of the cluster
    /// configuration may be out of date. Catching up is not mistaken for a removal, because only a
    /// fleet that disappears counts.
    async fn wait_for_fleet_removal(&self) {
        let mut control_changes = self.control.watch_index();
        loop {
            let previous_fleets = self.fleet_keys(None);
            let _never_closed = control_changes.changed().await;
            if previous_fleets
                .iter()
                .any(|fleet| self.is_fleet_removed(fleet))
            {
                return;
            }
        }
    }

    fn has_removed_fleet(&self) -> bool {
        let fleets = self.table.lock().fleet_keys();
        fleets.iter().any(|fleet| self.is_fleet_removed(fleet))
    }

    async fn run_blocking(
        self: &Arc<Self>,
        activity: &'static str,
        work: fn(&Self) -> io::Result<()>,
    ) {
        let this = Arc::clone(self);
        if let Err(error) = worker::block_io(activity, move || work(&this)).await {
            tracing::warn!(%error, "the list of devices may be incomplete after a restart");
            worker::record_error(&error);
        }
    }

    fn load(&self) -> io::Result<()> {
        let mut reader = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            open_result => BufReader::new(open_result?),
        };

        let mut result = Ok(());
        while let Some(page) = file::read_page(&mut reader)? {
            // Each page has its own checksum, so a damaged page loses only its own devices.
            let (fleet, rows) = match page {
                Ok(page) => page,
                Err(damage) => {
                    result = Err(damage);
                    continue;
                }
            };

            let now_s = self.now_s();
            let removals = self.removals.lock();
            let mut removed_ids = removals.ids_in(&fleet);

            let fleet = match self.key_after_repair(&fleet) {
                Some(new_key) => {
                    removed_ids.extend(removals.ids_in(&new_key));
                    self.has_unsaved_changes.store(true, Ordering::Relaxed);
                    new_key
                }
                None => fleet,
            };

            let mut table = self.table.lock();
            for (id, contact) in rows {
                // The node serves requests while it loads, so the table may already have a newer
                // contact.
                if table.get(&fleet, &id).is_none() && !removed_ids.contains(id.as_str()) {
                    table.insert(&fleet, &id, contact, now_s);
                }
            }
        }
        result
    }

    /// Returns the fleet's current key, if a repair has lowered its generation below that of
    /// `saved_key`. A generation counts the fleets that were removed earlier, so it falls when a
    /// repair of the Raft log loses such a removal.
    fn key_after_repair(&self, saved_key: &str) -> Option<String> {
        let state = self.control.state();
        let (name, saved_generation) = saved_key.split_once('#')?;

        // A node with peers repairs its log without loss. There a lower generation only means that the
        // node has not caught up yet.
        let is_lone_node = state.current_members().count() == 1;
        let was_lowered = state.sections.fleets.contains_key(name)
            && state.fleet_generation(name) < saved_generation.parse::<u64>().ok()?;
        (is_lone_node && was_lowered).then(|| fleet_key(&state, name))
    }

    fn save(&self) -> io::Result<()> {
        let temp_path = self.path.with_extension("next");
        let write = || {
            // After the save, only the removals recorded so far may be dropped from the list. A
            // device that is removed during the save may already have been written to the new file.
            let saved_removal_count = self.removals.lock().len();

            let mut output = File::create(&temp_path)?;
            self.visit_pages(&mut |page| file::write_page(&mut output, page))?;
            output.sync_data()?;
            fs::rename(&temp_path, &self.path)?;

            if let Some(dir) = self.path.parent() {
                File::open(dir)?.sync_all()?;
            }
            self.removals.lock().drop_oldest(saved_removal_count)
        };

        write().inspect_err(|_| {
            self.has_unsaved_changes.store(true, Ordering::Relaxed);
            self.failed_saves.fetch_add(1, Ordering::Relaxed);
            let _remove_result = fs::remove_file(&temp_path);
        })?;
        self.failed_saves.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Adds a day to the idle time of every device.
    fn add_idle_day(&self) -> io::Result<()> {
        self.visit_pages(&mut |(fleet, rows)| {
            let mut table = self.table.lock();
            for (id, _) in rows {
                table.add_idle_day(fleet, id);
            }
            self.has_unsaved_changes.store(true, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Calls `visit` with a copy of each page of rows, without holding the lock. Also deletes the
    /// rows of removed fleets.
    fn visit_pages(
        &self,
        visit: &mut dyn FnMut(&file::ContactPage) -> io::Result<()>,
    ) -> io::Result<()> {
        let fleets = self.table.lock().fleet_keys();
        for fleet in fleets {
            if self.is_fleet_removed(&fleet) {
                // Bind the rows, so that they are freed after the lock is released.
                let _removed_rows = self.table.lock().remove_fleet(&fleet);
                continue;
            }

            let mut after = String::new();
            loop {
                let copy = |(id, contact): (&str, Contact)| (id.to_owned(), contact);
                let rows = Vec::from_iter(
                    self.table
                        .lock()
                        .devices_after(&fleet, &after)
                        .take(ROWS_PER_LOCK)
                        .map(copy),
                );
                let Some((last, _)) = rows.last() else { break };
                after.clone_from(last);
                visit(&(fleet.clone(), rows))?;
            }
        }
        Ok(())
    }
}

pub fn id_matches(search: &DeviceSearch, id: &str) -> bool {
    // Unicode case folding allocates, which a scan of millions of ids should avoid. So ASCII takes
    // the fast path below.
    if !id.is_ascii() || !search.id_substring.is_ascii() {
        return Phrase::new(&search.id_substring).is_in(id);
    }

    let text = search.id_substring.as_bytes();
    text.is_empty()
        || id
            .as_bytes()
            .windows(text.len())
            .any(|part| part.eq_ignore_ascii_case(text))
}

fn contact_matches(search: &DeviceSearch, contact: Contact, now_s: u32) -> bool {
    let activity_matches = match search.is_active {
        Some(true) => table::is_active(contact.admitted_at_s(), now_s),
        Some(false) => !table::is_active(contact.at_s, now_s),
        None => true,
    };
    activity_matches && (!search.only_refused || contact.refusal.is_some())
}

/// Loads the table, and then saves it periodically. Errors are not fatal, because the table is used
/// only for diagnostics.
impl Worker<Option<Instant>> for LastSeen {
    const NAME: &str = "device contacts";

    async fn work(self: &Arc<Self>, last_aged_at: &mut Option<Instant>) -> Wake {
        match last_aged_at {
            None => {
                *last_aged_at = Some(time::mono());
                self.run_blocking("loading the device contacts", Self::load)
                    .await;
            }
            Some(last_aged_at) => {
                if last_aged_at.elapsed() >= DAY {
                    *last_aged_at += DAY;
                    self.run_blocking("ageing the device contacts", Self::add_idle_day)
                        .await;
                }
                // Saving drops the rows of a removed fleet, from memory and from the disk.
                if self.has_unsaved_changes.swap(false, Ordering::Relaxed)
                    || self.has_removed_fleet()
                {
                    self.run_blocking("saving the device contacts", Self::save)
                        .await;
                }
            }
        }
        let interval_for_size = Duration::from_secs(self.local_device_count() / SAVED_ROWS_PER_S);
        Wake::After(SAVE_INTERVAL_MIN.max(interval_for_size))
    }

    async fn signal(&self, _: &mut Option<Instant>) {
        self.wait_for_fleet_removal().await;
    }

    async fn finish(self: &Arc<Self>, last_aged_at: &mut Option<Instant>) {
        self.work(last_aged_at).await;
    }
}
