//! Lists the scheduled backups of all machines, and tests a backup directory.

use std::collections::BTreeSet;
use std::fs;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::progress::BackupProgress;
use super::room::SpaceBudget;
use super::{BackupFile, Backups, files};
use ringfort_base::sort;
use ringfort_base::time::{self, WallTime};
use ringfort_proto::control::restore::quoted;
use ringfort_proto::diagnostics::diagnosis::Question;
use ringfort_proto::kv::backup::{self, Schedule};
use ringfort_runtime::cluster::questions::{ASK_WITHIN, Unanswered};
use ringfort_runtime::worker;

/// The most backups that a machine lists in one response.
const LISTED_BACKUPS_MAX: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineBackups {
    pub machine: String,
    /// The URL of its console.
    pub url: Option<String>,
    /// The backup directory; null if the machine makes no scheduled backups.
    pub dir: Option<String>,
    pub next: Option<String>,
    pub failure: Option<String>,
    /// The backups that this machine made, the newest first.
    pub backups: Vec<BackupFile>,
    /// Its backups and restores in progress.
    #[serde(default)]
    pub running: Vec<BackupProgress>,
    /// The buckets whose values its automatic backups leave out.
    #[serde(default)]
    pub without: BTreeSet<String>,
}

impl Backups {
    pub async fn cluster_status(&self) -> (Vec<MachineBackups>, Vec<Unanswered>) {
        let (mut all, unanswered) = self.cluster.ask_all(Question::Backups, ASK_WITHIN, self.local_status()).await;
        sort::by(&mut all, |one, other| one.machine.cmp(&other.machine));
        (all, unanswered)
    }

    pub async fn local_status(&self) -> MachineBackups {
        let who = self.cluster.who.clone();
        let url = self.control.state().member(who.node).and_then(|member| member.url.clone());
        let mut view = MachineBackups {
            machine: who.name.clone(),
            url,
            running: self.jobs.running(),
            without: self.excluded_buckets(),
            ..MachineBackups::default()
        };
        let Some(schedule) = self.schedule() else { return view };

        let dir = schedule.dir.clone();
        let list = move || Ok(files::list(&dir).and_then(|all| Ok((files::own_backup_times(&dir, &who)?, all))));
        view.dir = Some(schedule.dir.display().to_string());
        view.failure = self.scheduled_backup_failure().map(|(_, why)| why);

        match worker::block("listing backups", list)
            .await
            .map_err(|error| error.to_string())
            .and_then(|it| it.map_err(|error| error.to_string()))
        {
            Ok((own, all)) => {
                // Several machines may share one directory.
                let own_files = all
                    .into_iter()
                    .filter(|(at_ms, file)| backup::plain_name(&file.name) == backup::name_of(&view.machine, *at_ms));
                view.backups = own_files.map(|(_, file)| file).take(LISTED_BACKUPS_MAX).collect();
                view.next = Some(time::rfc3339(self.next_backup_at_ms(&schedule, own, WallTime::now().as_millis())));
            }
            Err(why) => view.failure = Some(why),
        }
        view
    }

    /// Tests a backup directory by creating and removing a file, and describes the result.
    pub async fn test_directory(&self, Schedule { dir, .. }: Schedule) -> Result<String, String> {
        let is_in_data_dir = self.is_in_data_dir(&dir);
        let path = dir.join(format!("ringfort-{}.test", self.cluster.who.name));
        let dir_text = dir.display().to_string();
        let room = SpaceBudget::new(&dir, &self.disk, &self.store);
        let write = move || {
            let synced = files::create(&path, is_in_data_dir).and_then(|file| file.sync_all());
            Ok(synced.and_then(|()| fs::remove_file(&path)).and_then(|()| room.available()))
        };

        let space = worker::block("trying a setting", write).await.map_err(|error| error.to_string())?;
        let free_mib = space.map_err(|error| format!("it cannot write in {dir_text}: {error}"))? >> 20;
        if free_mib == 0 {
            return Err(super::room::out_of_space(0, 0).to_string());
        }
        Ok(format!("it can write in {dir_text}, where {free_mib} MiB are free; {}", self.describe_contents()))
    }

    /// Describes whether backups are encrypted and which buckets they omit, for the result of a settings test.
    pub(super) fn describe_contents(&self) -> String {
        let settings = self.configuration.now();
        let left_out = self.excluded_buckets();
        let not = if settings.backup_keys.is_empty() { "not " } else { "" };

        let mut text = format!("backups are {not}encrypted");
        if !left_out.is_empty() {
            text += &format!(", and lack the values of {}", quoted(&left_out));
        }
        if left_out != settings.backup_without {
            text += &format!(
                "; `backup_without` has no effect on {}",
                quoted(settings.backup_without.difference(&left_out))
            );
        }
        text
    }
}
