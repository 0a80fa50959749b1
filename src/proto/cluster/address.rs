//! The syntax of a node's address.

/// The longest DNS name with a port, plus room for brackets and an IPv6 zone.
pub(crate) const NODE_ADDRESS_BYTES_MAX: usize = 270;

/// Whether `text` has the syntax `host:port`. The host is not resolved.
pub fn is_host_and_port(text: &str) -> bool {
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | ':' | '[' | ']' | '%');
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };

    text.len() <= NODE_ADDRESS_BYTES_MAX
        && text.chars().all(is_allowed)
        && !host.is_empty()
        && port.parse::<u16>().is_ok_and(|port| port > 0)
}
