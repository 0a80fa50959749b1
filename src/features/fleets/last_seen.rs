//! Tracks the last *contact* of each device: the time of its latest request, and whether that
//! request was refused. A request updates only this node's in-memory table, which has one row per
//! device. A query merges the tables of all nodes. Each node saves its table to disk in the
//! background, at a bounded rate.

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
use table::{Contact, ContactTable, DEVICES_MAX, DeviceRefusal, DeviceSample};

/// The most ids that one search returns.
pub const SEARCH_RESULTS_MAX: usize = 500;
/// How many rows a scan reads before it releases the table's lock, so that requests can proceed.
const ROWS_PER_LOCK_HOLD: usize = 1024;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);
const STALE_STATE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The limit on the average number of rows saved per second. A large table is therefore saved less
/// often: about once an hour for a million devices.
const SAVED_ROWS_PER_S_MAX: u64 = 300;
const DAY: Duration = Duration::from_secs(24 * 3600);

pub struct LastSeen {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    path: PathBuf,
    /// The devices that were removed since the table was last saved. To avoid a deadlock, always
    /// lock `removals` before `table`.
    removals: Mutex<Removals>,
    table: Mutex<ContactTable>,
    has_unsaved_changes: AtomicBool,
    /// The number of consecutive saves that have failed.
    failed_save_count: AtomicU32,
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

/// Returns the table key of a fleet (a named set of devices). The key includes the fleet's
/// generation, which distinguishes it from removed fleets of the same name. A recreated fleet
/// therefore inherits no contacts, even on a node that missed the removal.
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
            // Schedule a save if `removals` is non-empty or damaged, because only a save resets it.
            // Without that save, the next start would discard the saved contact of each device in
            // `removals`, even a contact made after the removal.
            has_unsaved_changes: removals.needs_table_save().into(),
            removals: Mutex::new(removals),
            table: Mutex::default(),
            failed_save_count: 0.into(),
        }
    }

    pub fn now_s(&self) -> u32 {
        u32::try_from(self.cluster.earliest_time_ms() / 1000).unwrap_or(u32::MAX)
    }

    /// Records a request of `device` as its last contact.
    pub(super) fn record(&self, device: &Device, refusal: Option<DeviceRefusal>) {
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

    pub(super) fn save_failure_finding(&self, this_machine: Subject) -> Option<Finding> {
        if self.failed_save_count.load(Ordering::Relaxed) < 2 {
            return None;
        }

        let cause = "The last contacts of devices cannot be saved, so a restart would lose them."
            .to_owned();
        Some(Finding::new(
            Code::LogDropped,
            this_machine,
            cause,
            "Check the disk. The machine's log has the error.",
        ))
    }

    /// Searches all nodes. Returns the first [`SEARCH_RESULTS_MAX`] matching ids, and the nodes
    /// that did not respond. An id may be a false positive, because each node checks only its own
    /// last contact with the device. Another node may have a later contact that does not match.
    pub async fn find_device_ids(
        self: &Arc<Self>,
        search: &DeviceSearch,
    ) -> Result<(Vec<String>, Vec<Unanswered>), NodeError> {
        let local_ids = self.find_locally(search.clone()).await?;
        let request = DiagnosisQuery::Devices(DevicesRequest::Find(search.clone()));
        let (ids_by_node, unanswered) = self
            .cluster
            .query_all(request, SEARCH_TIMEOUT, async { local_ids })
            .await;
        Ok((
            BTreeSet::from_iter(ids_by_node.concat())
                .into_iter()
                .take(SEARCH_RESULTS_MAX)
                .collect(),
            unanswered,
        ))
    }

    /// Returns each device's latest contact across all nodes, and the nodes that did not respond.
    pub async fn last_contacts(&self, ids: &[String]) -> (Contacts, Vec<Unanswered>) {
        let request = DiagnosisQuery::Devices(DevicesRequest::Lookup(ids.to_vec()));
        let (contacts_by_node, unanswered) = self
            .cluster
            .query_all(request, DIAGNOSIS_TIMEOUT, async {
                self.lookup_locally(ids)
            })
            .await;

        let now_s = self.now_s();
        let mut merged_contacts = Contacts::new();
        for (id, fleet, contact) in contacts_by_node.into_iter().flatten() {
            let latest = merged_contacts
                .entry(id)
                .or_default()
                .entry(fleet)
                .or_insert(contact);
            if table::recency_rank(contact.at_s, now_s) > table::recency_rank(latest.at_s, now_s) {
                *latest = contact;
            }
        }
        (merged_contacts, unanswered)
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
            .query_all(request, timeout, async { self.sample_locally(fleet) })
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

    /// Durably removes a device's contact from this node, and asks all peers to do the same.
    /// Returns the peers that did not confirm the removal.
    pub async fn remove_device(
        self: &Arc<Self>,
        fleet: &str,
        id: &str,
    ) -> Result<Vec<Unanswered>, NodeError> {
        self.remove_locally(fleet.to_owned(), id.to_owned()).await?;

        let request = DiagnosisQuery::Devices(DevicesRequest::Forget {
            fleet: fleet.to_owned(),
            id: id.to_owned(),
        });
        let (_, unanswered) = self
            .cluster
            .query_all(request, DIAGNOSIS_TIMEOUT, async {})
            .await;
        Ok(unanswered)
    }

    async fn remove_locally(self: &Arc<Self>, fleet: String, id: String) -> Result<(), NodeError> {
        let last_seen = Arc::clone(self);
        let activity = "removing a device";
        let fleet = fleet_key(&self.control.state(), &fleet);

        worker::run_blocking(activity, move || {
            let mut removals = last_seen.removals.lock();
            match removals.add(&fleet, &id) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    return Err(NodeError::NoSpace);
                }
                Err(source) => {
                    return Err(NodeError::Io {
                        operation: activity,
                        source,
                    });
                }
            }

            last_seen.table.lock().remove(&fleet, &id);
            last_seen.has_unsaved_changes.store(true, Ordering::Relaxed);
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
            DevicesRequest::Forget { fleet, id } => match self.remove_locally(fleet, id).await {
                Ok(()) => json_response(&()),
                Err(error) => DiagnosisResponse::Refused(error.to_string()),
            },
        }
    }

    /// Returns the [keys](fleet_key) of the existing fleets. With `name_filter`, only the fleet of
    /// that name is included.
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
        let last_seen = Arc::clone(self);
        worker::run_blocking("searching devices", move || {
            let fleet_keys = last_seen.fleet_keys(search.fleet.as_deref());
            let ids = BTreeSet::from_iter(
                fleet_keys
                    .iter()
                    .flat_map(|fleet| last_seen.scan(fleet, &search)),
            );
            Ok(ids.into_iter().take(SEARCH_RESULTS_MAX).collect())
        })
        .await
    }

    /// Returns the ids in one fleet of this node's table that match `search`.
    fn scan(&self, fleet_key: &str, search: &DeviceSearch) -> Vec<String> {
        let now_s = self.now_s();
        let mut matching_ids = Vec::new();
        let mut after_id = search.after_id.clone();
        while matching_ids.len() < SEARCH_RESULTS_MAX {
            let table = self.table.lock();
            let mut last_id = None;
            for (id, contact) in table
                .devices_after(fleet_key, &after_id)
                .take(ROWS_PER_LOCK_HOLD)
            {
                if contact_matches(search, contact, now_s) && id_matches(search, id) {
                    matching_ids.push(id.to_owned());
                }
                last_id = Some(id);
            }

            let Some(last_id) = last_id else { break };
            last_id.clone_into(&mut after_id);
            MutexGuard::unlock_fair(table);
        }
        matching_ids
    }

    fn lookup_locally(&self, ids: &[String]) -> Vec<(String, String, Contact)> {
        let mut contacts = Vec::new();
        for fleet_key in self.fleet_keys(None) {
            let table = self.table.lock();
            contacts.extend(ids.iter().filter_map(|id| {
                table
                    .get(&fleet_key, id)
                    .map(|contact| (id.clone(), fleet_name(&fleet_key).to_owned(), contact))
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
            .map(|fleet| self.table.lock().all_time_sample(fleet))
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

    /// Waits until a fleet is removed from the cluster configuration, so that a save can delete its
    /// rows.
    async fn wait_for_fleet_removal(&self) {
        // If the table has rows of a missing fleet, wait until this node's copy of the cluster
        // configuration is current. A stale copy may lack fleets that still exist.
        while self.failed_save_count.load(Ordering::Relaxed) == 0 && self.has_removed_fleet() {
            tokio::time::sleep(STALE_STATE_POLL_INTERVAL).await;
            if self.control.contact_age_if_stale().is_none() {
                return;
            }
        }

        let mut control_changes = self.control.watch_index();
        loop {
            let previous_fleet_keys = self.fleet_keys(None);
            let _never_closed = control_changes.changed().await;
            if previous_fleet_keys
                .iter()
                .any(|key| self.is_fleet_removed(key))
            {
                return;
            }
        }
    }

    fn has_removed_fleet(&self) -> bool {
        let fleet_keys = self.table.lock().fleet_keys();
        fleet_keys.iter().any(|key| self.is_fleet_removed(key))
    }

    async fn run_blocking(
        self: &Arc<Self>,
        activity: &'static str,
        work: fn(&Self) -> io::Result<()>,
    ) {
        let last_seen = Arc::clone(self);
        if let Err(error) = worker::run_blocking_io(activity, move || work(&last_seen)).await {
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
            let (fleet_key, rows) = match page {
                Ok(page) => page,
                Err(page_error) => {
                    result = Err(page_error);
                    continue;
                }
            };

            let now_s = self.now_s();
            let removals = self.removals.lock();
            let mut removed_ids = removals.ids_in_fleet(&fleet_key);

            let fleet_key = match self.key_after_repair(&fleet_key) {
                Some(new_key) => {
                    removed_ids.extend(removals.ids_in_fleet(&new_key));
                    self.has_unsaved_changes.store(true, Ordering::Relaxed);
                    new_key
                }
                None => fleet_key,
            };

            let mut table = self.table.lock();
            for (id, contact) in rows {
                // The node serves requests while it loads, so the table may already have a newer
                // contact.
                if table.get(&fleet_key, &id).is_none() && !removed_ids.contains(id.as_str()) {
                    table.insert(&fleet_key, &id, contact, now_s);
                }
            }
        }
        result
    }

    /// Returns the fleet's current key if a repair of the Raft log has made `saved_key` obsolete.
    ///
    /// A key contains the fleet's generation: the number of fleet removals before the fleet was
    /// created. A repair that loses one of those removals lowers the generation.
    fn key_after_repair(&self, saved_key: &str) -> Option<String> {
        let state = self.control.state();
        let (name, saved_generation) = saved_key.split_once('#')?;

        // Only a single-node cluster can lose entries in a repair. On a node with peers, a lower
        // generation only means that the node has not caught up yet.
        let is_single_node = state.current_members().count() == 1;
        let is_generation_lower = state.sections.fleets.contains_key(name)
            && state.fleet_generation(name) < saved_generation.parse::<u64>().ok()?;
        (is_single_node && is_generation_lower).then(|| fleet_key(&state, name))
    }

    fn save(&self) -> io::Result<()> {
        let temp_path = self.path.with_extension("next");
        let write_file = || {
            // Count the removals before writing. Only those devices are certain to be absent from
            // the new file. A device that is removed during the save may already have been written,
            // so its entry must stay in `removals`.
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

        write_file().inspect_err(|_| {
            self.has_unsaved_changes.store(true, Ordering::Relaxed);
            self.failed_save_count.fetch_add(1, Ordering::Relaxed);
            let _remove_result = fs::remove_file(&temp_path);
        })?;
        self.failed_save_count.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Adds a day to the idle time of every device.
    fn add_idle_day(&self) -> io::Result<()> {
        self.visit_pages(&mut |(fleet_key, rows)| {
            let mut table = self.table.lock();
            for (id, _) in rows {
                table.add_idle_day(fleet_key, id);
            }
            self.has_unsaved_changes.store(true, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Calls `visit` with a copy of each page of rows. The table is not locked during these calls.
    /// Also deletes the rows of removed fleets.
    fn visit_pages(
        &self,
        visit: &mut dyn FnMut(&file::ContactPage) -> io::Result<()>,
    ) -> io::Result<()> {
        let fleet_keys = self.table.lock().fleet_keys();

        // While this node is cut off from the Raft leader, its copy of the cluster configuration
        // may lack fleets that still exist.
        let is_state_current = self.control.contact_age_if_stale().is_none();
        for fleet_key in fleet_keys {
            if is_state_current && self.is_fleet_removed(&fleet_key) {
                // Bind the rows, so that they are freed after the lock is released.
                let _removed_rows = self.table.lock().remove_fleet(&fleet_key);
                continue;
            }

            let mut after_id = String::new();
            loop {
                let copy_row = |(id, contact): (&str, Contact)| (id.to_owned(), contact);
                let rows = Vec::from_iter(
                    self.table
                        .lock()
                        .devices_after(&fleet_key, &after_id)
                        .take(ROWS_PER_LOCK_HOLD)
                        .map(copy_row),
                );
                let Some((last_id, _)) = rows.last() else {
                    break;
                };
                after_id.clone_from(last_id);
                visit(&(fleet_key.clone(), rows))?;
            }
        }
        Ok(())
    }
}

pub fn id_matches(search: &DeviceSearch, id: &str) -> bool {
    // Use Unicode case folding only for non-ASCII text. Folding allocates, which is too slow for a
    // scan of millions of ids.
    if !id.is_ascii() || !search.id_substring.is_ascii() {
        return Phrase::new(&search.id_substring).is_in(id);
    }

    let substring = search.id_substring.as_bytes();
    substring.is_empty()
        || id
            .as_bytes()
            .windows(substring.len())
            .any(|window| window.eq_ignore_ascii_case(substring))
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
///
/// Every 24 hours, also adds one day to each device's idle time. The worker's state is the time of
/// the last such increment.
impl Worker<Option<Instant>> for LastSeen {
    const NAME: &str = "device contacts";

    async fn work(self: &Arc<Self>, idle_day_added_at: &mut Option<Instant>) -> Wake {
        match idle_day_added_at {
            None => {
                *idle_day_added_at = Some(time::mono());
                self.run_blocking("loading the device contacts", Self::load)
                    .await;
            }
            Some(idle_day_added_at) => {
                if idle_day_added_at.elapsed() >= DAY {
                    *idle_day_added_at += DAY;
                    self.run_blocking("ageing the device contacts", Self::add_idle_day)
                        .await;
                }
                // Also save if a fleet was removed, because saving drops that fleet's rows, from
                // memory and from the disk.
                if self.has_unsaved_changes.swap(false, Ordering::Relaxed)
                    || self.has_removed_fleet()
                {
                    self.run_blocking("saving the device contacts", Self::save)
                        .await;
                }
            }
        }
        let interval_for_size =
            Duration::from_secs(self.local_device_count() / SAVED_ROWS_PER_S_MAX);
        Wake::After(SAVE_INTERVAL_MIN.max(interval_for_size))
    }

    async fn signal(&self, _: &mut Option<Instant>) {
        self.wait_for_fleet_removal().await;
    }

    async fn finish(self: &Arc<Self>, idle_day_added_at: &mut Option<Instant>) {
        self.work(idle_day_added_at).await;
    }
}
