//! A supervised task panics while the drill file contains `panic-kept`. This exercises task
//! restarts, and what follows when they do not help: the process exits, and the supervisor takes
//! over.

use std::path::PathBuf;

use crate::drill::{CUT_FILE, read};
use crate::worker;
use ringfort_base::limits::CUT_FILE_EVERY;

const KEYWORD: &str = "panic-kept";

/// Starts to poll the drill file, if the environment names one.
pub fn begin() {
    let Some(path) = std::env::var_os(CUT_FILE).map(PathBuf::from) else {
        return;
    };
    worker::spawn_supervised("drilled", move || panic_on_keyword(path.clone()));
}

#[expect(clippy::panic, reason = "a drill: this is what it is for")]
async fn panic_on_keyword(path: PathBuf) {
    loop {
        if read(&path).split_whitespace().any(|word| word == KEYWORD) {
            panic!("a drill made this task fail");
        }
        tokio::time::sleep(CUT_FILE_EVERY).await;
    }
}
