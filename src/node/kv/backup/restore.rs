//! Restores: a backup into a new cluster, or one of its buckets into a running one. The whole file is checked before
//! anything is changed, and nothing that is there is replaced.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Seek;

use serde::Serialize;
use tokio::sync::mpsc;

use crate::base::time;
use crate::node::access::Caller;
use crate::node::error::NodeError;
use crate::node::kv::admission::Permit;
use crate::node::kv::backup::format::{Access, BucketHead, FORMAT, Head, Line, Part, Reader};
use crate::node::kv::import;
use crate::node::kv::import::row_write::ExistingRow;
use crate::node::kv::import::storing::{Progress, Storing};
use crate::node::kv::import::{ImportProgress, ImportReport, exported};
use crate::node::{Node, worker};
use crate::proto::control::members::Change;
use crate::proto::control::{Bucket, Command};

/// What is wanted of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Only this bucket; none: everything, into a new cluster.
    pub bucket: Option<String>,
    /// What it is called here; none: as it was.
    pub called: Option<String>,
}

/// What a restore did.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RestoreReport {
    /// When the backup was begun.
    pub made: String,
    pub buckets: Vec<String>,
    /// Values that are stored and on disk.
    pub stored: u64,
    /// Values whose lifetime was over.
    pub expired: u64,
    pub users: u64,
    pub tokens: u64,
    /// Users, tokens and tasks of a name that was taken already; those here stay as they are.
    pub kept: Vec<String>,
}

/// A backup that was checked and can be restored here.
pub struct Restore {
    node: Node,
    caller: Caller,
    file: File,
    options: RestoreOptions,
    contents: Contents,
    place: Permit,
}

/// What is in a backup.
#[derive(Debug, Default)]
struct Contents {
    head: Option<Head>,
    access: Access,
    buckets: Vec<BucketHead>,
    /// Values of the buckets that are wanted.
    rows: u64,
}

fn refused(what: impl std::fmt::Display) -> NodeError {
    NodeError::Unsuitable(format!("{what}; nothing was changed"))
}

impl RestoreOptions {
    fn wants(&self, bucket: &str) -> bool {
        self.bucket.as_deref().is_none_or(|wanted| wanted == bucket)
    }

    /// What a bucket is called here.
    fn name_of(&self, bucket: &str) -> String {
        self.called.clone().unwrap_or_else(|| bucket.to_owned())
    }
}

impl Contents {
    /// Reads a file to its last line.
    fn of(mut file: &File, options: &RestoreOptions) -> Result<Self, NodeError> {
        file.rewind().map_err(refused)?;
        let (mut reader, mut contents, mut is_wanted) = (Reader::new(file), Self::default(), false);
        let now_ms = time::wall_ms();
        loop {
            let number = reader.number() + 1;
            let line = reader.next_line().map_err(|wrong| match number {
                1 => refused(format!("this is no backup of ringfort ({wrong})")),
                _ => refused(wrong),
            })?;
            match line {
                None => return Ok(contents),
                Some(Line::Value(text)) => {
                    exported::read(text, now_ms).map_err(|(_, wrong)| refused(format!("line {number}: {wrong}")))?;
                    contents.rows += u64::from(is_wanted);
                }
                Some(Line::Part(part)) => match *part {
                    Part::Backup(head) if head.format > FORMAT => {
                        let what = format!("release {} made this backup, and this one cannot read it", head.release);
                        return Err(refused(format!("{what}; update this cluster first")));
                    }
                    Part::Backup(head) => contents.head = Some(head),
                    Part::Access(access) => contents.access = access,
                    Part::Bucket(bucket) => {
                        is_wanted = options.wants(&bucket.name);
                        contents.buckets.push(bucket);
                    }
                    Part::End(_) => {}
                },
            }
        }
    }
}

impl Node {
    /// Takes a backup in and checks it.
    ///
    /// # Errors
    /// [`NodeError`]: nothing was changed.
    pub async fn begin_restore(
        &self,
        caller: &Caller,
        options: RestoreOptions,
        body: import::Pieces,
    ) -> Result<Restore, NodeError> {
        drop(self.long_job()?);
        let file = self.take_in(body).await?;
        let place = self.long_job()?;
        let wanted = options.clone();
        let read = worker::block("reading a backup", move || Contents::of(&file, &wanted).map(|read| (file, read)));
        let (file, contents) = read.await?;
        self.check_room_for(&options, &contents)?;
        Ok(Restore { node: self.clone(), caller: caller.clone(), file, options, contents, place })
    }

    /// Refuses what would mix with what is here.
    fn check_room_for(&self, options: &RestoreOptions, contents: &Contents) -> Result<(), NodeError> {
        let names = |names: Vec<&str>| names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        let saved: Vec<&str> = contents.buckets.iter().map(|bucket| bucket.name.as_str()).collect();
        let here = self.state();
        match &options.bucket {
            None if here.user_buckets().next().is_some() => {
                let here = names(here.user_buckets().map(|(name, _)| name.as_str()).collect());
                let instead = "restore one bucket (`--bucket`), or all of it into a new cluster";
                Err(refused(format!("this cluster has buckets already: {here}; {instead}")))
            }
            Some(bucket) if !saved.contains(&bucket.as_str()) => {
                Err(refused(format!("there is no bucket `{bucket}` in this backup; it has {}", names(saved))))
            }
            Some(bucket) if here.buckets.contains_key(&options.name_of(bucket)) => {
                let name = options.name_of(bucket);
                Err(refused(format!("there is a bucket `{name}` already; restore it under another name (`--as`)")))
            }
            None | Some(_) => Ok(()),
        }
    }
}

impl Restore {
    /// Puts everything in place. Returns when all of it is on disk. Whoever hears no more of it ends it.
    ///
    /// # Errors
    /// [`NodeError`]: a part of it is there.
    pub async fn run(self, to: mpsc::Sender<ImportProgress>) -> Result<RestoreReport, NodeError> {
        let Self { node, caller, file, options, mut contents, place } = self;
        let tasks = if options.bucket.is_none() { std::mem::take(&mut contents.access.tasks) } else { BTreeMap::new() };
        let made = contents.head.as_ref().map(|head| head.at.clone()).unwrap_or_default();
        let mut report = RestoreReport { made: made.clone(), ..RestoreReport::default() };
        node.order_in_words(&caller, format!("restores a backup of {made}"), Command::Note).await?;
        if options.bucket.is_none() {
            node.restore_access(&caller, contents.access, &mut report).await?;
        }
        let mut buckets = Vec::new();
        for BucketHead { name, definition, columns } in
            contents.buckets.into_iter().filter(|it| options.wants(&it.name))
        {
            let name = options.name_of(&name);
            node.order(&caller, Command::PutBucket { name: name.clone(), definition }).await?;
            if !columns.is_empty() {
                node.order(&caller, Command::SetColumns { bucket: name.clone(), columns }).await?;
            }
            buckets.push(node.view_with(&name).await?.named(&name)?.clone());
            report.buckets.push(name);
        }
        let progress = Progress::new(to, contents.rows);
        let storing = node.clone();
        let stored = worker::block("restoring a backup", move || {
            let _place = place;
            store(&storing, &file, &options, buckets, progress)
        });
        let stored = stored.await?;
        (report.stored, report.expired) = (stored.stored + stored.unchanged, stored.expired);
        // Last, so that no job runs on half of the data.
        for (name, task) in tasks {
            if node.state().tasks.all.contains_key(&name) {
                report.kept.push(format!("task {name}"));
            }
            node.restore_task(&caller, &name, &task).await?;
        }
        Ok(report)
    }
}

impl Restore {
    /// The same where nobody wants to hear of it on the way.
    ///
    /// # Errors
    /// As [`Restore::run`].
    pub async fn finish(self) -> Result<RestoreReport, NodeError> {
        let (to, mut told) = mpsc::channel(1);
        let listen = async { while told.recv().await.is_some() {} };
        tokio::join!(self.run(to), listen).0
    }
}

impl Node {
    /// Users and tokens of a name that is taken stay as they are here: whoever restores must not lose the way in.
    async fn restore_access(
        &self,
        caller: &Caller,
        access: Access,
        report: &mut RestoreReport,
    ) -> Result<(), NodeError> {
        let here = self.state();
        for (name, user) in access.users {
            if here.users.contains_key(&name) {
                report.kept.push(format!("user {name}"));
                continue;
            }
            self.order(caller, Command::PutUser { name, user }).await?;
            report.users += 1;
        }
        for token in access.tokens {
            if here.tokens.values().any(|known| known.name == token.name) {
                report.kept.push(format!("token {}", token.name));
                continue;
            }
            self.order(caller, Command::AddToken(token)).await?;
            report.tokens += 1;
        }
        if here.layout_commit != access.layout_commit {
            self.order(caller, Command::Cluster(Change::SetLayoutCommit(access.layout_commit))).await?;
        }
        Ok(())
    }
}

/// The second reading: values into their buckets, which come in the order of the file.
fn store(
    node: &Node,
    mut file: &File,
    options: &RestoreOptions,
    buckets: Vec<Bucket>,
    progress: Progress,
) -> Result<ImportReport, NodeError> {
    file.rewind().map_err(refused)?;
    let mut buckets = buckets.into_iter();
    let Some(first) = buckets.next() else { return Ok(ImportReport::default()) };
    let mut next = Some(first.clone());
    let mut storing = Storing::new(node.clone(), first, ExistingRow::Replace, ImportReport::default(), progress);
    let (mut reader, mut is_wanted) = (Reader::new(file), false);
    while let Some(line) = reader.next_line().map_err(refused)? {
        match line {
            Line::Value(text) if is_wanted => {
                let (entry, _) = exported::read(text, time::wall_ms()).map_err(|(_, wrong)| refused(wrong))?;
                storing.entry(0, entry, &String::new)?;
            }
            Line::Value(_) => {}
            Line::Part(part) => {
                if let Part::Bucket(head) = *part {
                    is_wanted = options.wants(&head.name);
                    if is_wanted && let Some(bucket) = next.take().or_else(|| buckets.next()) {
                        storing.turn_to(bucket)?;
                    }
                }
            }
        }
    }
    storing.finish()
}
