//! Remembers the last request of each device (ADR 50). A request only updates this node's memory; a
//! query merges the tables of all nodes. Each node saves its table in the background, at a bounded
//! rate.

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
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered, answer};
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker::{Wake, Worker};
use ringfort_runtime::{Runtime, worker};
use std::time::Instant;
use table::{Contact, ContactTable, DEVICES_MAX, Refusal, Sample};

/// The most ids that one search returns.
pub const FOUND_MAX: usize = 500;
/// The rows that a scan reads before it lets requests take the lock.
const ROWS_PER_LOCK: usize = 1024;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(4);
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);
/// A large table is saved less often, so that the cost per second stays constant. A million devices
/// are saved about once an hour.
const SAVED_ROWS_PER_S: u64 = 300;
const DAY: Duration = Duration::from_secs(24 * 3600);

pub struct LastSeen {
    cluster: Arc<Cluster>,
    control: Arc<Control>,
    path: PathBuf,
    /// To avoid a deadlock, this lock is always taken before that of `table`.
    removals: Mutex<Removals>,
    table: Mutex<ContactTable>,
    has_changed: AtomicBool,
    /// The saves that have failed since the last successful one.
    failed_saves: AtomicU32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct DeviceCounts {
    /// Devices that have made a request with their own token.
    pub known: u64,
    /// Devices that have made a request in the last 15 minutes, and were neither blocked nor
    /// refused for their token.
    pub active: u64,
    /// Whether the counts are exact. Beyond 1,024 devices they are estimated from a sample.
    pub is_exact: bool,
    /// Whether a machine has reached its limit of two million devices, and lists no new ones.
    pub is_full: bool,
    pub unanswered: Vec<Unanswered>,
}

/// The last contacts, by id and then by fleet.
pub type Contacts = BTreeMap<String, BTreeMap<String, Contact>>;

/// Names a fleet in the table and in its files. A node that has missed a fleet's removal must not
/// take that fleet's contacts for those of a new one with the same name.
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
            // The next save makes the removals permanent, and so lets their devices return.
            has_changed: removals.needs_save().into(),
            removals: Mutex::new(removals),
            table: Mutex::default(),
            failed_saves: 0.into(),
        }
    }

    pub fn now_s(&self) -> u32 {
        u32::try_from(self.cluster.time_ms() / 1000).unwrap_or(u32::MAX)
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
        self.has_changed.store(true, Ordering::Relaxed);
    }

    pub(super) fn local_count(&self) -> u64 {
        self.table.lock().len() as u64
    }

    pub(super) fn finding(&self, me: Subject) -> Option<Finding> {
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

    /// The first [`FOUND_MAX`] ids that match on any node. Another node may know a later contact
    /// that does not match.
    pub async fn find(
        self: &Arc<Self>,
        search: &DeviceSearch,
    ) -> Result<(Vec<String>, Vec<Unanswered>), NodeError> {
        let local_ids = self.find_locally(search.clone()).await?;
        let request = DiagnosisQuery::Devices(DevicesRequest::Find(search.clone()));
        let (found, unanswered) = self
            .cluster
            .ask_all(request, SEARCH_TIMEOUT, async { local_ids })
            .await;
        Ok((
            BTreeSet::from_iter(found.concat())
                .into_iter()
                .take(FOUND_MAX)
                .collect(),
            unanswered,
        ))
    }

    /// Returns the latest contact that any node has of each id, and the nodes that did not respond.
    pub async fn lookup(&self, ids: &[String]) -> (Contacts, Vec<Unanswered>) {
        let request = DiagnosisQuery::Devices(DevicesRequest::Lookup(ids.to_vec()));
        let (found, unanswered) = self
            .cluster
            .ask_all(request, DIAGNOSIS_TIMEOUT, async {
                self.lookup_locally(ids)
            })
            .await;

        let now_s = self.now_s();
        let mut merged = Contacts::new();
        for (id, fleet, contact) in found.into_iter().flatten() {
            let known = merged
                .entry(id)
                .or_default()
                .entry(fleet)
                .or_insert(contact);
            if table::recency(contact.at_s, now_s) > table::recency(known.at_s, now_s) {
                *known = contact;
            }
        }
        (merged, unanswered)
    }

    /// Counts the devices of one fleet, or of all fleets, across all nodes.
    pub async fn count(&self, fleet: Option<&str>, timeout: Duration) -> DeviceCounts {
        if self.fleets(fleet).is_empty() {
            return DeviceCounts {
                is_exact: true,
                ..DeviceCounts::default()
            };
        }

        let request = DiagnosisQuery::Devices(DevicesRequest::Sample(fleet.map(str::to_owned)));
        let (found, unanswered) = self
            .cluster
            .ask_all(request, timeout, async { self.sample_locally(fleet) })
            .await;
        let (samples, recent, are_full): (Vec<_>, Vec<_>, Vec<_>) = found.into_iter().collect();

        let now_s = self.now_s();
        let sample = Sample::union(samples, now_s);
        DeviceCounts {
            known: sample.count(|_| true),
            active: Sample::union(recent, now_s).count(|at_s| table::is_active(at_s, now_s)),
            is_exact: sample.is_exact(),
            is_full: are_full.contains(&true),
            unanswered,
        }
    }

    /// Durably removes a device's contact from all nodes, and returns the peers that did not
    /// confirm it.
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
        let doing = "removing a device";
        let fleet = fleet_key(&self.control.state(), &fleet);

        worker::block(doing, move || {
            let mut removals = this.removals.lock();
            match removals.add(&fleet, &id) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    return Err(NodeError::NoSpace);
                }
                Err(source) => return Err(NodeError::Io { doing, source }),
            }

            this.table.lock().remove(&fleet, &id);
            this.has_changed.store(true, Ordering::Relaxed);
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
                Ok(ids) => answer(&ids),
                Err(error) => DiagnosisResponse::Refused(error.to_string()),
            },
            DevicesRequest::Lookup(ids) => answer(&self.lookup_locally(&ids)),
            DevicesRequest::Sample(fleet) => answer(&self.sample_locally(fleet.as_deref())),
            DevicesRequest::Forget { fleet, id } => match self.forget_locally(fleet, id).await {
                Ok(()) => answer(&()),
                Err(error) => DiagnosisResponse::Refused(error.to_string()),
            },
        }
    }

    /// The [keys](fleet_key) of the existing fleets, or only of the named one.
    fn fleets(&self, only: Option<&str>) -> Vec<String> {
        let state = self.control.state();
        state
            .sections
            .fleets
            .keys()
            .filter(|name| only.is_none_or(|only| only == *name))
            .map(|name| fleet_key(&state, name))
            .collect()
    }

    fn is_removed(&self, key: &str) -> bool {
        self.fleets(Some(fleet_name(key))) != [key]
    }

    async fn find_locally(
        self: &Arc<Self>,
        search: DeviceSearch,
    ) -> Result<Vec<String>, NodeError> {
        let this = Arc::clone(self);
        worker::block("searching devices", move || {
            let fleets = this.fleets(search.fleet.as_deref());
            let ids =
                BTreeSet::from_iter(fleets.iter().flat_map(|fleet| this.scan(fleet, &search)));
            Ok(ids.into_iter().take(FOUND_MAX).collect())
        })
        .await
    }

    fn scan(&self, fleet: &str, search: &DeviceSearch) -> Vec<String> {
        let now_s = self.now_s();
        let mut found = Vec::new();
        let mut after = search.after.clone();
        while found.len() < FOUND_MAX {
            let table = self.table.lock();
            let mut last = None;
            for (id, contact) in table.after(fleet, &after).take(ROWS_PER_LOCK) {
                if contact_matches(search, contact, now_s) && id_matches(search, id) {
                    found.push(id.to_owned());
                }
                last = Some(id);
            }

            let Some(last) = last else { break };
            last.clone_into(&mut after);
            MutexGuard::unlock_fair(table);
        }
        found
    }

    fn lookup_locally(&self, ids: &[String]) -> Vec<(String, String, Contact)> {
        let mut found = Vec::new();
        for fleet in self.fleets(None) {
            let table = self.table.lock();
            found.extend(ids.iter().filter_map(|id| {
                table
                    .get(&fleet, id)
                    .map(|it| (id.clone(), fleet_name(&fleet).to_owned(), it))
            }));
        }
        found
    }

    /// The samples of all devices and of the recent ones, and whether the table is full.
    fn sample_locally(&self, fleet: Option<&str>) -> (Sample, Sample, bool) {
        let (fleets, now_s) = (self.fleets(fleet), self.now_s());
        let all = fleets
            .iter()
            .map(|fleet| self.table.lock().sample(fleet))
            .collect();
        let recent = fleets
            .iter()
            .map(|fleet| self.table.lock().recent_sample(fleet, now_s))
            .collect();
        (
            Sample::union(all, now_s),
            Sample::union(recent, now_s),
            self.table.lock().len() >= DEVICES_MAX,
        )
    }

    /// Waits until a fleet is removed. A state that has not caught up after a start only lacks
    /// fleets, and removes none.
    async fn wait_for_fleet_removal(&self) {
        let mut control_changes = self.control.watch_index();
        loop {
            let before = self.fleets(None);
            let _never_closed = control_changes.changed().await;
            if before.iter().any(|fleet| self.is_removed(fleet)) {
                return;
            }
        }
    }

    fn has_removed_fleet(&self) -> bool {
        let fleets = self.table.lock().fleets();
        fleets.iter().any(|fleet| self.is_removed(fleet))
    }

    async fn run_blocking(
        self: &Arc<Self>,
        doing: &'static str,
        work: fn(&Self) -> io::Result<()>,
    ) {
        let this = Arc::clone(self);
        if let Err(error) = worker::block_io(doing, move || work(&this)).await {
            tracing::warn!(%error, "the list of devices may be incomplete after a restart");
            worker::record_error(&error);
        }
    }

    fn load(&self) -> io::Result<()> {
        let mut reader = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => BufReader::new(opened?),
        };

        let mut result = Ok(());
        while let Some(page) = file::read_page(&mut reader)? {
            // Each page has its own checksum, so a damaged one costs only its own devices.
            let (fleet, rows) = match page {
                Ok(page) => page,
                Err(damage) => {
                    result = Err(damage);
                    continue;
                }
            };

            let now_s = self.now_s();
            let removals = self.removals.lock();
            let removed = removals.ids_in(&fleet);
            let mut table = self.table.lock();
            for (id, contact) in rows {
                // The node already serves, so the device may have made a newer request.
                if table.get(&fleet, &id).is_none() && !removed.contains(id.as_str()) {
                    table.insert(&fleet, &id, contact, now_s);
                }
            }
        }
        result
    }

    fn save(&self) -> io::Result<()> {
        let next = self.path.with_extension("next");
        let write = || {
            // A device that is removed from here on may already be in the new file.
            let saved_removals = self.removals.lock().len();

            let mut output = File::create(&next)?;
            self.visit_pages(&mut |page| file::write_page(&mut output, page))?;
            output.sync_data()?;
            fs::rename(&next, &self.path)?;

            if let Some(dir) = self.path.parent() {
                File::open(dir)?.sync_all()?;
            }
            self.removals.lock().drop_oldest(saved_removals)
        };

        write().inspect_err(|_| {
            self.has_changed.store(true, Ordering::Relaxed);
            self.failed_saves.fetch_add(1, Ordering::Relaxed);
            let _may_not_exist = fs::remove_file(&next);
        })?;
        self.failed_saves.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Adds a day to the idle time of every device.
    fn age(&self) -> io::Result<()> {
        self.visit_pages(&mut |(fleet, rows)| {
            let mut table = self.table.lock();
            for (id, _) in rows {
                table.age(fleet, id);
            }
            self.has_changed.store(true, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Visits copies of all rows without holding the lock, and drops those of removed fleets.
    fn visit_pages(
        &self,
        visit: &mut dyn FnMut(&file::ContactPage) -> io::Result<()>,
    ) -> io::Result<()> {
        let fleets = self.table.lock().fleets();
        for fleet in fleets {
            if self.is_removed(&fleet) {
                let _freed_after_unlock = self.table.lock().remove_fleet(&fleet);
                continue;
            }

            let mut after = String::new();
            loop {
                let copy = |(id, contact): (&str, Contact)| (id.to_owned(), contact);
                let rows = Vec::from_iter(
                    self.table
                        .lock()
                        .after(&fleet, &after)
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
    // Folding allocates, which a scan of millions of ids should avoid.
    if !id.is_ascii() || !search.text.is_ascii() {
        return Phrase::new(&search.text).is_in(id);
    }

    let text = search.text.as_bytes();
    text.is_empty()
        || id
            .as_bytes()
            .windows(text.len())
            .any(|part| part.eq_ignore_ascii_case(text))
}

fn contact_matches(search: &DeviceSearch, contact: Contact, now_s: u32) -> bool {
    let has_activity = match search.is_active {
        Some(true) => table::is_active(contact.admitted_at_s(), now_s),
        Some(false) => !table::is_active(contact.at_s, now_s),
        None => true,
    };
    has_activity && (!search.only_refused || contact.refusal.is_some())
}

/// Loads the table, and then saves it periodically. An error stops nothing, because the table only
/// serves diagnosis.
impl Worker<Option<Instant>> for LastSeen {
    const NAME: &str = "device contacts";

    async fn work(self: &Arc<Self>, aged_at: &mut Option<Instant>) -> Wake {
        match aged_at {
            None => {
                *aged_at = Some(time::mono());
                self.run_blocking("loading the device contacts", Self::load)
                    .await;
            }
            Some(aged_at) => {
                if aged_at.elapsed() >= DAY {
                    *aged_at += DAY;
                    self.run_blocking("ageing the device contacts", Self::age)
                        .await;
                }
                // Saving drops the rows of a removed fleet, from memory and from the disk.
                if self.has_changed.swap(false, Ordering::Relaxed) || self.has_removed_fleet() {
                    self.run_blocking("saving the device contacts", Self::save)
                        .await;
                }
            }
        }
        let for_rows = Duration::from_secs(self.local_count() / SAVED_ROWS_PER_S);
        Wake::After(SAVE_INTERVAL_MIN.max(for_rows))
    }

    async fn signal(&self, _: &mut Option<Instant>) {
        self.wait_for_fleet_removal().await;
    }

    async fn finish(self: &Arc<Self>, aged_at: &mut Option<Instant>) {
        self.work(aged_at).await;
    }
}
