//! One node's table of the latest request of each device, grouped by fleet (a named set of
//! devices). The table also keeps hash-based samples of the device ids. Merging the samples of all
//! nodes gives an estimate of the number of distinct devices in the cluster.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Bounds the table's memory. Devices beyond this limit are served as usual, but not listed.
pub const DEVICES_MAX: usize = 2_000_000;
/// A device counts as active for this long after a request.
pub const ACTIVE_WINDOW_S: u32 = 15 * 60;
/// A device is removed from the table after this many days without a request. Only days of node
/// uptime count, so that a wrong clock cannot empty the table.
const IDLE_DAYS_MAX: u8 = 180;
/// The maximum number of devices in a sample. Counts up to this size are exact, and larger counts
/// have a standard error of 3 %.
const SAMPLE_SIZE_MAX: usize = 1024;

/// Why a device's request was refused. This is stored on disk, so variants must be appended and
/// never reordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceRefusal {
    Blocked,
    /// The token has expired, or is invalid for another reason.
    Token,
    RateLimit,
}

/// The latest request of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The time of the request, in Unix seconds.
    pub at_s: u32,
    pub refusal: Option<DeviceRefusal>,
    /// The days of node uptime since the request.
    pub(super) idle_days: u8,
}

impl Contact {
    /// The time of the request, for deciding whether the device is active. Returns 0 if the device
    /// was blocked or its token was refused, so that it never counts as active.
    pub fn admitted_at_s(self) -> u32 {
        if matches!(
            self.refusal,
            Some(DeviceRefusal::Blocked | DeviceRefusal::Token)
        ) {
            0
        } else {
            self.at_s
        }
    }
}

#[derive(Default)]
pub(super) struct ContactTable {
    fleets: BTreeMap<String, FleetTable>,
}

#[derive(Default)]
struct FleetTable {
    contacts: BTreeMap<Box<str>, Contact>,
    all_time_sample: DeviceSample,
    /// The samples for counting active devices: one for each recent period of [`ACTIVE_WINDOW_S`]
    /// seconds, keyed by the period's number. `all_time_sample` is too sparse for this count: it
    /// would probably miss a few active devices among a million.
    recent_samples: BTreeMap<u32, DeviceSample>,
}

/// A sample of devices (a theta sketch). It holds every device whose hash is at most `hash_max`,
/// with the time of its last request. All nodes use the same hash, so a device that uses several
/// nodes is counted once.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeviceSample {
    #[serde(rename = "limit")]
    hash_max: u64,
    at_s_by_hash: BTreeMap<u64, u32>,
}

/// Whether a request at `at_s` is recent enough for its device to count as active.
pub fn is_active(at_s: u32, now_s: u32) -> bool {
    is_within_period(ACTIVE_WINDOW_S, at_s, now_s)
}

/// Whether a request at `at_s` is at most `period_s` old. Returns false for a time far in the
/// future, which can only come from a wrong clock.
pub fn is_within_period(period_s: u32, at_s: u32, now_s: u32) -> bool {
    (now_s.saturating_sub(period_s)..=now_s.saturating_add(ACTIVE_WINDOW_S)).contains(&at_s)
}

/// Returns a sort key for choosing the latest of the request times that different nodes have for
/// one device. A later time ranks higher. A time far in the future ranks lowest, because it comes
/// from a wrong clock.
pub fn recency_rank(at_s: u32, now_s: u32) -> u32 {
    if at_s > now_s.saturating_add(ACTIVE_WINDOW_S) {
        0
    } else {
        at_s
    }
}

fn hash_device(fleet_key: &str, id: &str) -> u64 {
    xxh3_64_with_seed(id.as_bytes(), xxh3_64(fleet_key.as_bytes()))
}

impl ContactTable {
    pub(super) fn len(&self) -> usize {
        self.fleets.values().map(|table| table.contacts.len()).sum()
    }

    pub(super) fn fleet_keys(&self) -> Vec<String> {
        self.fleets.keys().cloned().collect()
    }

    pub(super) fn get(&self, fleet_key: &str, id: &str) -> Option<Contact> {
        self.fleets.get(fleet_key)?.contacts.get(id).copied()
    }

    pub(super) fn insert(&mut self, fleet_key: &str, id: &str, contact: Contact, now_s: u32) {
        if let Some(table) = self.fleets.get_mut(fleet_key)
            && let Some(existing) = table.contacts.get_mut(id)
        {
            *existing = contact;
            table.add_to_samples(hash_device(fleet_key, id), contact, now_s);
        } else if self.len() < DEVICES_MAX {
            let table = self.fleets.entry(fleet_key.to_owned()).or_default();
            table.contacts.insert(id.into(), contact);
            table.add_to_samples(hash_device(fleet_key, id), contact, now_s);
        }
    }

    /// A fleet's devices with an id greater than `after_id`, in order.
    pub(super) fn devices_after(
        &self,
        fleet_key: &str,
        after_id: &str,
    ) -> impl Iterator<Item = (&str, Contact)> + use<'_> {
        let range = (Bound::Excluded(after_id), Bound::Unbounded);
        let contacts = self
            .fleets
            .get(fleet_key)
            .map(|table| table.contacts.range::<str, _>(range));
        contacts
            .into_iter()
            .flatten()
            .map(|(id, contact)| (&**id, *contact))
    }

    /// Adds a day to a device's idle time. Removes the device once that time exceeds
    /// [`IDLE_DAYS_MAX`].
    pub(super) fn add_idle_day(&mut self, fleet_key: &str, id: &str) {
        let Some(table) = self.fleets.get_mut(fleet_key) else {
            return;
        };
        let Some(contact) = table.contacts.get_mut(id) else {
            return;
        };

        contact.idle_days = contact.idle_days.saturating_add(1);
        if contact.idle_days > IDLE_DAYS_MAX {
            self.remove(fleet_key, id);
        }
    }

    pub(super) fn remove(&mut self, fleet_key: &str, id: &str) {
        let Some(table) = self.fleets.get_mut(fleet_key) else {
            return;
        };
        table.contacts.remove(id);
        for sample in table
            .recent_samples
            .values_mut()
            .chain([&mut table.all_time_sample])
        {
            sample.at_s_by_hash.remove(&hash_device(fleet_key, id));
        }
    }

    /// Removes a fleet and returns its rows, so that the caller can free them after unlocking the
    /// table.
    pub(super) fn remove_fleet(&mut self, fleet_key: &str) -> impl Sized + use<> {
        self.fleets.remove(fleet_key)
    }

    pub(super) fn all_time_sample(&self, fleet_key: &str) -> DeviceSample {
        self.fleets
            .get(fleet_key)
            .map(|table| table.all_time_sample.clone())
            .unwrap_or_default()
    }

    /// Returns a sample of the devices that were recently active. It covers whole periods of
    /// `ACTIVE_WINDOW_S` seconds, so some of its devices may no longer be active.
    pub(super) fn recent_sample(&self, fleet_key: &str, now_s: u32) -> DeviceSample {
        let samples_by_period = self
            .fleets
            .get(fleet_key)
            .into_iter()
            .flat_map(|table| &table.recent_samples);
        let recent_samples =
            samples_by_period.filter(|(period, _)| period.abs_diff(now_s / ACTIVE_WINDOW_S) <= 1);
        DeviceSample::union(
            recent_samples.map(|(_, sample)| sample.clone()).collect(),
            now_s,
        )
    }
}

impl FleetTable {
    fn add_to_samples(&mut self, hash: u64, contact: Contact, now_s: u32) {
        self.all_time_sample.insert(hash, contact.at_s);

        let at_s = contact.admitted_at_s();
        if is_active(at_s, now_s) {
            self.recent_samples
                .retain(|period, _| period.abs_diff(now_s / ACTIVE_WINDOW_S) <= 1);
            self.recent_samples
                .entry(at_s / ACTIVE_WINDOW_S)
                .or_default()
                .insert(hash, at_s);
        }
    }
}

impl Default for DeviceSample {
    fn default() -> Self {
        Self {
            hash_max: u64::MAX,
            at_s_by_hash: BTreeMap::new(),
        }
    }
}

impl DeviceSample {
    fn insert(&mut self, hash: u64, at_s: u32) {
        if hash > self.hash_max {
            return;
        }
        self.at_s_by_hash.insert(hash, at_s);
        if self.at_s_by_hash.len() > SAMPLE_SIZE_MAX
            && let Some((greatest_hash, _)) = self.at_s_by_hash.pop_last()
        {
            self.hash_max = greatest_hash - 1;
        }
    }

    pub(super) fn union(samples: Vec<Self>, now_s: u32) -> Self {
        let hash_max = samples
            .iter()
            .map(|sample| sample.hash_max)
            .min()
            .unwrap_or(u64::MAX);
        let mut union = Self {
            hash_max,
            ..Self::default()
        };

        for (hash, at_s) in samples.into_iter().flat_map(|sample| sample.at_s_by_hash) {
            let merged_at_s = union.at_s_by_hash.get(&hash).copied().unwrap_or(0);
            union.insert(hash, merged_at_s.max(recency_rank(at_s, now_s)));
        }
        union
    }

    pub(super) fn is_exact(&self) -> bool {
        self.hash_max == u64::MAX
    }

    /// Estimates the number of devices whose last request time satisfies `predicate`.
    pub(super) fn estimate_count(&self, predicate: impl Fn(u32) -> bool) -> u64 {
        let sampled_count = self
            .at_s_by_hash
            .values()
            .filter(|at_s| predicate(**at_s))
            .count() as u128;
        u64::try_from((sampled_count << 64) / (u128::from(self.hash_max) + 1)).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::{Contact, ContactTable, DeviceSample, IDLE_DAYS_MAX, is_active};

    fn table_with_devices(ids: std::ops::Range<u32>, at_s: u32) -> ContactTable {
        let mut table = ContactTable::default();
        ids.for_each(|id| {
            table.insert(
                "f",
                &id.to_string(),
                Contact {
                    at_s,
                    refusal: None,
                    idle_days: 0,
                },
                at_s,
            )
        });
        table
    }

    fn total_and_active_counts(tables: &[ContactTable]) -> (u64, u64) {
        let all_time_union = DeviceSample::union(
            tables
                .iter()
                .map(|table| table.all_time_sample("f"))
                .collect(),
            5000,
        );
        let recent_union = DeviceSample::union(
            tables
                .iter()
                .map(|table| table.recent_sample("f", 5000))
                .collect(),
            5000,
        );
        (
            all_time_union.estimate_count(|_| true),
            recent_union.estimate_count(|at_s| is_active(at_s, 5000)),
        )
    }

    #[test]
    fn a_few_active_devices_among_many_are_counted_exactly() {
        assert_eq!(
            total_and_active_counts(&[
                table_with_devices(0..100_000, 1),
                table_with_devices(0..10, 5000)
            ])
            .1,
            10
        );
    }

    #[test]
    fn a_device_that_uses_two_nodes_counts_once() {
        assert_eq!(
            total_and_active_counts(&[
                table_with_devices(0..600, 1),
                table_with_devices(400..1000, 5000)
            ]),
            (1000, 600)
        );

        let (total, active) = total_and_active_counts(&[
            table_with_devices(0..30_000, 1),
            table_with_devices(20_000..50_000, 5000),
        ]);
        assert!(total.abs_diff(50_000) < 5000, "{total} {active}");
        assert!(active.abs_diff(30_000) < 3000, "{total} {active}");
    }

    #[test]
    fn future_timestamp_does_not_hide_a_valid_contact() {
        assert_eq!(
            total_and_active_counts(&[
                table_with_devices(0..2, 40_000_000),
                table_with_devices(0..1, 5000)
            ]),
            (2, 1)
        );
    }

    #[test]
    fn an_idle_device_is_forgotten() {
        let mut table = table_with_devices(0..2, 1);
        (0..IDLE_DAYS_MAX).for_each(|_| table.add_idle_day("f", "0"));
        assert_eq!(table.len(), 2);
        table.add_idle_day("f", "0");
        assert_eq!(
            (table.len(), total_and_active_counts(&[table])),
            (1, (1, 0))
        );
    }
}
