//! Access control: scopes, rights, device fleets, passwords, throttling, certificates and the audit
//! log.

pub mod audit;
pub mod certificate;
pub mod fleet;
pub mod password;
pub mod rights;
pub mod scope;
pub mod throttle;
