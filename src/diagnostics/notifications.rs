//! Passes alarms and other cluster events to the operator's own systems: by [`mail`], to a
//! [`syslog`] server, and through [`snmp`].

pub mod mail;
pub mod snmp;
pub mod syslog;
