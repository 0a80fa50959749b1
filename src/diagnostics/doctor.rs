//! Implements `ringfort doctor` for a running node: reads and verifies all stored data, and reports
//! what is damaged. [`offline`] does the same for a stopped node.

use std::ops::ControlFlow;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::alarms::Alarms;
use crate::doctor::losses::Loss;
use ringfort_base::id::{BucketId, PartitionId};
use ringfort_kv::Keys;
use ringfort_proto::alarm_code::Code;
use ringfort_proto::control::State;
use ringfort_proto::kv::key::IndexKey;
use ringfort_proto::kv::object::Object;
use ringfort_runtime::admission::Permits;
use ringfort_runtime::control::Control;
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::{Runtime, worker};
use ringfort_store::gaps::Gap;
use ringfort_store::partition::open::DiskStore;

pub mod losses;
pub mod offline;
pub mod repair;

/// At most this many damaged keys are listed by name. Further keys are only counted.
const LISTED_KEYS_MAX: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CheckVerdict {
    Ok,
    /// The checked part works, but needs attention.
    Warn,
    /// The checked part does not work.
    Fail,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Check {
    pub name: String,
    pub verdict: CheckVerdict,
    /// What was found, and what to do.
    pub detail: String,
}

impl Check {
    fn new(name: &str, verdict: CheckVerdict, detail: String) -> Self {
        Self {
            name: name.to_owned(),
            verdict,
            detail,
        }
    }

    pub fn ok(name: &'static str, detail: impl Into<String>) -> Self {
        Self::new(name, CheckVerdict::Ok, detail.into())
    }

    pub fn warn(name: &'static str, detail: impl Into<String>) -> Self {
        Self::new(name, CheckVerdict::Warn, detail.into())
    }

    pub(crate) fn fail(name: &'static str, detail: impl Into<String>) -> Self {
        Self::new(name, CheckVerdict::Fail, detail.into())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DamagedKey {
    /// The bucket's name, or `#ID` if the name is unknown.
    pub bucket: String,
    /// The key, with unprintable bytes escaped.
    pub key: String,
    pub reason: String,
}

/// The result of checking a node's stored data.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Examination {
    /// The checks, in the order in which they ran.
    pub checks: Vec<Check>,
    /// Up to 100 of the keys whose reads fail with the error `corrupt`.
    pub damaged: Vec<DamagedKey>,
}

impl Examination {
    /// Returns the worst verdict of all checks.
    pub fn verdict(&self) -> CheckVerdict {
        let has_verdict = |verdict| self.checks.iter().any(|check| check.verdict == verdict);
        if has_verdict(CheckVerdict::Fail) {
            CheckVerdict::Fail
        } else if has_verdict(CheckVerdict::Warn) {
            CheckVerdict::Warn
        } else {
            CheckVerdict::Ok
        }
    }
}

/// Counts the damaged objects during a scan, and lists their keys.
#[derive(Default)]
struct DamageTally {
    object_count: u64,
    damaged_count: u64,
    listed_keys: Vec<DamagedKey>,
    /// Descriptions of the parts of the store that could not be read at all.
    unreadable_parts: Vec<String>,
}

impl DamageTally {
    fn check_object(&mut self, state: &State, index_key: &[u8], bytes: &[u8]) {
        self.object_count += 1;
        let result = match IndexKey::parse(index_key) {
            None => Err("it is filed under a partition that is not its own".to_owned()),
            Some(index_key) => Object::decode(&index_key, bytes)
                .map(|_| ())
                .map_err(|error| error.to_string()),
        };

        if let Err(reason) = result {
            self.damaged_count += 1;
            if self.listed_keys.len() < LISTED_KEYS_MAX {
                self.listed_keys.push(DamagedKey {
                    bucket: bucket_name(state, index_key),
                    key: user_key(index_key),
                    reason,
                });
            }
        }
    }

    fn add_gaps(&mut self, state: &State, gaps: &[Gap]) {
        self.unreadable_parts
            .extend(Loss::of_gaps(state, gaps).iter().map(Loss::to_string));

        // A gap is a range of lost keys, and `Loss::of_gaps` reports only those in known buckets.
        // If the cluster's configuration is damaged, no buckets are known, so add a general note.
        if state.buckets.is_empty() && !gaps.is_empty() {
            self.unreadable_parts
                .push("keys of unknown buckets".to_owned());
        }
    }

    fn into_check(self) -> (Check, Vec<DamagedKey>) {
        let Self {
            object_count,
            damaged_count,
            listed_keys,
            unreadable_parts,
        } = self;
        let check = if !unreadable_parts.is_empty() {
            Check::fail(
                "objects",
                format!(
                    "{object_count} objects read, {damaged_count} damaged; this cannot be read: {}. Such keys answer `corrupt`. \
                     In a cluster they are refilled. Alone, restore their buckets from a backup, or give them up with \
                     `ringfort doctor --accept-loss`.",
                    unreadable_parts.join("; ")
                ),
            )
        } else if damaged_count > 0 {
            Check::fail(
                "objects",
                format!(
                    "{damaged_count} of {object_count} objects are damaged and answer `corrupt`. In a cluster they are refilled. \
                     Alone, restore their buckets from a backup, or give them up with `ringfort doctor --accept-loss`."
                ),
            )
        } else {
            Check::ok("objects", format!("{object_count} objects read, all whole"))
        };
        (check, listed_keys)
    }
}

/// Returns the name of the bucket that `index_key` (an object's key in the store) belongs to, or
/// `#ID` if the name is unknown.
fn bucket_name(state: &State, index_key: &[u8]) -> String {
    let bucket_id = index_key
        .get(1..5)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes)
        .unwrap_or_default();

    match state
        .buckets
        .iter()
        .find(|(_, bucket)| bucket.id == BucketId(bucket_id))
    {
        Some((name, _)) => name.clone(),
        None => format!("#{bucket_id}"),
    }
}

/// Returns the client's key within an index key, with unprintable bytes escaped. The first five
/// bytes of an index key are the partition and the bucket id.
fn user_key(index_key: &[u8]) -> String {
    index_key
        .get(5..)
        .unwrap_or_default()
        .escape_ascii()
        .to_string()
}

/// Checks everything that a running node stores.
pub struct Doctor {
    control: Arc<Control>,
    disk: Arc<DataDisk>,
    permits: Arc<Permits>,
    store: Arc<DiskStore>,
    kv: Keys,
    alarms: Arc<Alarms>,
}

impl Doctor {
    pub fn new(runtime: &Runtime, kv: Keys, alarms: Arc<Alarms>) -> Self {
        Self {
            control: runtime.control.clone(),
            disk: runtime.disk.clone(),
            permits: runtime.permits.clone(),
            store: runtime.store.clone(),
            kv,
            alarms,
        }
    }

    /// Reads and checks everything stored. Damage is part of the result, not an error.
    pub async fn examine(self: &Arc<Self>) -> Result<Examination, NodeError> {
        let permit = self.permits.acquire_long_job()?;
        let this = self.clone();
        worker::run_blocking("examining the store", move || {
            let _permit = permit;
            // Wait until the index has applied the writes in the journal. If the index has failed,
            // ignore the error and examine what the index already contains.
            let _wait_result = this.kv.wait_for_index_to_catch_up();

            let state = this.control.state();
            let mut tally = DamageTally::default();
            tally.add_gaps(&state, &this.store.gaps().all());
            for partition in PartitionId::all() {
                let result = this
                    .store
                    .scan_partition_raw(partition, &mut |index_key, bytes| {
                        tally.check_object(&state, index_key, bytes);
                        ControlFlow::Continue(())
                    });
                if let Err(error) = result {
                    tally
                        .unreadable_parts
                        .push(format!("partition {partition} from some key on ({error})"));
                }
            }

            let (objects_check, damaged_keys) = tally.into_check();
            let alarms = this.alarms.local_alarms();
            let space_check = match alarms.iter().find(|alarm| alarm.code == Code::DiskFull) {
                Some(alarm) => Check::fail("disk", alarm.text.clone()),
                None => Check::ok(
                    "disk",
                    format!(
                        "{} MiB free",
                        this.disk.space().map_or(0, |space| space.free_bytes) >> 20
                    ),
                ),
            };
            let other_alarms = alarms.iter().filter(|alarm| alarm.code != Code::DiskFull);

            let mut checks = vec![
                Check::ok("journal", "open and taking writes"),
                space_check,
                objects_check,
            ];
            checks.extend(other_alarms.map(|alarm| Check::warn("alarm", alarm.text.clone())));
            Ok(Examination {
                checks,
                damaged: damaged_keys,
            })
        })
        .await
    }
}
