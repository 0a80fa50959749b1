//! Limits of files that come and go: imports, exports, backups.

use std::time::Duration;

use crate::limits::{RECORD_BYTES_MAX, ROWS_MAX, VALUE_BYTES_MAX};

/// Entries of an export that are looked for at a time on this node: so many that each partition is entered seldom, so few
/// that they take some MiB at most.
pub const EXPORT_AHEAD: usize = 4 * ROWS_MAX;
/// How often a node looks whether a backup is due.
pub const BACKUP_TICK: Duration = Duration::from_secs(60);
/// Bytes of a line of an export: all values of a key together, some of them in base64.
pub const EXPORTED_LINE_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;
/// Bytes of one import row: a value and its JSON or CSV quoting.
pub const IMPORT_ROW_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// How long the file of an import may rest on its way: a database that writes it may think for minutes. Its sender is known
/// and may write, unlike that of other bodies.
pub const IMPORT_STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Columns of an imported CSV file.
pub const IMPORT_COLUMNS_MAX: usize = 1024;
/// Bytes of their names together: the header is control state, which every node holds whole in memory.
pub const IMPORT_HEADER_BYTES_MAX: usize = 64 * 1024;
/// Bytes of rows that an import starts before it waits for the older half of them. More would hold up the writes of devices
/// on a slow link, and fill the lane to an owner that takes each row singly.
pub const IMPORT_BYTES_IN_FLIGHT: usize = 1024 * 1024;
/// What a row counts beside its value.
pub const IMPORT_ROW_WEIGHT: usize = 1024;
/// The same for a row that sends messages of its own: 512 of those leave room for the calls of devices.
pub const IMPORT_TASK_WEIGHT: usize = IMPORT_BYTES_IN_FLIGHT / 512;
/// Columns of a CSV export: those of the largest sheet of a spreadsheet.
pub const EXPORT_COLUMNS_MAX: usize = 16_384;
/// Errors an import lists; further ones are only counted.
pub const IMPORT_ERRORS_MAX: usize = 100;

/// Bytes of a signed release: ours has a twentieth.
pub const RELEASE_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Bytes of a release that one machine gives another at a time.
pub const RELEASE_PIECE_BYTES: u64 = 1024 * 1024;
/// How long a new release is watched before it counts: a leak or an error under load shows within it, and three machines are
/// updated in two minutes.
pub const PROBATION: Duration = Duration::from_secs(30);
/// How long the way back stays open where nobody finishes an update.
pub const ROLLBACK_OPEN: Duration = Duration::from_secs(7 * 24 * 3600);
