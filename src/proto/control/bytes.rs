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
/// How many of the three wrapper commands above may enclose a command. A node that forwards a
/// command adds no wrapper.
const NESTING_MAX: usize = 2;

impl Command {
    pub fn to_bytes(&self) -> Vec<u8> {
        postcard::to_vec(self).unwrap_or_else(|error| {
            // Encoding fails only for a type that postcard cannot represent, and any test would
            // reveal that bug.
            unreachable!("a command must be representable: {error}")
        })
    }

    /// Decodes untrusted bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > CONTROL_COMMAND_BYTES_MAX || nesting_depth(bytes) > NESTING_MAX {
            return Err(DecodeError::Content);
        }

        match postcard::take_from_bytes(bytes) {
            Ok((command, [])) => Ok(command),
            Ok(_) | Err(_) => Err(DecodeError::Content),
        }
    }
}

/// The nesting depth of the encoded command, counted only up to one above the limit.
fn nesting_depth(bytes: &[u8]) -> usize {
    std::iter::successors(inner_command(bytes), |bytes| inner_command(bytes))
        .take(NESTING_MAX + 1)
        .count()
}

/// Returns the bytes of the command that the encoded command wraps. `None` if the encoded command
/// is not a wrapper or is invalid.
fn inner_command(bytes: &[u8]) -> Option<&[u8]> {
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
        let by = Attribution::local("ann", 1);
        Command::LegacyAudited {
            by,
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
        let wrapped_bytes = legacy_audited(Command::AuditOnly).to_bytes();
        let (_note, wrapper_bytes) = wrapped_bytes.split_last().unwrap();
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
        let deepest = legacy_audited(conditional(Command::AuditOnly));

        assert_eq!(
            Command::from_bytes(&deepest.to_bytes()),
            Ok(deepest.clone())
        );
        assert_eq!(
            Command::from_bytes(&conditional(deepest).to_bytes()),
            Err(DecodeError::Content)
        );
    }

    #[test]
    fn an_audited_command_counts_towards_the_nesting_limit() {
        let audited = |command| {
            let by = Attribution::local("ops", 1);
            Command::Audited {
                by,
                audit_text: "notes".into(),
                record: Box::default(),
                command: Box::new(command),
            }
        };
        let deepest = audited(legacy_audited(Command::AuditOnly));

        assert_eq!(
            Command::from_bytes(&deepest.to_bytes()),
            Ok(deepest.clone())
        );
        assert_eq!(
            Command::from_bytes(&audited(deepest).to_bytes()),
            Err(DecodeError::Content)
        );
    }
}
