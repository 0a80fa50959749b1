//! Builds the audit log text for a command that changes an existing resource. The text lists the
//! old and the new value of each changed field.

use super::fleets::{self, FleetCommand};
use super::members::ClusterChange;
use super::schemas::SchemaCommand;
use super::{Command, State};
use crate::access::scope;
use crate::change_log::sink::{self, SinkCommand};
use crate::kv::bucket;
use crate::privacy::mark_private;
use crate::sources;
use crate::sources::state::{PutSource, SourceCommand};
use crate::tasks::definition::Definition;
use crate::tasks::state::TaskCommand;
use ringfort_base::units::exact_duration;

/// The name and the displayed value of each field of a resource.
type Fields = Vec<(&'static str, String)>;

impl Command {
    /// Like [`Self::describe`], but lists the old and new values if the command changes a resource
    /// that exists in `state`.
    pub fn describe_with_old_values(&self, state: &State) -> String {
        let describe_without_old_values = || {
            let Self::Cluster(change) = self else {
                return self.describe();
            };
            change.describe(|node| state.machine_label(node))
        };

        let Some((label, old_fields, new_fields)) = self.old_and_new_fields(state) else {
            return describe_without_old_values();
        };

        let differing_fields = old_fields
            .iter()
            .zip(&new_fields)
            .filter(|(old, new)| old != new);
        let changes: Vec<_> = differing_fields
            .map(|((name, old), (_, new))| format!("{name} from {old} to {new}"))
            .collect();

        if changes.is_empty() {
            describe_without_old_values()
        } else {
            format!("changes {label}: {}", changes.join("; "))
        }
    }

    /// Returns a label for the changed resource, its old fields and its new fields.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "any other command says all in its own words"
    )]
    fn old_and_new_fields(&self, state: &State) -> Option<(String, Fields, Fields)> {
        Some(match self {
            Self::PutBucket { name, definition }
            | Self::Schema(
                SchemaCommand::PutMap {
                    name, definition, ..
                }
                | SchemaCommand::PutByPrefix {
                    name, definition, ..
                },
            ) => (
                format!("bucket `{name}`"),
                bucket_fields(&state.buckets.get(name)?.definition),
                bucket_fields(definition),
            ),
            Self::Fleet(command) => fleet_old_and_new(command, state)?,
            Self::SetScopes { name, scopes } => {
                let fields = |scopes| vec![("rights", scope::describe(scopes))];
                (
                    format!("user `{name}`"),
                    fields(&state.users.get(name)?.scopes),
                    fields(scopes),
                )
            }
            Self::PutUser { name, user } => {
                let old_user = state
                    .users
                    .get(name)
                    .filter(|old_user| old_user.scopes != user.scopes)?;
                let password_note = if old_user.password_hash == user.password_hash {
                    ""
                } else {
                    " and replaces their password"
                };
                let fields = |scopes| vec![("rights", scope::describe(scopes))];
                (
                    format!("user `{name}`{password_note}"),
                    fields(&old_user.scopes),
                    fields(&user.scopes),
                )
            }
            Self::Task(TaskCommand::Put {
                name, definition, ..
            }) => (
                format!("task `{name}`"),
                task_fields(&state.tasks.by_name.get(name)?.definition),
                task_fields(definition),
            ),
            Self::Source(
                SourceCommand::Put { name, put }
                | SourceCommand::PutWithTableOptions { name, put, .. },
            ) => source_old_and_new(state, name, put)?,
            Self::Sink(SinkCommand::Put {
                name,
                buckets,
                definition,
                ..
            }) => sink_old_and_new(state, name, buckets, definition)?,
            Self::Sink(SinkCommand::PutWithAuthorization {
                name,
                buckets,
                definition,
                authorization,
                ..
            }) => {
                let (label, old, new) = sink_old_and_new(state, name, buckets, definition)?;
                let authorization_note = if authorization.is_some() {
                    " and its authorization"
                } else {
                    ""
                };
                (label + authorization_note, old, new)
            }
            Self::Cluster(ClusterChange::SetZoneOrWeight { node, zone, weight }) => {
                let old_member = state.member(*node)?;
                let fields = |zone: &str, weight: u32| {
                    vec![("zone", zone.to_owned()), ("weight", weight.to_string())]
                };
                let new_fields = fields(
                    zone.as_ref().unwrap_or(&old_member.zone),
                    weight.unwrap_or(old_member.weight),
                );
                (
                    state.machine_label(*node),
                    fields(&old_member.zone, old_member.weight),
                    new_fields,
                )
            }
            _ => return None,
        })
    }
}

fn source_old_and_new(
    state: &State,
    name: &str,
    put: &PutSource,
) -> Option<(String, Fields, Fields)> {
    let (old_source, old_task) = state.source(name).ok()?;
    let label = format!(
        "source `{name}`{}",
        if put.secret.is_some() {
            " and its secret"
        } else {
            ""
        }
    );

    // The audit log omits a URL's query string, which may hold a secret. If that is the only part
    // of the URL that has changed, add a note so that the change still appears.
    let has_only_query_changed = old_source.definition.location != put.definition.location
        && old_source.definition.location_without_query()
            == put.definition.location_without_query();
    let query_note = if has_only_query_changed {
        " (the query changes)"
    } else {
        ""
    };

    Some((
        label,
        source_fields(&old_source.definition, &old_task.definition, ""),
        source_fields(&put.definition, &put.task, query_note),
    ))
}

fn sink_old_and_new(
    state: &State,
    name: &str,
    buckets: &[String],
    definition: &sink::Definition,
) -> Option<(String, Fields, Fields)> {
    let old_sink = state.sections.sinks.by_name.get(name)?;
    let old_fields = sink_fields(
        &old_sink.definition,
        old_sink.feeds.keys().cloned().collect(),
        "",
    );
    let has_same_path = old_sink.definition.path_and_query() == definition.path_and_query();
    let path_note = if has_same_path {
        ""
    } else {
        " (the path changes)"
    };

    Some((
        format!("sink `{name}`"),
        old_fields,
        sink_fields(definition, buckets.to_vec(), path_note),
    ))
}

fn fleet_old_and_new(command: &FleetCommand, state: &State) -> Option<(String, Fields, Fields)> {
    let (name, definition, new_bytes_per_hour) = match command {
        FleetCommand::Put { name, definition } => (name, definition, None),
        FleetCommand::PutWithVolume {
            name,
            definition,
            bytes_per_hour,
        } => (name, definition, Some(*bytes_per_hour)),
        FleetCommand::Remove { .. }
        | FleetCommand::Block { .. }
        | FleetCommand::Unblock { .. }
        | FleetCommand::SetVolume { .. } => return None,
    };

    let old_bytes_per_hour = state.fleet_bytes_per_hour(name);
    Some((
        format!("fleet `{name}`"),
        fleets::audit_fields_with_volume(&state.fleet(name).ok()?.definition, old_bytes_per_hour),
        fleets::audit_fields_with_volume(
            definition,
            new_bytes_per_hour.unwrap_or(old_bytes_per_hour),
        ),
    ))
}

fn bucket_fields(definition: &bucket::Definition) -> Fields {
    vec![
        ("n", definition.n.to_string()),
        ("r", definition.r.to_string()),
        ("w", definition.w.to_string()),
        (
            "ttl",
            definition
                .ttl_ms
                .map_or_else(|| "none".to_owned(), exact_duration),
        ),
        ("class", format!("{:?}", definition.class).to_lowercase()),
    ]
}

fn task_fields(definition: &Definition) -> Fields {
    vec![
        ("schedule", definition.schedule.to_string()),
        (
            "call",
            definition
                .call_without_query()
                .map_or_else(|| "none".to_owned(), mark_private),
        ),
        ("late", exact_duration(definition.start_delay_ms_max)),
        (
            "overlap",
            format!("{:?}", definition.overlap).to_lowercase(),
        ),
        ("tries", definition.attempts_max.to_string()),
        ("limit", exact_duration(definition.time_limit_ms)),
    ]
}

fn source_fields(
    definition: &sources::definition::Definition,
    task: &Definition,
    address_note: &str,
) -> Fields {
    vec![
        (
            "address",
            mark_private(definition.location_without_query()) + address_note,
        ),
        ("target", format!("bucket `{}`", definition.bucket)),
        ("mode", definition.mode.name().to_owned()),
        ("schedule", task.schedule.to_string()),
    ]
}

fn sink_fields(definition: &sink::Definition, mut buckets: Vec<String>, path_note: &str) -> Fields {
    buckets.sort_unstable();
    vec![
        ("buckets", mark_private(&buckets.join(", "))),
        (
            "receiver",
            mark_private(&definition.abridged_target()) + path_note,
        ),
        ("single", definition.one_event_per_request.to_string()),
        ("keep", exact_duration(definition.retention_ms)),
        ("behind", exact_duration(definition.lag_alarm_ms)),
    ]
}
