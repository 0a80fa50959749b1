//! Runs an app's tests in the JavaScript engine, each in a separate process. `prelude/testing.js`
//! defines the API that the tests use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use crate::call::{Call, CallError, Role, Work};
use crate::host::{LoadError, NestedRequestHandler};
use crate::log::LogEntry;
use crate::package::Package;
use crate::version::Version;
use crate::version::process::Process;
use crate::version::shared::HostServices;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub struct TestResult {
    /// Why the test failed, or `None` if it passed.
    pub failure: Option<String>,
    /// The last lines that the test has logged.
    pub log_lines: Vec<String>,
}

/// Lists the names of the tests in `test_package`. A test package combines the app's manifest with
/// the code of one test file.
pub async fn list_tests(test_package: &Arc<Package>) -> Result<BTreeSet<String>, LoadError> {
    let services = HostServices {
        runs_tests: true,
        ..HostServices::without_node()
    };
    let version = Version::new(Arc::clone(test_package), Arc::new(services));

    Process::start(&version, Role::SinkConsumers)
        .await
        .map_err(|failure| LoadError::new(&failure, test_package))?
        .drain()
        .await;
    Ok(version.method_names.get().cloned().unwrap_or_default())
}

/// Runs one test. `api` serves the requests that the test sends to Ringfort's API.
pub async fn run(
    test_package: &Arc<Package>,
    test_name: &str,
    api: NestedRequestHandler,
) -> TestResult {
    let (failure_sender, mut failure_receiver) = mpsc::channel(1);
    let services = Arc::new(HostServices {
        runs_tests: true,
        nested_request_handler: Some(api).into(),
        failure_sender,
        ..HostServices::without_node()
    });
    let version = Version::new(Arc::clone(test_package), Arc::clone(&services));

    let (reply_sender, reply_receiver) = oneshot::channel();
    let work = Work::Job {
        role: Role::SinkConsumers,
        export: "test".to_owned(),
        input: test_name.to_owned(),
        lease: None,
        attempt: None,
    };
    let start_and_run = async {
        let process = Process::start(&version, Role::SinkConsumers).await?;
        process
            .run_single_call(Call::new(work, None, reply_sender))
            .await;
        Ok(())
    };

    let failure = tokio::select! {
        biased;
        Err(failure) = Box::pin(start_and_run) => Some(LoadError::new(&failure, test_package).to_string()),
        Some((_, failure, _)) = failure_receiver.recv() => Some(failure.full_text(test_package)),
        Ok(call_outcome) = reply_receiver => match call_outcome {
            Ok(response) if response.body().is_empty() => None,
            Ok(response) => Some(map_stack_traces(test_package, &String::from_utf8_lossy(response.body()))),
            Err(CallError::CodeFailed(message)) => Some(message),
            Err(_) => Some("its process has ended".to_owned()),
        },
        () = sleep(TEST_TIMEOUT) => Some(format!("it did not end within {} s", TEST_TIMEOUT.as_secs())),
    };
    TestResult {
        failure,
        log_lines: services
            .log
            .recent_entries()
            .iter()
            .map(LogEntry::text)
            .collect(),
    }
}

fn map_stack_traces(test_package: &Package, text: &str) -> String {
    match &test_package.source {
        Some(source) => source.map_stack_traces(text),
        None => text.to_owned(),
    }
}
