//! The format level says which commands, bucket kinds, records and peer messages a cluster may use. It only rises, and
//! only when no machine runs a release below it or can go back to one.

use serde::{Deserialize, Serialize};

use super::{Token, User};
use crate::app::AppCommand;
use crate::control::members::MemberState;
use crate::control::schemas::SchemaCommand;
use crate::control::{Applied, Command, Refused, State};
use crate::kv::bucket::Kind;
use crate::kv::index;
use crate::log::sink::SinkCommand;
use crate::tasks::state::TaskCommand;
use ringfort_base::id::{BucketId, NodeId};
use ringfort_base::release;

#[cfg(test)]
mod tests;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Level(pub u8);

/// The first release of each level above the base, in order.
const FIRST_RELEASES: [&str; 4] = ["0.3.0", "0.4.0", "0.5.0", "0.6.0"];

impl Level {
    /// All that release 0.2.0 reads.
    pub const BASE: Self = Self(0);
    /// All that release 0.3.0 adds.
    pub const ONE: Self = Self(1);
    /// All that release 0.4.0 adds.
    pub const TWO: Self = Self(2);
    /// All that release 0.5.0 adds.
    pub const THREE: Self = Self(3);
    /// All that release 0.6.0 adds.
    pub const FOUR: Self = Self(4);
    /// The highest that this program reads.
    pub const NEWEST: Self = Self::FOUR;

    /// The highest level that a release reads, as far as this program knows.
    #[must_use]
    pub fn of(name: &str) -> Self {
        let reached = (1..=u8::MAX).zip(FIRST_RELEASES).filter(|(_, first)| !release::is_newer(first, name));
        Self(reached.map(|(level, _)| level).max().unwrap_or(0))
    }

    /// This level with its first release; none for the base.
    #[must_use]
    pub fn format(self) -> Option<Format> {
        let first = FIRST_RELEASES.get(usize::from(self.0).checked_sub(1)?)?;
        Some(Format { level: self, release: (*first).to_owned() })
    }
}

/// A level as it is stored. It names its release, so that an older program can say what it needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Format {
    pub level: Level,
    pub release: String,
}

impl Command {
    /// The level that the cluster must have before this command enters its log.
    #[must_use]
    pub fn level(&self) -> Level {
        // Do not recurse here. Rust 1.95 (LLVM 22) turns `inner.level().max(THREE)` into a loop and then assumes that
        // every result is at least three, so a new cluster refuses its first command.
        let mut level = self.own_level();
        let mut current = self;
        while let Self::Ordered { command, .. } | Self::Audited { command, .. } = current {
            level = level.max(command.own_level());
            current = command;
        }
        level
    }

    /// The level of this command alone, without the command that it wraps.
    fn own_level(&self) -> Level {
        match self {
            Self::Ordered { .. } => Level::BASE,
            Self::BeginBranch { .. } => Level::FOUR,
            Self::Audited { .. } | Self::Hub(_) => Level::THREE,
            Self::Restore(_) | Self::App(AppCommand::Declare { .. }) => Level::FOUR,
            Self::PutBucket { definition, .. } => match definition.kind {
                Kind::Lww | Kind::Siblings => Level::BASE,
                Kind::Strong | Kind::Register | Kind::Map => Level::ONE,
                Kind::File | Kind::Queue => Level::TWO,
            },
            // It has its own gate: `State::check_raise`.
            Self::RaiseLevel(_) => Level::BASE,
            Self::Schema(SchemaCommand::PutIndex { index, .. }) if index.of_type == index::Type::NumberWithComma => {
                Level::TWO
            }
            Self::Schema(SchemaCommand::PutByPrefix { .. }) | Self::UpdateRestore { .. } => Level::THREE,
            Self::Sink(SinkCommand::PutAuthorized { .. }) | Self::Trust(_) => Level::TWO,
            Self::Sink(SinkCommand::Put { definition, .. }) if definition.export().is_some() => Level::TWO,
            Self::Task(TaskCommand::Put { definition, .. }) if definition.export().is_some() => Level::TWO,
            Self::Document(_) | Self::Source(_) | Self::Sink(_) | Self::Schema(_) | Self::Set(_) => Level::ONE,
            Self::Fleet(command) => command.level(),
            Self::StartPresence { .. } | Self::Site(_) | Self::RaiseFences { .. } => Level::ONE,
            Self::RaiseStamps { .. } | Self::App(AppCommand::Hold(_) | AppCommand::AddOutputs(_)) => Level::THREE,
            Self::SetGroups { .. } | Self::RestoreUserId { .. } | Self::App(AppCommand::SetSecret { .. }) => {
                Level::THREE
            }
            Self::RaiseFloors { .. } | Self::StartCacheDrops | Self::StopPresence { .. } | Self::App(_) => Level::TWO,
            Self::Task(TaskCommand::Enrol { .. } | TaskCommand::Retire { .. }) => Level::ONE,
            Self::AddToken(Token { rights, .. }) => rights.level(),
            Self::PutUser { user: User { scopes, .. }, .. }
            | Self::AddFirstUser { user: User { scopes, .. }, .. }
            | Self::SetScopes { scopes, .. } => scopes.iter().map(|scope| scope.level()).max().unwrap_or(Level::BASE),
            Self::Begin(_)
            | Self::RemoveBucket { .. }
            | Self::SetColumns { .. }
            | Self::RemoveToken { .. }
            | Self::RemoveUser { .. }
            | Self::AddSession { .. }
            | Self::RemoveSession { .. }
            | Self::Note
            | Self::SetPassword { .. }
            | Self::SignIn { .. }
            | Self::ChangePassword { .. }
            | Self::NoteAccess
            | Self::Cluster(_)
            | Self::Recovered { .. }
            | Self::Update(_)
            | Self::Task(_) => Level::BASE,
        }
    }

    /// The format to which this command raises the cluster.
    #[must_use]
    pub fn raises_to(&self) -> Option<&Format> {
        if let Self::Ordered { command, .. } | Self::Audited { command, .. } = self {
            return command.raises_to();
        }
        if let Self::RaiseLevel(format) = self { Some(format) } else { None }
    }
}

impl State {
    #[must_use]
    pub fn level(&self) -> Level {
        self.sections.format.as_ref().map_or(Level::BASE, |format| format.level)
    }

    /// Whether a node understands the messages of this level. That is enough for one that stores no new format.
    #[must_use]
    pub fn understands(&self, node: NodeId, level: Level) -> bool {
        self.level() >= level || self.member(node).is_some_and(|member| Level::of(&member.release) >= level)
    }

    /// Fails while a machine runs an older release, or a rollback could bring one back.
    pub fn check_raise(&self, format: &Format) -> Result<(), Refused> {
        let is_older = |name: &str| release::is_newer(&format.release, name);
        let refuse = |why: String| Err(Refused::Level(format!("this needs release {}, but {why}", format.release)));
        let members: Vec<_> = self.members.values().filter(|member| member.state != MemberState::Removed).collect();
        // A founder raises the level before it has announced its release.
        let has_told = |name: &str| !name.is_empty() || members.len() > 1;
        if let Some(old) = members.iter().find(|member| has_told(&member.release) && is_older(&member.release)) {
            let name = &old.name;
            let runs = &old.release;
            let finish = self.update.open_releases().next().map_or("", |_| ", then run `ringfort update finish`");
            return refuse(format!("{name} still runs {runs}; update all machines{finish}"));
        }
        match self.update.open_releases().find(|name| is_older(name)) {
            Some(old) => refuse(format!("the cluster can still go back to {old}; run `ringfort update finish` first")),
            None => Ok(()),
        }
    }

    pub(super) fn raise_level(&mut self, format: Format) -> Result<Applied, Refused> {
        if format.level <= self.level() {
            return Ok(Applied::Unchanged);
        }
        self.check_raise(&format)?;
        let is_new_to_level_two = self.level() < Level::TWO && format.level >= Level::TWO;
        self.sections.format = Some(format);
        if is_new_to_level_two {
            self.sections.first_bucket_of_level_two = Some(BucketId(self.next_bucket));
            self.let_all_refused_states_follow();
            self.keep_fleets_unlimited();
        }
        Ok(Applied::Changed)
    }

    /// Refuses a command that got into the log without the level that it needs.
    pub(super) fn check_level(&self, needed: Level) -> Result<(), Refused> {
        if needed <= self.level() {
            return Ok(());
        }
        Err(Refused::Level(format!("this needs format level {}; run `ringfort update finish` first", needed.0)))
    }

    /// Keeps a program out that cannot read the cluster's data.
    pub(super) fn check_release(&self, runs: &str) -> Result<(), Refused> {
        let Some(Format { release: first, .. }) = &self.sections.format else { return Ok(()) };
        if !release::is_newer(first, runs) {
            return Ok(());
        }
        // A variant that the older program can decode.
        Err(Refused::Update(format!(
            "this cluster needs release {first} or newer, and this machine runs {runs}; install a newer one here"
        )))
    }
}
