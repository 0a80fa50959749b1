//! Prompts the user for a confirmation, or for a secret, which is not echoed. Without a terminal,
//! `ask_new_password` reads the first line of standard input, and `confirm` succeeds without
//! asking.

use std::io;
use std::io::{IsTerminal, Read};

use rustix::termios;
use rustix::termios::{LocalModes, OptionalActions, Termios};

use crate::output;
use crate::output::{CommandResult, Failure};
use ringfort_base::exit::Exit;

const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;
const CTRL_U: u8 = 21;
const BACKSPACE_CODES: [u8; 2] = [8, 127];

/// Prompts for a new password. At a terminal, the user must type the password twice.
///
/// # Errors
/// Fails if the two entries differ, the user cancels, or the input cannot be read.
pub fn ask_new_password() -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        let line = read_line("standard input")?;
        return Ok(line.trim_end_matches(['\n', '\r']).to_owned());
    }

    let password = read_hidden_line("password (it is not shown): ")?;
    if read_hidden_line("the same again: ")? == password {
        return Ok(password);
    }
    Err(Failure::bad_data("the two differ; nothing was changed"))
}

/// Whether both standard input and standard error are terminals, so that a user can see a prompt
/// and respond.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && output::stderr_is_terminal()
}

/// Shows `warning`, and requires the user to type `confirmation_phrase` before an irreversible
/// action. Without a terminal, succeeds immediately, so that scripts are not blocked.
///
/// # Errors
/// Fails if the user types anything else.
pub fn confirm(warning: &str, confirmation_phrase: &str) -> CommandResult {
    if !is_interactive() {
        return Ok(());
    }

    output::print_prompt(format_args!(
        "{warning}\nType `{confirmation_phrase}` to go on: "
    ));
    require_confirmation(confirmation_phrase, "the terminal")
}

/// Reads a line from standard input, and fails unless the line equals `confirmation_phrase`.
/// `input_name` names the input in error messages.
pub(crate) fn require_confirmation(confirmation_phrase: &str, input_name: &str) -> CommandResult {
    if read_line(input_name)?.trim() == confirmation_phrase {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Denied,
        "not confirmed; nothing was changed",
    ))
}

fn read_line(input_name: &str) -> Result<String, Failure> {
    let mut line = String::new();
    io::stdin()
        .read_line(&mut line)
        .map_err(|error| Failure::io(input_name, &error))?;
    Ok(line)
}

/// Reads a line from the terminal without echoing it.
pub(crate) fn read_hidden_line(prompt: &str) -> Result<String, Failure> {
    let io_failure = |error: io::Error| Failure::io("the terminal", &error);
    output::print_prompt(prompt);
    let no_echo_guard = NoEchoGuard::new().map_err(io_failure)?;
    let read_result = read_key_presses(&mut io::stdin().lock());
    drop(no_echo_guard);
    output::note("");

    let typed_bytes = read_result.map_err(io_failure)?;
    let typed_bytes =
        typed_bytes.ok_or_else(|| Failure::usage("broken off; nothing was changed"))?;
    String::from_utf8(typed_bytes)
        .map_err(|_not_utf8| Failure::bad_data("this is not UTF-8; nothing was changed"))
}

/// Reads key presses up to the end of the line, and handles Backspace and Ctrl-U. Returns `None` if
/// the user cancels or the input ends.
fn read_key_presses(input: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut typed_bytes: Vec<u8> = Vec::new();
    let mut key_buffer = [0];
    loop {
        if input.read(&mut key_buffer)? == 0 {
            return Ok(None);
        }
        let [byte] = key_buffer;
        match byte {
            b'\n' | b'\r' => return Ok(Some(typed_bytes)),
            CTRL_C | CTRL_D => return Ok(None),
            CTRL_U => typed_bytes.clear(),
            byte if BACKSPACE_CODES.contains(&byte) => {
                // Remove a whole UTF-8 character: its continuation bytes, and then its first byte.
                while typed_bytes
                    .pop()
                    .is_some_and(|removed_byte| removed_byte & 0b1100_0000 == 0b1000_0000)
                {
                }
            }
            byte => typed_bytes.push(byte),
        }
    }
}

/// Turns off the terminal's echo, line editing and signal keys. Holds the original terminal
/// settings, and restores them when dropped.
struct NoEchoGuard(Termios);

impl NoEchoGuard {
    fn new() -> io::Result<Self> {
        let original_settings = termios::tcgetattr(io::stdin())?;
        let mut no_echo_settings = original_settings.clone();
        // With ISIG off, Ctrl-C arrives as an input byte instead of killing the process. So the
        // original settings are restored even if the user cancels.
        no_echo_settings
            .local_modes
            .remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
        termios::tcsetattr(io::stdin(), OptionalActions::Flush, &no_echo_settings)?;
        Ok(Self(original_settings))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // This fails only if the terminal is gone, and then nothing needs to be restored.
        let _best_effort = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::read_key_presses;

    #[test]
    fn backspace_erases_whole_characters_and_control_keys_clear_or_cancel() {
        let line_from = |keys: &[u8]| {
            read_key_presses(&mut &keys[..])
                .unwrap()
                .map(|bytes| String::from_utf8(bytes).unwrap())
        };
        assert_eq!(
            line_from(b"tall ships\nrest"),
            Some("tall ships".to_owned())
        );
        assert_eq!(
            line_from("aż€\u{7f}\u{8}b\n".as_bytes()),
            Some("ab".to_owned())
        );
        assert_eq!(line_from(b"wrong\x15right\r"), Some("right".to_owned()));
        assert_eq!(line_from(b"\x7f\x7fa\n"), Some("a".to_owned()));
        for cancelled_input in [&b"abc\x03\n"[..], b"\x04", b"abc"] {
            assert_eq!(line_from(cancelled_input), None);
        }
    }
}
