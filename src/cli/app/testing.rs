//! `ringfort app test` finds an app's tests, and runs each against a new node.

mod mocks;
mod site;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::output::{self, CommandResult, Failure};
use crate::pack;
use ringfort_apps::host;
use ringfort_apps::log::LogView;
use ringfort_apps::package::Package;
use ringfort_apps::testing::{self, TestResult};
use ringfort_base::exit::Exit;
use ringfort_base::time;
use site::TestEnvironment;

const TEST_FILE_SUFFIXES: [&str; 3] = [".test.js", ".test.mjs", ".test.ts"];

#[derive(Serialize)]
struct TestReport {
    name: String,
    #[serde(rename = "ms")]
    duration_ms: u64,
    failure: Option<String>,
    log: Vec<String>,
}

pub(super) async fn run(dir: &Path, filter: &str, as_json: bool) -> CommandResult {
    let listen_for_signal = |kind| signal(kind).map_err(|error| Failure::io("signals", &error));
    let (mut interrupt, mut terminate) = (
        listen_for_signal(SignalKind::interrupt())?,
        listen_for_signal(SignalKind::terminate())?,
    );
    let interrupted_error = || Err(Failure::new(Exit::TryAgain, "the tests were interrupted"));

    // On a signal, the `run_all_tests` future is dropped, which removes the running test's
    // temporary node.
    let reports = tokio::select! {
        reports = Box::pin(run_all_tests(dir, filter, as_json)) => reports?,
        _ = interrupt.recv() => return interrupted_error(),
        _ = terminate.recv() => return interrupted_error(),
    };
    if as_json {
        output::json(&json!({ "tests": reports }));
    }

    let failed_count = reports
        .iter()
        .filter(|report| report.failure.is_some())
        .count();
    match (reports.len(), failed_count) {
        (0, _) if filter.is_empty() => Err(Failure::new(
            Exit::NoInput,
            format!(
                "{} has no file *.test.js or *.test.ts with tests for Ringfort",
                dir.display()
            ),
        )),
        (0, _) => Err(Failure::new(
            Exit::NoInput,
            format!("no test has `{filter}` in its name"),
        )),
        (test_count, 0) => {
            output::note(format_args!("{test_count} of {test_count} tests passed"));
            Ok(())
        }
        (test_count, failed_count) => Err(Failure::bad_data(format!(
            "{failed_count} of {test_count} tests failed"
        ))),
    }
}

async fn run_all_tests(
    dir: &Path,
    filter: &str,
    as_json: bool,
) -> Result<Vec<TestReport>, Failure> {
    let app_package = Arc::new(pack::build(dir, None)?);
    host::check_code_loads(&app_package)
        .await
        .map_err(Failure::bad_data)?;
    let mut reports = Vec::new();

    for path in
        find_test_files(dir, Path::new("")).map_err(|error| Failure::io(dir.display(), &error))?
    {
        if is_for_another_runner(&dir.join(&path))
            .map_err(|error| Failure::io(path.display(), &error))?
        {
            output::note(format_args!(
                "skipped {}: it is for another test runner",
                path.display()
            ));
            continue;
        }

        let path = path.to_string_lossy();
        let test_package = Arc::new(pack::build_test_package(dir, &path)?);
        let test_names = testing::list_tests(&test_package)
            .await
            .map_err(|reason| Failure::bad_data(format!("{path}: {reason}")))?;

        for name in test_names {
            let full_name = format!("{path}: {name}");
            if !full_name.contains(filter) {
                continue;
            }

            let started_at = time::mono();
            let TestResult { failure, log_lines } =
                run_test(dir, &app_package, &test_package, &name).await?;
            let report = TestReport {
                name: full_name,
                duration_ms: time::millis(started_at.elapsed()),
                failure,
                log: log_lines,
            };
            if !as_json {
                print_report(&report);
            }
            reports.push(report);
        }
    }
    Ok(reports)
}

async fn run_test(
    dir: &Path,
    app_package: &Arc<Package>,
    test_package: &Arc<Package>,
    name: &str,
) -> Result<TestResult, Failure> {
    let environment = Arc::new(TestEnvironment::start(dir, Arc::clone(app_package)).await?);
    let mut result = tokio::select! {
        result = testing::run(test_package, name, Arc::clone(&environment).api()) => result,
        failure = environment.mocks.serve() => return Err(failure),
    };

    let LogView { lines, .. } = environment.node.control_client.get("/v1/app/logs").await?;
    result.log_lines.extend(
        lines
            .iter()
            .map(|line| format!("app {}: {}", line.level, line.text)),
    );
    Ok(result)
}

/// Whether a test file is written for Vitest, Jest or Node's test runner. Such a file has the same
/// suffix as a Ringfort test, but calls functions such as `describe`. The source text is scanned
/// and not loaded, because the file's import of its runner would fail.
fn is_for_another_runner(path: &Path) -> io::Result<bool> {
    let bytes = std::fs::read(path)?;
    let code = ringfort_base::text::decode_lossy(&bytes);

    let registers_test = |line: &str| {
        let callee = line.split(['(', '.']).next().unwrap_or_default();
        ["describe", "it", "test", "suite"].contains(&callee) && callee.len() < line.len()
    };
    let is_default_export = |line: &str| line.starts_with("export default");
    Ok(code.lines().any(registers_test) && !code.lines().any(is_default_export))
}

/// Finds test files recursively. The returned paths are relative to `root`, and sorted.
fn find_test_files(root: &Path, subdirectory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut test_files = Vec::new();
    for entry in std::fs::read_dir(root.join(subdirectory))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || ["node_modules", "ringfort-dev"].contains(&&*name) {
            continue;
        }

        if entry.file_type()?.is_dir() {
            test_files.extend(find_test_files(
                root,
                &subdirectory.join(entry.file_name()),
            )?);
        } else if TEST_FILE_SUFFIXES
            .iter()
            .any(|suffix| name.ends_with(suffix))
        {
            test_files.push(subdirectory.join(name));
        }
    }

    test_files.sort();
    Ok(test_files)
}

fn print_report(
    TestReport {
        name,
        duration_ms,
        failure,
        log,
    }: &TestReport,
) {
    let Some(failure) = failure else {
        return output::line(format_args!("ok      {name} ({duration_ms} ms)"));
    };

    output::line(format_args!("FAILED  {name} ({duration_ms} ms)"));
    for line in [failure]
        .into_iter()
        .chain(log)
        .flat_map(|text| text.lines())
    {
        output::line(format_args!("        {line}"));
    }
}
