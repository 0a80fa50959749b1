//! Lists the scheduled backups of all machines, and tests a backup directory.

use std::fs;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BackupFile, Backups, files};
use ringfort_base::{sort, time};
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_proto::kv::backup::{self, Schedule};
use ringfort_runtime::cluster::questions::{ASK_WITHIN, Unanswered};
use ringfort_runtime::worker;
use ringfort_store::space;

/// Files that one machine lists to the others.
const LISTED_MAX: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineBackups {
    pub machine: String,
    /// The URL of its console.
    pub url: Option<String>,
    /// Null: it makes no backups.
    pub dir: Option<String>,
    pub next: Option<String>,
    pub failure: Option<String>,
    /// Those that it made, the newest first.
    pub backups: Vec<BackupFile>,
}

impl Backups {
    pub async fn of_all_machines(&self) -> (Vec<MachineBackups>, Vec<Unanswered>) {
        let (mut all, unanswered) = self.cluster.ask_all(Question::Backups, ASK_WITHIN, self.of_this_machine()).await;
        sort::by(&mut all, |one, other| one.machine.cmp(&other.machine));
        (all, unanswered)
    }

    pub async fn of_this_machine(&self) -> MachineBackups {
        let who = self.cluster.who.clone();
        let url = self.control.state().member(who.node).and_then(|member| member.url.clone());
        let mut view = MachineBackups { machine: who.name.clone(), url, ..MachineBackups::default() };
        let Some(schedule) = self.schedule() else { return view };
        let dir = schedule.dir.clone();
        let list = move || Ok(files::list(&dir).and_then(|all| Ok((files::own(&dir, &who)?, all))));
        view.dir = Some(schedule.dir.display().to_string());
        view.failure = self.overdue().map(|(_, why)| why);
        match worker::block("listing backups", list)
            .await
            .map_err(|error| error.to_string())
            .and_then(|it| it.map_err(|error| error.to_string()))
        {
            Ok((own, all)) => {
                // Several machines may share one directory.
                let its = all
                    .into_iter()
                    .filter(|(at_ms, file)| backup::plain_name(&file.name) == backup::name_of(&view.machine, *at_ms));
                view.backups = its.map(|(_, file)| file).take(LISTED_MAX).collect();
                view.next = Some(time::rfc3339(self.next_ms(&schedule, own, time::wall_ms())));
            }
            Err(why) => view.failure = Some(why),
        }
        view
    }

    /// Writes and removes a small file.
    pub async fn try_directory(&self, Schedule { dir, .. }: Schedule) -> Result<String, String> {
        let is_inside = self.is_inside(&dir);
        let path = dir.join(format!("ringfort-{}.test", self.cluster.who.name));
        let shown = dir.display().to_string();
        let write = move || {
            let synced = files::create(&path, is_inside).and_then(|file| file.sync_all());
            Ok(synced.and_then(|()| fs::remove_file(&path)).and_then(|()| space::look(&dir)))
        };
        let space = worker::block("trying a setting", write).await.map_err(|error| error.to_string())?;
        let free_mib = space.map_err(|error| format!("it cannot write in {shown}: {error}"))?.free >> 20;
        let not = if self.configuration.now().backup_keys.is_empty() { "not " } else { "" };
        Ok(format!("it can write in {shown}, where {free_mib} MiB are free; backups are {not}encrypted"))
    }
}
