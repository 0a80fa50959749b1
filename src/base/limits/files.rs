//! Limits of imports, exports, backups and release files.

use std::time::Duration;

use crate::limits::{RECORD_BYTES_MAX, VALUE_BYTES_MAX};

/// The maximum size of a line of an export: all values of a key together, some of them in base64.
pub const EXPORTED_LINE_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;
/// The maximum size of one import row: a value and its JSON or CSV quoting.
pub const IMPORT_ROW_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// How long the upload of an import may stall. A database that produces it may pause for minutes.
/// The wait is acceptable because, unlike with other bodies, the sender is known and is allowed to
/// write.
pub const IMPORT_STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Bytes of rows that an import starts before it waits for the older half of them. More would hold
/// up the writes of devices on a slow link, and fill the lane to an owner that takes each row
/// singly.
pub const IMPORT_BYTES_IN_FLIGHT: usize = 1024 * 1024;

/// The maximum size of a signed release. An actual release takes a twentieth of this.
pub const RELEASE_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// How long a new release is watched before it is approved. A leak or an error under load shows
/// within this time, and three machines still update in two minutes.
pub const PROBATION: Duration = Duration::from_secs(30);
