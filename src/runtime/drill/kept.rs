//! Fault injection that tests restarts. While the fault-injection file contains `panic-kept`, a
//! background task panics, is restarted, and panics again. After too many panics the node's process
//! exits, and the supervisor process must restart it.

use std::path::PathBuf;

use crate::drill::{DRILL_FILE_VAR, read_drill_file};
use crate::worker;
use ringfort_base::limits::FAULT_FILE_POLL_INTERVAL;

const KEYWORD: &str = "panic-kept";

/// Starts the task, if the environment variable `RINGFORT_TEST_CUT_FILE` names a fault-injection
/// file.
pub fn spawn_panic_injector() {
    let Some(path) = std::env::var_os(DRILL_FILE_VAR).map(PathBuf::from) else {
        return;
    };
    worker::spawn_supervised("drilled", move || panic_on_keyword(path.clone()));
}

#[expect(clippy::panic, reason = "a drill: this is what it is for")]
async fn panic_on_keyword(path: PathBuf) {
    loop {
        if read_drill_file(&path)
            .split_whitespace()
            .any(|word| word == KEYWORD)
        {
            panic!("a drill made this task fail");
        }
        tokio::time::sleep(FAULT_FILE_POLL_INTERVAL).await;
    }
}
