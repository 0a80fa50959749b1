//! Limits of names, passwords, sign-in and the audit log.

use std::time::Duration;

/// Bytes in the name of a token or a user.
pub const NAME_BYTES_MAX: usize = 64;

/// Bytes in a password: above this argon2 would be a way to burn processor time.
pub const PASSWORD_BYTES_MAX: usize = 256;
/// Characters in a password, at least (ASVS 6.2.1).
pub const PASSWORD_CHARS_MIN: usize = 8;

/// How long a browser stays signed in: a working day, with its breaks.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);
/// Sessions of one user; the oldest ends when another begins. Enough for every browser of a person.
pub const USER_SESSIONS_MAX: usize = 16;

/// One-time sign-in links that wait to be used; each is asked for by an admin.
pub const SIGN_IN_LINKS_MAX: usize = 64;
/// How long a sign-in link is good where nothing else is asked for: time to carry it to a browser.
pub const SIGN_IN_LINK_TTL: Duration = Duration::from_secs(15 * 60);
/// The longest that may be asked for.
pub const SIGN_IN_LINK_TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Passwords hashed at once: each takes 19 MiB and a processor for tens of milliseconds.
pub const PASSWORD_HASHES_MAX: usize = 2;
/// Further ones that wait for their turn, about a second of work; the next is answered 503. More than an address has
/// free attempts, so that no single one fills it.
pub const PASSWORD_HASHES_WAITING_MAX: usize = 32;

/// Failed sign-ins of one account from one address before each costs a wait: typing mistakes are free.
pub const SIGN_IN_FREE_PER_ACCOUNT: u32 = 5;
/// The longest wait for one account from one address: about 300 guesses a day.
pub const SIGN_IN_WAIT_PER_ACCOUNT_MAX: Duration = Duration::from_secs(300);
/// Failed sign-ins of one address before each costs a wait: several people may share it.
pub const SIGN_IN_FREE_PER_ADDRESS: u32 = 20;
/// The longest wait of one address: others behind it must get a turn.
pub const SIGN_IN_WAIT_PER_ADDRESS_MAX: Duration = Duration::from_secs(60);
/// The first wait; each further failure doubles it.
pub const SIGN_IN_WAIT_FIRST: Duration = Duration::from_secs(1);
/// Failures are forgotten after this much quiet: longer than any wait.
pub const SIGN_IN_FORGET: Duration = Duration::from_secs(1800);
/// Accounts and addresses remembered for it, about 2 MiB; beyond it the one not seen for longest is forgotten.
pub const SIGN_IN_RECORDS_MAX: usize = 20_000;

/// Lines of the log about refused callers within [`LOG_REFUSALS_EVERY`]; the next one counts the rest.
pub const LOG_REFUSALS_MAX: u32 = 10;
/// See [`LOG_REFUSALS_MAX`].
pub const LOG_REFUSALS_EVERY: Duration = Duration::from_secs(60);

/// Entries that are kept of each chain of the audit, about 3 MiB on every node; older ones are in backups, and in the
/// logs as long as those are kept.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;
/// Entries of one page of the audit.
pub const AUDIT_PAGE_MAX: usize = 1000;
/// At most one entry a minute tells of the failed sign-ins of one account from one address; the next counts the rest.
pub const AUDIT_FAILURES_EVERY: Duration = Duration::from_secs(60);
/// Accounts and addresses told apart in that; the others count together, so that nobody floods the audit.
pub const AUDIT_FAILURES_APART_MAX: usize = 8;
