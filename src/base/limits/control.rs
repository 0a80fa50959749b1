//! Limits of the control group, which is the Raft group that replicates the cluster's metadata.

use std::time::Duration;

/// The maximum size of one command. It is several times the largest command (the header of an
/// import) with its envelope, and a small part of a control journal segment.
pub const CONTROL_COMMAND_BYTES_MAX: usize = 256 * 1024;
/// The leader's heartbeat interval. The Raft library checks every 1.5 intervals whether a heartbeat
/// is due.
pub const CONTROL_HEARTBEAT: Duration = Duration::from_millis(150);
/// The leader's lease: how long a voter stays loyal after the leader's last message. It spans three
/// heartbeats at the Raft library's actual rate. The voter then waits a random time of up to one
/// more lease before an election, so changes resume about 1.5 s after a leader dies.
pub const CONTROL_LEASE: Duration = Duration::from_millis(750);
/// A leader whose own write is not durable after this long no longer counts as the leader.
pub const CONTROL_STALL_MAX: Duration = Duration::from_secs(2);
/// How long a command waits for a leader with a majority. The command is then refused, so the
/// client learns the reason within two seconds.
pub const CONTROL_TIMEOUT: Duration = Duration::from_millis(1700);
/// How long to wait for a logged command to commit. After that its outcome is unknown.
pub const CONTROL_COMMIT_WAIT: Duration = Duration::from_secs(3);
/// The longest round trip that the timeouts of elections and of gossip allow for.
pub const CONTROL_ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// The lowest throughput to a peer that timeouts allow for, in bytes per second. A 1 Mbit/s link
/// that carries the same entries to two peers gives each over 1.5 times this rate.
pub const CONTROL_THROUGHPUT_MIN: u64 = 32 * 1024;
/// How often a node checks the timers of the control group.
pub const CONTROL_TICK: Duration = Duration::from_millis(50);
/// How often a fault-injection drill polls the file that lists the peer connections to cut
/// (`RINGFORT_TEST_CUT_FILE`). It is short compared with [`CONTROL_LEASE`].
pub const CUT_FILE_EVERY: Duration = Duration::from_millis(100);
