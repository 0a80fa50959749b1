//! `ringfort doctor`: asks a running node to check itself, or checks the directory of a stopped one.

use std::io::BufRead;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::client::{Client, Target};
use crate::output;
use crate::output::{Done, Failure, read};
use crate::place::RunArguments;
use crate::table::shown;
use ringfort_base::exit::Exit;
use ringfort_diagnostics::doctor::offline::OfflineError;
use ringfort_diagnostics::doctor::{Examination, Verdict, offline};

/// `ringfort doctor`.
#[derive(Args, Debug)]
pub struct DoctorArguments {
    /// Where the machine is
    #[command(flatten)]
    place: RunArguments,
    /// Show what is lost, ask you to confirm, and continue without it; first stop Ringfort on this machine
    #[arg(long)]
    accept_loss: bool,
}

/// Runs `ringfort doctor`.
///
/// # Errors
/// 3 where a check failed, 4 where one warned, others where the doctor itself could not work.
pub async fn doctor(arguments: &DoctorArguments, as_json: bool) -> Done {
    let config = arguments.place.load_to_write()?;
    let data = config.data();
    if arguments.accept_loss {
        return accept_loss(&data).await;
    }
    match offline::examine(&data) {
        Ok(examination) => report(&json!(examination), as_json),
        Err(OfflineError::InUse) => {
            let running = Client::new(Target::Socket(config.control_socket()), None);
            report(&running.ask(Method::GET, "/v1/doctor").await?, as_json)
        }
        Err(OfflineError::Failed(message)) => Err(Failure::new(Exit::Io, message)),
    }
}

fn report(document: &Value, as_json: bool) -> Done {
    output::answer(document, as_json, |Examination { checks, damaged }| {
        let rows = checks.into_iter().map(|it| vec![shown(it.verdict).to_uppercase(), it.name, it.detail]);
        output::table(&rows.collect::<Vec<_>>());
        damaged.iter().for_each(|it| output::line(format_args!("  corrupt: {}/{}: {}", it.bucket, it.key, it.reason)));
    })?;
    match read::<Examination>(document)?.verdict() {
        Verdict::Ok => Ok(()),
        Verdict::Warn => Err(Failure::new(Exit::CheckWarned, "")),
        Verdict::Fail => Err(Failure::new(Exit::CheckFailed, "")),
    }
}

async fn accept_loss(data: &std::path::Path) -> Done {
    let failed = |error: OfflineError| match error {
        OfflineError::InUse => Failure::new(Exit::TryAgain, "the node is running; stop it first; nothing was changed"),
        OfflineError::Failed(message) => Failure::new(Exit::Io, message),
    };
    let examination: Examination = offline::examine(data).map_err(failed)?;
    if examination.verdict() == Verdict::Ok {
        output::note("nothing is lost; nothing was changed");
        return Ok(());
    }
    let _shown = report(&json!(examination), false);
    output::note(
        "\nA member of a cluster recovers what the other machines have, even if they have lost data too. In that case\n\
         acknowledged writes may be missing, and deleted values may return.",
    );
    output::note(format_args!("\nWhat is listed above is lost. To go on without it, type: {}", offline::CONFIRMATION));
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line).map_err(|error| Failure::io("standard input", &error))?;
    if line.trim() != offline::CONFIRMATION {
        return Err(Failure::new(Exit::Denied, "not confirmed; nothing was changed"));
    }
    for given_up in offline::accept_loss(data, &examination).await.map_err(failed)? {
        output::line(given_up);
    }
    output::note("the node can be started again");
    Ok(())
}
