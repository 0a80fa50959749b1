//! Stores the crash reports of this node and its peers as `crashes/ID.json`, each written
//! atomically and durably. The number and size of each node's reports are limited, and the oldest
//! are removed first. An empty file `ID.todo` marks a report that must still be sent to peers.
//! Reports stay outside the key-value store, because the store may be what failed.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use crate::data_dir;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_BYTES_PER_NODE_MAX, CRASH_REPORT_BYTES_MAX};
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{CrashId, Kind, Report, Short};

/// The maximum number of stored reports per node: enough for a week with many crashes.
pub const CRASHES_PER_NODE_MAX: usize = 50;
/// The maximum number of nodes with stored reports: enough for the largest cluster, and for an
/// equal number of removed nodes.
const CRASH_NODES_MAX: usize = 128;

const REPORT_EXTENSION: &str = "json";
const UNDELIVERED_EXTENSION: &str = "todo";

/// The directory of reports. Several processes may use it at once.
#[derive(Debug, Clone)]
pub struct CrashReportDir {
    dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CrashListing {
    /// Summaries of the reports, oldest first.
    pub reports: Vec<Short>,
    /// Names of files that cannot be read as reports.
    pub damaged_file_names: Vec<String>,
    /// Whether the search stopped at its deadline. The listing then lacks the oldest reports.
    pub is_truncated: bool,
}

impl CrashReportDir {
    pub fn in_data_dir(data_path: &Path) -> Self {
        Self {
            dir: data_path.join("crashes"),
        }
    }

    fn path(&self, id: &CrashId, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", id.as_str()))
    }

    /// Stores a report, and removes the oldest reports of the same node to make room. A report that
    /// is already stored is replaced only by a version with a higher repeat count.
    ///
    /// Fails with `QuotaExceeded` if the number of nodes with reports would exceed
    /// `CRASH_NODES_MAX`.
    pub fn store(&self, report: &Report) -> io::Result<()> {
        let path = self.path(&report.id, REPORT_EXTENSION);
        if path.exists() {
            let has_more_repeats = report.repeats > 0
                && self
                    .read(&report.id)?
                    .is_none_or(|stored| stored.repeats < report.repeats);
            if has_more_repeats {
                data_dir::write_atomically(&path, &report.encode())?;
            }
            return Ok(());
        }

        data_dir::create_private_dir(&self.dir)?;
        let bytes = report.encode();
        if report.kind == Kind::App {
            self.limit_app_reports(report.node)?;
        }
        self.make_room(report.node, bytes.len() as u64)?;
        data_dir::write_atomically(&path, &bytes)
    }

    /// Removes the oldest reports of crashes in the user's app, so that such reports take at most
    /// half of `CRASHES_PER_NODE_MAX`. Without this limit, they could displace the reports of
    /// Ringfort's own crashes.
    fn limit_app_reports(&self, node: NodeId) -> io::Result<()> {
        let is_app_report = |id: &CrashId| {
            id.node() == node
                && matches!(
                    self.read(id),
                    Ok(Some(Report {
                        kind: Kind::App,
                        ..
                    }))
                )
        };
        let ids_newest_first = self
            .sorted_ids(REPORT_EXTENSION)?
            .into_iter()
            .rev()
            .filter(is_app_report);

        for old_id in ids_newest_first.skip(CRASHES_PER_NODE_MAX / 2 - 1) {
            fs::remove_file(self.path(&old_id, REPORT_EXTENSION))?;
            self.mark_delivered(&old_id);
        }
        Ok(())
    }

    fn make_room(&self, node: NodeId, new_report_bytes: u64) -> io::Result<()> {
        let all_ids = self.sorted_ids(REPORT_EXTENSION)?;
        let nodes: BTreeSet<NodeId> = all_ids.iter().map(CrashId::node).collect();
        if !nodes.contains(&node) && nodes.len() >= CRASH_NODES_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }

        let file_size = |id: &CrashId| {
            fs::metadata(self.path(id, REPORT_EXTENSION)).map_or(0, |metadata| metadata.len())
        };
        let mut node_reports: Vec<(CrashId, u64)> = all_ids
            .into_iter()
            .filter(|id| id.node() == node)
            .map(|id| (id.clone(), file_size(&id)))
            .collect();
        node_reports.reverse();

        let mut total_bytes =
            new_report_bytes + node_reports.iter().map(|(_, size)| size).sum::<u64>();
        while node_reports.len() >= CRASHES_PER_NODE_MAX || total_bytes > CRASH_BYTES_PER_NODE_MAX {
            let Some((oldest_id, size)) = node_reports.pop() else {
                break;
            };
            fs::remove_file(self.path(&oldest_id, REPORT_EXTENSION))?;
            self.mark_delivered(&oldest_id);
            total_bytes -= size;
        }
        Ok(())
    }

    pub fn stored_bytes_for(&self, node: NodeId) -> u64 {
        let node_report_ids = self
            .sorted_ids(REPORT_EXTENSION)
            .unwrap_or_default()
            .into_iter()
            .filter(|id| id.node() == node);
        node_report_ids
            .filter_map(|id| fs::metadata(self.path(&id, REPORT_EXTENSION)).ok())
            .map(|metadata| metadata.len())
            .sum()
    }

    /// Marks a report as still to be sent to peers.
    pub fn mark_undelivered(&self, id: &CrashId) -> io::Result<()> {
        data_dir::write_atomically(&self.path(id, UNDELIVERED_EXTENSION), b"")
    }

    /// Removes the marker file that [`Self::mark_undelivered`] created. If that fails, the report
    /// is sent again, which is harmless.
    pub fn mark_delivered(&self, id: &CrashId) {
        let _removal_result = fs::remove_file(self.path(id, UNDELIVERED_EXTENSION));
    }

    /// Returns the ids of the reports that must still be sent to peers, oldest first.
    pub fn undelivered_ids(&self) -> Vec<CrashId> {
        self.sorted_ids(UNDELIVERED_EXTENSION).unwrap_or_default()
    }

    /// Reads a report, or returns `None` if it is not stored. Fails with `InvalidData` if the file
    /// is damaged.
    pub fn read(&self, id: &CrashId) -> io::Result<Option<Report>> {
        let file = match fs::File::open(self.path(id, REPORT_EXTENSION)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        let mut bytes = Vec::new();
        file.take(CRASH_REPORT_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)?;
        let report = Report::parse(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Some(report))
    }

    pub fn list(&self) -> io::Result<CrashListing> {
        self.find(&|_any| true, None)
    }

    /// Returns the readable reports that were created since `since_ms`, without opening older
    /// files.
    pub fn reports_created_since(&self, since_ms: u64) -> io::Result<Vec<Short>> {
        let recent_ids = self
            .sorted_ids(REPORT_EXTENSION)?
            .into_iter()
            .filter(|id| id.created_ms() >= since_ms);
        Ok(recent_ids
            .filter_map(|id| Some(self.read(&id).ok()??.summary()))
            .collect())
    }

    /// Returns the reports that `matches` accepts. The search begins with the newest report, and
    /// stops at the deadline.
    pub fn find(
        &self,
        matches: &dyn Fn(&Report) -> bool,
        deadline: Option<Instant>,
    ) -> io::Result<CrashListing> {
        let mut listing = CrashListing::default();
        for id in self.sorted_ids(REPORT_EXTENSION)?.into_iter().rev() {
            if deadline.is_some_and(|deadline| time::mono() >= deadline) {
                listing.is_truncated = true;
                break;
            }
            match self.read(&id) {
                Ok(Some(report)) if matches(&report) => listing.reports.push(report.summary()),
                // The report does not match, or another process has removed it.
                Ok(_) => {}
                Err(_damaged) => listing
                    .damaged_file_names
                    .push(format!("{}.{REPORT_EXTENSION}", id.as_str())),
            }
        }

        listing.reports.reverse();
        listing.damaged_file_names.reverse();
        Ok(listing)
    }

    fn sorted_ids(&self, extension: &str) -> io::Result<Vec<CrashId>> {
        let files = match fs::read_dir(&self.dir) {
            Ok(files) => files,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };

        let mut ids = Vec::new();
        for file in files {
            let name = file?.file_name();
            let id = name
                .to_str()
                .and_then(|name| name.strip_suffix(extension)?.strip_suffix('.'));
            ids.extend(id.and_then(CrashId::parse));
        }

        let now_ms = WallTime::now().as_millis();
        ids.sort_by_cached_key(|id| id.sort_key(now_ms));
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{CRASHES_PER_NODE_MAX, CrashReportDir};
    use ringfort_base::id::NodeId;
    use ringfort_observe::crash::{CrashId, Kind, Report};

    fn report(at_ms: u64, node: u64) -> Report {
        let id = CrashId::new(at_ms, NodeId(node), 7);
        Report::new(
            id,
            "then".to_owned(),
            at_ms,
            Kind::Exit,
            "exit status 1".to_owned(),
        )
        .finalize()
    }

    #[test]
    fn reports_of_the_app_do_not_displace_those_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = CrashReportDir::in_data_dir(dir.path());
        crashes.store(&report(1, 1)).unwrap();
        (2..60).for_each(|at_ms| {
            crashes
                .store(&Report {
                    kind: Kind::App,
                    ..report(at_ms, 1)
                })
                .unwrap()
        });
        assert!(
            [1, 59]
                .iter()
                .all(|at_ms| crashes.read(&report(*at_ms, 1).id).unwrap().is_some())
        );
    }

    #[test]
    fn a_report_is_stored_once_and_read_back_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = CrashReportDir::in_data_dir(dir.path());
        assert!(
            crashes.list().unwrap().reports.is_empty(),
            "before there is a directory"
        );
        let newer_report = report(2, 1);
        let older_report = report(1, 2);
        [&newer_report, &older_report, &newer_report]
            .into_iter()
            .for_each(|report| crashes.store(report).unwrap());
        assert_eq!(
            crashes.list().unwrap().reports,
            [older_report.summary(), newer_report.summary()]
        );
        assert_eq!(crashes.read(&newer_report.id).unwrap(), Some(newer_report));
        assert_eq!(crashes.read(&report(3, 1).id).unwrap(), None);
    }

    #[test]
    fn making_room_removes_only_the_oldest_reports_of_the_same_node() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = CrashReportDir::in_data_dir(dir.path());
        crashes.store(&report(0, 2)).unwrap();
        let report_count = CRASHES_PER_NODE_MAX as u64 + 3;
        (1..=report_count).for_each(|at_ms| crashes.store(&report(at_ms, 1)).unwrap());
        let stored_ids: Vec<CrashId> = crashes
            .list()
            .unwrap()
            .reports
            .into_iter()
            .map(|summary| summary.id)
            .collect();
        assert_eq!(stored_ids.len(), CRASHES_PER_NODE_MAX + 1);
        assert_eq!(
            (&stored_ids[0], &stored_ids[1]),
            (&report(0, 2).id, &report(4, 1).id)
        );
    }

    #[test]
    fn a_damaged_file_is_listed_and_other_reports_stay_readable() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = CrashReportDir::in_data_dir(dir.path());
        crashes.store(&report(1, 1)).unwrap();
        crashes.store(&report(2, 1)).unwrap();
        let name = format!("{}.json", report(1, 1).id.as_str());
        fs::write(dir.path().join("crashes").join(&name), "half of").unwrap();
        fs::write(dir.path().join("crashes/README"), "").unwrap();
        let listing = crashes.list().unwrap();
        assert_eq!(
            (listing.damaged_file_names, listing.reports.len()),
            (vec![name], 1)
        );
        assert!(crashes.read(&report(1, 1).id).is_err());
    }

    #[test]
    fn a_report_stays_undelivered_until_it_is_marked_delivered() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = CrashReportDir::in_data_dir(dir.path());
        let stored_report = report(1, 1);
        crashes.store(&stored_report).unwrap();
        crashes.mark_undelivered(&stored_report.id).unwrap();
        assert_eq!(
            crashes.undelivered_ids(),
            std::slice::from_ref(&stored_report.id)
        );
        crashes.mark_delivered(&stored_report.id);
        assert!(crashes.undelivered_ids().is_empty());
    }
}
