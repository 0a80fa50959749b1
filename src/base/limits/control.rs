//! Limits of the control group and its voters.

use std::time::Duration;

/// Bytes of one command: the largest (the header of an import) and all around it, several times; a small part of what a
/// segment of the control journal holds.
pub const CONTROL_COMMAND_BYTES_MAX: usize = 256 * 1024;
/// Between two heartbeats of the control group's leader, and how long it waits for the answer to one: far above a disk's
/// sync and a site's round trip. The library looks every one and a half of these whether one is due.
pub const CONTROL_HEARTBEAT: Duration = Duration::from_millis(150);
/// How long a voter that heard the leader stands by it: three heartbeats as the library sends them. It waits as long once
/// more at most, by a draw: so changes go on about a second and a half after a leader died.
pub const CONTROL_LEASE: Duration = Duration::from_millis(750);
/// A leader whose own write is not durable for this long does not count as one any more.
pub const CONTROL_STALL_MAX: Duration = Duration::from_secs(2);
/// How long a command waits for a leader with a majority; then it is refused with the reason, within two seconds.
pub const CONTROL_PATIENCE: Duration = Duration::from_millis(1700);
/// How long a command that was logged is waited for; then its outcome is unknown.
pub const CONTROL_COMMIT_WAIT: Duration = Duration::from_secs(3);
/// How often a node looks whether something of the control group is due.
pub const CONTROL_TICK: Duration = Duration::from_millis(50);
/// Between two looks at the file that cuts lanes in a drill (`RINGFORT_TEST_CUT_FILE`): short beside a lease.
pub const CUT_FILE_EVERY: Duration = Duration::from_millis(100);
