//! Encodes control commands with postcard, for peers and for the Raft log. Decoding limits a
//! command's length and nesting depth, because deep nesting would overflow the stack.

use crate::access::audit::Attribution;
use crate::access::audit::record::AuditRecord;
use crate::control::Command;
use ringfort_base::codec::DecodeError;
use ringfort_base::limits::CONTROL_COMMAND_BYTES_MAX;

/// The variant number of [`Command::LegacyAudited`], the audit wrapper that only old logs contain.
const LEGACY_AUDITED_VARIANT: u32 = 13;
/// The variant number of [`Command::Audited`].
const AUDITED_VARIANT: u32 = 39;
/// The variant number of [`Command::IfUnchanged`].
const IF_UNCHANGED_VARIANT: u32 = 45;
/// The maximum number of wrappers (the three variants above) around a command. Forwarding a command
/// to another node adds no wrapper.
const NESTING_DEPTH_MAX: usize = 2;

impl Command {
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_vec(self).unwrap_or_else(|error| {
            // Encoding fails only if `Command` contains a type that postcard cannot represent. Any
            // test would reveal such a bug.
            unreachable!("a command must be representable: {error}")
        })
    }

    /// Decodes untrusted bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > CONTROL_COMMAND_BYTES_MAX || nesting_depth(bytes) > NESTING_DEPTH_MAX {
            return Err(DecodeError::Content);
        }

        match postcard::take_from_bytes(bytes) {
            Ok((command, [])) => Ok(command),
            Ok(_) | Err(_) => Err(DecodeError::Content),
        }
    }
}

/// Counts the wrappers around an encoded command. Stops counting as soon as the limit is exceeded.
fn nesting_depth(bytes: &[u8]) -> usize {
    std::iter::successors(strip_wrapper(bytes), |bytes| strip_wrapper(bytes))
        .take(NESTING_DEPTH_MAX + 1)
        .count()
}

/// Strips the outermost wrapper from an encoded command, and returns the remaining bytes. Returns
/// `None` if the command is not a wrapper or is invalid.
fn strip_wrapper(bytes: &[u8]) -> Option<&[u8]> {
    match postcard::take_from_bytes::<u32>(bytes).ok()? {
        (LEGACY_AUDITED_VARIANT, rest) => {
            let (_, inner) = postcard::take_from_bytes::<(Attribution, String)>(rest).ok()?;
            Some(inner)
        }
        (AUDITED_VARIANT, rest) => {
            let (_, inner) =
                postcard::take_from_bytes::<(Attribution, String, AuditRecord)>(rest).ok()?;
            Some(inner)
        }
        (IF_UNCHANGED_VARIANT, rest) => {
            let (_, inner) = postcard::take_from_bytes::<u64>(rest).ok()?;
            Some(inner)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::access::audit::Attribution;
    use crate::control::Command;
    use ringfort_base::codec::DecodeError;
    use ringfort_base::limits::CONTROL_COMMAND_BYTES_MAX;

    fn legacy_audited(command: Command) -> Command {
        let attribution = Attribution::local("ann", 1);
        Command::LegacyAudited {
            by: attribution,
            audit_text: "notes".into(),
            command: Box::new(command),
        }
    }

    #[test]
    fn commands_round_trip_and_overnested_or_oversized_input_is_rejected() {
        let mut command = Command::AuditOnly;
        for _ in 0..=2 {
            assert_eq!(
                Command::from_bytes(&command.to_bytes()),
                Ok(command.clone())
            );
            command = legacy_audited(command);
        }
        assert_eq!(
            Command::from_bytes(&command.to_bytes()),
            Err(DecodeError::Content)
        );
        let command_bytes = legacy_audited(Command::AuditOnly).to_bytes();
        let (_inner_command_byte, wrapper_bytes) = command_bytes.split_last().unwrap();
        let deeply_nested = wrapper_bytes.repeat(CONTROL_COMMAND_BYTES_MAX / wrapper_bytes.len());
        assert_eq!(
            Command::from_bytes(&deeply_nested),
            Err(DecodeError::Content)
        );
        assert_eq!(
            Command::from_bytes(&[Command::AuditOnly.to_bytes(), vec![0]].concat()),
            Err(DecodeError::Content)
        );
        let oversized = Command::RemoveBucket {
            name: "a".repeat(CONTROL_COMMAND_BYTES_MAX),
        };
        assert_eq!(
            Command::from_bytes(&oversized.to_bytes()),
            Err(DecodeError::Content)
        );
    }

    #[test]
    fn a_conditional_command_counts_towards_the_nesting_limit() {
        let conditional = |command| Command::IfUnchanged {
            digest: u64::MAX,
            command: Box::new(command),
        };
        let at_depth_limit = legacy_audited(conditional(Command::AuditOnly));

        assert_eq!(
            Command::from_bytes(&at_depth_limit.to_bytes()),
            Ok(at_depth_limit.clone())
        );
        assert_eq!(
            Command::from_bytes(&conditional(at_depth_limit).to_bytes()),
            Err(DecodeError::Content)
        );
    }

    #[test]
    fn an_audited_command_counts_towards_the_nesting_limit() {
        let audited = |command| {
            let attribution = Attribution::local("ops", 1);
            Command::Audited {
                by: attribution,
                audit_text: "notes".into(),
                record: Box::default(),
                command: Box::new(command),
            }
        };
        let at_depth_limit = audited(legacy_audited(Command::AuditOnly));

        assert_eq!(
            Command::from_bytes(&at_depth_limit.to_bytes()),
            Ok(at_depth_limit.clone())
        );
        assert_eq!(
            Command::from_bytes(&audited(at_depth_limit).to_bytes()),
            Err(DecodeError::Content)
        );
    }
}
