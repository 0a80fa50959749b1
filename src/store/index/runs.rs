//! The file `runs` keeps a restarted index from reusing sequence numbers that an incremental backup
//! has already seen. A *run* is the time from opening the index to closing it. A backup's cursor
//! holds a *position*: a run's id and a sequence number. See [`Runs`] for the rules.
//!
//! The file is created when the first position is issued.

use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;

use crate::data_dir;
use ringfort_base::{codec, rng};
use ringfort_proto::kv::increment::{Position, Runs};

const FILE_NAME: &str = "runs";
const VERSION: u8 = 1;

pub(super) struct RunsFile {
    path: PathBuf,
    run_id: u64,
    runs: Mutex<Runs>,
    /// Serializes the writes of the file, so that readers of `runs` never wait for the disk.
    write_lock: Mutex<()>,
}

impl RunsFile {
    /// Starts a new run. An unreadable file counts as missing. That is safe: all earlier positions
    /// are then unknown, so the next incremental backup lists every key.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE_NAME);
        let runs = match fs::read(&path) {
            Ok(bytes) => codec::decode_checked(VERSION, FILE_NAME.as_bytes(), &bytes)
                .map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Runs::default()),
            Err(error) => Err(error),
        };
        let runs = runs.unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "a file is unreadable; the next backup compares all keys");
            Runs::default()
        });

        Ok(Self {
            path,
            run_id: rng::nonzero_u64()?,
            runs: Mutex::new(runs),
            write_lock: Mutex::new(()),
        })
    }

    pub fn runs(&self) -> Runs {
        self.runs.lock().clone()
    }

    /// Returns the position of `seqno` in this run. May write and sync the file.
    pub fn issue(&self, seqno: u64) -> io::Result<Position> {
        let position = Position {
            run: self.run_id,
            seqno,
        };

        let _write_guard = self.write_lock.lock();
        if let Some(runs) = self.runs().with_reservation_for(position) {
            let bytes = codec::encode_checked(VERSION, FILE_NAME.as_bytes(), &runs);
            data_dir::write_atomically(&self.path, &bytes)?;
            *self.runs.lock() = runs;
        }
        Ok(position)
    }
}
