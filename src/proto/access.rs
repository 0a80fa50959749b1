//! The access rules cover scopes, rights, passwords, throttling, certificates and the audit log.

pub mod audit;
pub mod certificate;
pub mod credential;
pub mod fleet;
pub mod maker;
pub mod password;
pub mod rights;
pub mod scope;
pub mod sign_on;
pub mod throttle;
