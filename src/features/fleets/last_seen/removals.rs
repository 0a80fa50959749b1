//! Lists the devices that were removed from the last-seen table since its last save. That table
//! holds the latest request of each device, and may have millions of rows. The list has its own
//! small file, so a removal is durable without saving the whole table.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};

use ringfort_base::codec;
use ringfort_store::data_dir;

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_CONTEXT: &[u8] = b"removed devices";

pub(super) struct Removals {
    path: PathBuf,
    /// One `(fleet key, device id)` per removal, oldest first. A fleet key identifies a fleet (a
    /// group of devices) in the last-seen table.
    devices: Vec<(String, String)>,
    is_file_damaged: bool,
}

impl Removals {
    /// Reads the file. The list is used only for diagnostics, so an error does not stop the node.
    pub(super) fn open(path: PathBuf) -> Self {
        let read_result = match fs::read(&path) {
            Ok(bytes) => codec::decode_checked(FORMAT_VERSION, CHECKSUM_CONTEXT, &bytes)
                .map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };

        let is_file_damaged = read_result.is_err();
        let devices = read_result.unwrap_or_else(|error| {
            tracing::warn!(%error, "recently removed devices may be listed again");
            Vec::new()
        });
        Self {
            path,
            devices,
            is_file_damaged,
        }
    }

    /// Whether the removals file is non-empty or damaged. Only a save of the last-seen table resets
    /// that file.
    pub(super) fn needs_table_save(&self) -> bool {
        self.is_file_damaged || !self.devices.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.devices.len()
    }

    pub(super) fn ids_in_fleet(&self, fleet_key: &str) -> BTreeSet<&str> {
        let fleet_devices = self.devices.iter().filter(|(key, _)| key == fleet_key);
        fleet_devices.map(|(_, id)| id.as_str()).collect()
    }

    /// Records a removal durably.
    pub(super) fn add(&mut self, fleet_key: &str, id: &str) -> io::Result<()> {
        let mut devices = self.devices.clone();
        devices.push((fleet_key.to_owned(), id.to_owned()));
        self.write_to_disk(devices)
    }

    /// Drops the oldest `count` removals. Call this once a saved table no longer contains those
    /// devices.
    pub(super) fn drop_oldest(&mut self, count: usize) -> io::Result<()> {
        if count == 0 && !self.is_file_damaged {
            return Ok(());
        }
        self.write_to_disk(self.devices.iter().skip(count).cloned().collect())
    }

    fn write_to_disk(&mut self, devices: Vec<(String, String)>) -> io::Result<()> {
        data_dir::write_atomically(
            &self.path,
            &codec::encode_checked(FORMAT_VERSION, CHECKSUM_CONTEXT, &devices),
        )?;
        self.devices = devices;
        self.is_file_damaged = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Removals, codec};

    #[test]
    fn removal_during_a_save_is_retained_and_matches_golden_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("removed");
        let mut removals = Removals::open(path.clone());
        removals.add("meters", "m-1").unwrap();

        let saved_count = removals.len();
        removals.add("meters", "m-2").unwrap();
        removals.drop_oldest(saved_count).unwrap();

        assert_eq!(
            codec::hex(&std::fs::read(&path).unwrap()),
            "0101066d6574657273036d2d32d2b1036d"
        );
        assert_eq!(Removals::open(path).ids_in_fleet("meters"), ["m-2"].into());
    }

    #[test]
    fn a_damaged_file_is_replaced_by_the_next_save() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("removed");
        std::fs::write(&path, "damage").unwrap();
        let mut removals = Removals::open(path.clone());
        assert!(removals.needs_table_save());

        removals.drop_oldest(0).unwrap();

        assert!(!Removals::open(path).needs_table_save());
    }
}
