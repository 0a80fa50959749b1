//! Passes the supervisor's log lines to the worker's log. The supervisor appends them to the crash
//! buffer, and the worker polls it. Neither waits for the other. The buffer starts zeroed and no
//! line has a zero byte, so the first zero marks the end.

use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use crate::flight::{BOARD, Board, CrashBuffer, SAID_AT, word};
use crate::limits::SUPERVISOR_LOG_BYTES;

impl CrashBuffer {
    /// Whether the worker has a log yet and polls this buffer.
    pub fn is_heard(&self) -> bool {
        self.word(word::HEARS) != 0
    }

    /// Appends a line for the worker after the `said` bytes already written. Returns the new total,
    /// which is unchanged if the line does not fit.
    pub fn say(&self, said: u64, line: &[u8]) -> u64 {
        let bytes = [line, b"\n"].concat();
        let end = said + bytes.len() as u64;
        let fits =
            end <= SUPERVISOR_LOG_BYTES && self.file.write_all_at(&bytes, SAID_AT + said).is_ok();
        if fits { end } else { said }
    }
}

impl Board {
    fn hear(&self, from: u64) -> Vec<u8> {
        if let Some(word) = self.word(word::HEARS) {
            word.store(1, Ordering::Relaxed);
        }
        let mut first = [0];
        // Nothing new has been written.
        if self.file.read_exact_at(&mut first, SAID_AT + from).is_err() || first == [0] {
            return Vec::new();
        }
        let mut bytes = vec![0; usize::try_from(SUPERVISOR_LOG_BYTES - from).unwrap_or(0)];
        if self.file.read_exact_at(&mut bytes, SAID_AT + from).is_err() {
            return Vec::new();
        }
        bytes.truncate(
            bytes
                .iter()
                .position(|byte| *byte == 0)
                .unwrap_or(bytes.len()),
        );
        // Leave a partly written line for the next call.
        bytes.truncate(
            bytes
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |at| at + 1),
        );
        bytes
    }
}

/// The supervisor's whole lines after offset `from`. Empty without a crash buffer. The first call
/// shows the supervisor that the worker is reading.
pub fn hear(from: u64) -> Vec<u8> {
    BOARD
        .get()
        .map(|board| board.hear(from))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use crate::flight::tests::pair;
    use crate::limits::SUPERVISOR_LOG_BYTES;

    #[test]
    fn the_worker_hears_each_line_once_and_what_does_not_fit_is_not_said() {
        let (deck, board) = pair();
        assert!(!deck.is_heard());
        assert_eq!(board.hear(0), b"");
        assert!(deck.is_heard());
        let said = deck.say(deck.say(0, b"one"), b"two");
        assert_eq!(
            (board.hear(0).as_slice(), board.hear(4).as_slice()),
            (&b"one\ntwo\n"[..], &b"two\n"[..])
        );
        assert_eq!((said, board.hear(said)), (8, Vec::new()));
        let long = vec![b'x'; usize::try_from(SUPERVISOR_LOG_BYTES - said).unwrap()];
        assert_eq!(deck.say(said, &long), said, "its end has no room");
        let full = deck.say(said, &long[1..]);
        assert_eq!(
            (full, board.hear(said).len() as u64),
            (SUPERVISOR_LOG_BYTES, SUPERVISOR_LOG_BYTES - said)
        );
        assert_eq!(board.hear(full), b"");
    }
}
