//! Limits of imports, exports, backups and release files.

use std::time::Duration;

use crate::limits::{RECORD_BYTES_MAX, VALUE_BYTES_MAX};

/// The maximum size of a line of an export: all values of a key together, some of them in base64.
pub const EXPORTED_LINE_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;
/// The maximum size of one import row: a value and its JSON or CSV quoting.
pub const IMPORT_ROW_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// How long the upload of an import may stall. The timeout is longer than for other request bodies,
/// because a database that produces the rows may pause for minutes. That is safe, because the
/// sender is authenticated and allowed to write.
pub const IMPORT_STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// How many bytes of rows an import may have in flight. At this limit, the import waits until the
/// older half is written. With a higher limit, the rows would delay client writes: they could
/// congest a slow link, or queue up at a replica that writes rows one at a time.
pub const IMPORT_IN_FLIGHT_BYTES_MAX: usize = 1024 * 1024;

/// The maximum size of a signed release file, about twenty times the size of a real one.
pub const RELEASE_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// How long a machine must run a new release before its upgrade counts as successful. It is long
/// enough to reveal a leak or an error under load, yet a rolling upgrade of three machines takes
/// only two minutes.
pub const RELEASE_PROBATION: Duration = Duration::from_secs(30);
