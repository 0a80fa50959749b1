//! Stores the crash reports of this node and its peers as `crashes/ID.json`, each written
//! atomically and durably. Count and bytes are bounded for each node, and the oldest go first.
//! `ID.todo` marks a report that peers still need. Reports stay outside the key-value store,
//! because that may be what failed.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use crate::data_dir;
use ringfort_base::id::NodeId;
use ringfort_base::limits::{CRASH_BYTES_MAX, CRASH_BYTES_PER_NODE_MAX};
use ringfort_base::time::{self, WallTime};
use ringfort_observe::crash::{CrashId, Kind, Report, Short};

/// Reports per node that each machine keeps: enough for a bad week.
pub const CRASHES_PER_NODE_MAX: usize = 50;
/// Nodes whose reports are kept: the largest cluster, plus as many removed nodes.
const CRASH_NODES_MAX: usize = 128;

const REPORT: &str = "json";
const TODO: &str = "todo";

/// The directory of reports. Several processes may use it at once.
#[derive(Debug, Clone)]
pub struct Crashes {
    dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listing {
    /// Reports, oldest first.
    pub reports: Vec<Short>,
    /// Names of files that cannot be read as reports.
    pub damaged: Vec<String>,
    /// The deadline passed, so the oldest reports are missing.
    pub cut: bool,
}

impl Crashes {
    pub fn of(data: &Path) -> Self {
        Self {
            dir: data.join("crashes"),
        }
    }

    fn path(&self, id: &CrashId, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", id.as_str()))
    }

    /// Stores a report, removing the node's oldest ones to make room. A stored report is replaced
    /// only by one with more repeats. Fails with `QuotaExceeded` if there are reports of too many
    /// nodes.
    pub fn keep(&self, report: &Report) -> io::Result<()> {
        let path = self.path(&report.id, REPORT);
        if path.exists() {
            let is_newer = report.repeats > 0
                && self
                    .read(&report.id)?
                    .is_none_or(|stored| stored.repeats < report.repeats);
            if is_newer {
                data_dir::write_whole(&path, &report.encode())?;
            }
            return Ok(());
        }

        data_dir::make(&self.dir)?;
        let bytes = report.encode();
        if report.kind == Kind::App {
            self.limit_reports_of_app(report.node)?;
        }
        self.make_room(report.node, bytes.len() as u64)?;
        data_dir::write_whole(&path, &bytes)
    }

    /// Limits the app to half of a node's reports, so that it cannot push the node's own ones out.
    fn limit_reports_of_app(&self, node: NodeId) -> io::Result<()> {
        let is_of_app = |id: &CrashId| {
            id.node() == node
                && matches!(
                    self.read(id),
                    Ok(Some(Report {
                        kind: Kind::App,
                        ..
                    }))
                )
        };
        let newest_first = self.names(REPORT)?.into_iter().rev().filter(is_of_app);

        for old in newest_first.skip(CRASHES_PER_NODE_MAX / 2 - 1) {
            fs::remove_file(self.path(&old, REPORT))?;
            self.delivered(&old);
        }
        Ok(())
    }

    fn make_room(&self, node: NodeId, bytes: u64) -> io::Result<()> {
        let all = self.names(REPORT)?;
        let nodes: BTreeSet<NodeId> = all.iter().map(CrashId::node).collect();
        if !nodes.contains(&node) && nodes.len() >= CRASH_NODES_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }

        let size =
            |id: &CrashId| fs::metadata(self.path(id, REPORT)).map_or(0, |metadata| metadata.len());
        let mut of_node: Vec<(CrashId, u64)> = all
            .into_iter()
            .filter(|id| id.node() == node)
            .map(|id| (id.clone(), size(&id)))
            .collect();
        of_node.reverse();

        let mut total = bytes + of_node.iter().map(|(_, size)| size).sum::<u64>();
        while of_node.len() >= CRASHES_PER_NODE_MAX || total > CRASH_BYTES_PER_NODE_MAX {
            let Some((oldest, size)) = of_node.pop() else {
                break;
            };
            fs::remove_file(self.path(&oldest, REPORT))?;
            self.delivered(&oldest);
            total -= size;
        }
        Ok(())
    }

    pub fn bytes_of(&self, node: NodeId) -> u64 {
        let of_node = self
            .names(REPORT)
            .unwrap_or_default()
            .into_iter()
            .filter(|id| id.node() == node);
        of_node
            .filter_map(|id| fs::metadata(self.path(&id, REPORT)).ok())
            .map(|metadata| metadata.len())
            .sum()
    }

    /// Marks a report as still to be sent to peers.
    pub fn to_deliver(&self, id: &CrashId) -> io::Result<()> {
        data_dir::write_whole(&self.path(id, TODO), b"")
    }

    /// Removes the mark of [`Self::to_deliver`]. If that fails, the report is sent again, which is
    /// harmless.
    pub fn delivered(&self, id: &CrashId) {
        let _missing = fs::remove_file(self.path(id, TODO));
    }

    /// Returns the reports that peers still need, oldest first.
    pub fn undelivered(&self) -> Vec<CrashId> {
        self.names(TODO).unwrap_or_default()
    }

    /// Fails with `InvalidData` if the file is damaged.
    pub fn read(&self, id: &CrashId) -> io::Result<Option<Report>> {
        let file = match fs::File::open(self.path(id, REPORT)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };

        let mut bytes = Vec::new();
        file.take(CRASH_BYTES_MAX as u64 + 1)
            .read_to_end(&mut bytes)?;
        let report = Report::parse(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Some(report))
    }

    pub fn list(&self) -> io::Result<Listing> {
        self.find(&|_any| true, None)
    }

    /// Returns the readable reports that were made since `since_ms`. It opens no older file.
    pub fn made_since(&self, since_ms: u64) -> io::Result<Vec<Short>> {
        let recent = self
            .names(REPORT)?
            .into_iter()
            .filter(|id| id.made_ms() >= since_ms);
        Ok(recent
            .filter_map(|id| Some(self.read(&id).ok()??.short()))
            .collect())
    }

    /// The reports that `matches` accepts, searched from the newest until the deadline.
    pub fn find(
        &self,
        matches: &dyn Fn(&Report) -> bool,
        deadline: Option<Instant>,
    ) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for id in self.names(REPORT)?.into_iter().rev() {
            if deadline.is_some_and(|deadline| time::mono() >= deadline) {
                listing.cut = true;
                break;
            }
            match self.read(&id) {
                Ok(Some(report)) if matches(&report) => listing.reports.push(report.short()),
                // The report does not match, or another process has removed it.
                Ok(_) => {}
                Err(_damaged) => listing.damaged.push(format!("{}.{REPORT}", id.as_str())),
            }
        }

        listing.reports.reverse();
        listing.damaged.reverse();
        Ok(listing)
    }

    fn names(&self, extension: &str) -> io::Result<Vec<CrashId>> {
        let files = match fs::read_dir(&self.dir) {
            Ok(files) => files,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };

        let mut names = Vec::new();
        for file in files {
            let name = file?.file_name();
            let id = name
                .to_str()
                .and_then(|name| name.strip_suffix(extension)?.strip_suffix('.'));
            names.extend(id.and_then(CrashId::parse));
        }

        let now_ms = WallTime::now().as_millis();
        names.sort_by_cached_key(|id| id.rank(now_ms));
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{CRASHES_PER_NODE_MAX, Crashes};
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
        .finish()
    }

    #[test]
    fn reports_of_the_app_do_not_push_out_those_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = Crashes::of(dir.path());
        crashes.keep(&report(1, 1)).unwrap();
        (2..60).for_each(|at_ms| {
            crashes
                .keep(&Report {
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
    fn a_report_is_kept_once_and_read_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = Crashes::of(dir.path());
        assert!(
            crashes.list().unwrap().reports.is_empty(),
            "before there is a directory"
        );
        let one = report(2, 1);
        let other = report(1, 2);
        [&one, &other, &one]
            .into_iter()
            .for_each(|report| crashes.keep(report).unwrap());
        assert_eq!(
            crashes.list().unwrap().reports,
            [other.short(), one.short()]
        );
        assert_eq!(crashes.read(&one.id).unwrap(), Some(one));
        assert_eq!(crashes.read(&report(3, 1).id).unwrap(), None);
    }

    #[test]
    fn the_oldest_of_a_node_make_room_and_no_other_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = Crashes::of(dir.path());
        crashes.keep(&report(0, 2)).unwrap();
        let count = CRASHES_PER_NODE_MAX as u64 + 3;
        (1..=count).for_each(|at_ms| crashes.keep(&report(at_ms, 1)).unwrap());
        let kept: Vec<CrashId> = crashes
            .list()
            .unwrap()
            .reports
            .into_iter()
            .map(|short| short.id)
            .collect();
        assert_eq!(kept.len(), CRASHES_PER_NODE_MAX + 1);
        assert_eq!((&kept[0], &kept[1]), (&report(0, 2).id, &report(4, 1).id));
    }

    #[test]
    fn a_damaged_file_is_named_and_harms_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = Crashes::of(dir.path());
        crashes.keep(&report(1, 1)).unwrap();
        crashes.keep(&report(2, 1)).unwrap();
        let name = format!("{}.json", report(1, 1).id.as_str());
        fs::write(dir.path().join("crashes").join(&name), "half of").unwrap();
        fs::write(dir.path().join("crashes/README"), "").unwrap();
        let listing = crashes.list().unwrap();
        assert_eq!((listing.damaged, listing.reports.len()), (vec![name], 1));
        assert!(crashes.read(&report(1, 1).id).is_err());
    }

    #[test]
    fn what_is_to_be_delivered_is_remembered_until_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let crashes = Crashes::of(dir.path());
        let one = report(1, 1);
        crashes.keep(&one).unwrap();
        crashes.to_deliver(&one.id).unwrap();
        assert_eq!(crashes.undelivered(), std::slice::from_ref(&one.id));
        crashes.delivered(&one.id);
        assert!(crashes.undelivered().is_empty());
    }
}
