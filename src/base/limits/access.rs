//! Limits of names, passwords, sign-in and the audit log.

use std::time::Duration;

/// The maximum size of the name of a token or a user.
pub const NAME_BYTES_MAX: usize = 64;

/// The maximum size of a password. Longer ones would let a client burn processor time in argon2.
pub const PASSWORD_BYTES_MAX: usize = 256;
/// The minimum number of characters in a password (OWASP ASVS 6.2.1).
pub const PASSWORD_CHARS_MIN: usize = 8;

/// How long a browser stays signed in: a working day, with its breaks.
pub const SESSION_TTL: Duration = Duration::from_secs(12 * 3600);

/// The default validity of a sign-in link: enough time to copy the link into a browser.
pub const SIGN_IN_LINK_TTL: Duration = Duration::from_secs(15 * 60);
