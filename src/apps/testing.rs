//! Runs a vendor's tests in the engine, each in a process of its own. `prelude/testing.js` is their
//! API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use crate::call::{Call, CallError, Role, Work};
use crate::host::{Api, LoadError};
use crate::log::LogEntry;
use crate::package::Package;
use crate::version::Version;
use crate::version::process::Process;
use crate::version::shared::HostServices;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TestResult {
    pub failure: Option<String>,
    /// The last lines that the test code has logged.
    pub log: Vec<String>,
}

/// Lists the tests in `file`, a package that combines the app's manifest with the code of one test
/// file.
pub async fn list_tests(file: &Arc<Package>) -> Result<BTreeSet<String>, LoadError> {
    let shared = HostServices {
        runs_tests: true,
        ..HostServices::without_node()
    };
    let version = Version::new(Arc::clone(file), Arc::new(shared));

    Process::start(&version, Role::Consumers)
        .await
        .map_err(|failure| LoadError::new(&failure, file))?
        .drain()
        .await;
    Ok(version.methods.get().cloned().unwrap_or_default())
}

/// Runs one test. `api` serves the test's requests.
pub async fn run(file: &Arc<Package>, name: &str, api: Api) -> TestResult {
    let (failures, mut failed) = mpsc::channel(1);
    let shared = Arc::new(HostServices {
        runs_tests: true,
        api: Some(api).into(),
        failures,
        ..HostServices::without_node()
    });
    let version = Version::new(Arc::clone(file), Arc::clone(&shared));

    let (reply, replied) = oneshot::channel();
    let work = Work::Job {
        role: Role::Consumers,
        export: "test".to_owned(),
        input: name.to_owned(),
        lease: None,
        attempt: None,
    };
    let run = async {
        let process = Process::start(&version, Role::Consumers).await?;
        process.run_once(Call::new(work, None, reply)).await;
        Ok(())
    };

    let failure = tokio::select! {
        biased;
        Err(failure) = Box::pin(run) => Some(LoadError::new(&failure, file).to_string()),
        Some((_, failure, _)) = failed.recv() => Some(failure.full_text(file)),
        Ok(outcome) = replied => match outcome {
            Ok(response) if response.body().is_empty() => None,
            Ok(response) => Some(map_stack_traces(file, &String::from_utf8_lossy(response.body()))),
            Err(CallError::Failed(why)) => Some(why),
            Err(_) => Some("its process has ended".to_owned()),
        },
        () = sleep(TEST_TIMEOUT) => Some(format!("it did not end within {} s", TEST_TIMEOUT.as_secs())),
    };
    TestResult {
        failure,
        log: shared
            .log
            .recent_entries()
            .iter()
            .map(LogEntry::text)
            .collect(),
    }
}

fn map_stack_traces(file: &Package, text: &str) -> String {
    match &file.source {
        Some(source) => source.map_stack_traces(text),
        None => text.to_owned(),
    }
}
