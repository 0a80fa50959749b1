//! Applies the commands that change a bucket's schema. A schema lists the bucket's indexed JSON
//! fields and its "strong" (linearizable) fields. Only a `map` bucket can have strong fields.
//! Concurrent writes to a map's other fields are merged.

use std::collections::{BTreeMap, BTreeSet};

use ringfort_base::id::BucketId;
use serde::{Deserialize, Serialize};

use super::{Bucket, State};
use crate::applied::Applied;
use crate::cluster::ring::layout::Layout;
use crate::control::audit_text::describe_bucket;
use crate::kv::bucket::{Definition, Kind, PartitionBy};
use crate::kv::index::{self, INDEXES_MAX, Index};
use crate::kv::map::patch::{DEPTH_MAX, NAME_BYTES_MAX};
use crate::kv::{key, pointer};
use crate::refusal::{Reason, Refused};
use crate::restore_marker;
use crate::site;

/// The maximum number of strong fields per bucket. One response header must be able to list them
/// all.
pub const STRONG_FIELDS_MAX: usize = 16;
/// The maximum length of a strong field's or an index's name.
const NAME_CHARS_MAX: usize = 64;
pub const STRONG_FIELDS_NO_TTL_MESSAGE: &str = "a bucket with strong fields has no ttl, because the machines' clocks would disagree on when they end";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Schema {
    pub strong_fields: BTreeSet<String>,
    pub indexes: BTreeMap<String, index::Definition>,
}

/// The schemas of the buckets that have a strong field or an index.
pub type Schemas = BTreeMap<BucketId, Schema>;

/// A change of a bucket's schema. Commands are stored in the Raft log, so variants are appended,
/// never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SchemaCommand {
    /// Creates or changes a `map` bucket. Its set of strong fields is fixed at creation.
    PutMap {
        name: String,
        definition: Definition,
        strong_fields: BTreeSet<String>,
    },
    PutIndex {
        bucket: String,
        name: String,
        index: index::Definition,
    },
    RemoveIndex {
        bucket: String,
        name: String,
    },
    /// Like `PutMap`, but partitions the bucket by key prefix ([`PartitionBy::Prefix`]). The bucket
    /// need not be a `map`.
    PutByPrefix {
        name: String,
        definition: Definition,
        strong_fields: BTreeSet<String>,
    },
}

impl SchemaCommand {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::PutMap {
                name,
                definition,
                strong_fields,
            } => {
                let description = describe_bucket(name, definition);
                format!(
                    "{description}, strong fields {}",
                    quoted_or_none(strong_fields)
                )
            }
            Self::PutByPrefix {
                name,
                definition,
                strong_fields,
            } => {
                let description = describe_bucket(name, definition);
                let strong_fields = if strong_fields.is_empty() {
                    String::new()
                } else {
                    format!(", strong fields {}", quoted_or_none(strong_fields))
                };
                format!("{description}{strong_fields}, partitioned by prefix")
            }
            Self::PutIndex {
                bucket,
                name,
                index,
            } => {
                let type_name = index.of_type.name();
                let field = index.field.escape_debug();
                format!(
                    "sets index `{name}` of bucket `{bucket}`: {type_name} at {}",
                    crate::privacy::mark_private(&field.to_string())
                )
            }
            Self::RemoveIndex { bucket, name } => {
                format!("removes index `{name}` of bucket `{bucket}`")
            }
        }
    }
}

fn quoted_or_none(names: &BTreeSet<String>) -> String {
    if names.is_empty() {
        "none".to_owned()
    } else {
        super::restore::quoted_list(names)
    }
}

/// The name of the internal bucket that stores a map's strong fields.
fn strong_bucket_name(map_id: BucketId) -> String {
    format!("~strong.{}", map_id.0)
}

fn strong_bucket_definition(map_definition: &Definition) -> Definition {
    let majority = map_definition.n / 2 + 1;
    Definition {
        kind: Kind::Strong,
        r: majority,
        w: majority,
        ttl_ms: None,
        ..*map_definition
    }
}

/// Returns why a bucket cannot have these strong fields, or `None` if it can.
pub fn strong_fields_error(
    definition: &Definition,
    strong_fields: &BTreeSet<String>,
) -> Option<String> {
    if strong_fields.is_empty() {
        None
    } else if definition.kind != Kind::Map {
        Some("only a bucket of kind `map`, whose fields merge, has strong fields".to_owned())
    } else if strong_fields.len() > STRONG_FIELDS_MAX
        || !strong_fields.iter().all(|name| is_valid_name(name))
    {
        Some(format!(
            "a bucket has at most {STRONG_FIELDS_MAX} strong fields, at the top of its records, each named with 1 to \
             {NAME_CHARS_MAX} characters A-Z a-z 0-9 _ . -"
        ))
    } else {
        definition
            .ttl_ms
            .map(|_| STRONG_FIELDS_NO_TTL_MESSAGE.to_owned())
    }
}

fn check_strong_fields(
    definition: &Definition,
    strong_fields: &BTreeSet<String>,
) -> Result<(), Refused> {
    match strong_fields_error(definition, strong_fields) {
        Some(explanation) => Err(Reason::Invalid.because(explanation)),
        None => Ok(()),
    }
}

impl State {
    pub fn schema(&self, bucket_id: BucketId) -> &Schema {
        static EMPTY_SCHEMA: Schema = Schema {
            strong_fields: BTreeSet::new(),
            indexes: BTreeMap::new(),
        };
        self.sections
            .schemas
            .get(&bucket_id)
            .unwrap_or(&EMPTY_SCHEMA)
    }

    /// Returns the names of a bucket's strong fields, and the internal bucket that stores their
    /// values.
    pub fn strong_fields(&self, bucket_id: BucketId) -> Option<(&BTreeSet<String>, &Bucket)> {
        let names = &self.schema(bucket_id).strong_fields;
        if names.is_empty() {
            return None;
        }

        Some((names, self.buckets.get(&strong_bucket_name(bucket_id))?))
    }

    /// Returns why the records of this map cannot have a TTL, or `None` if they can.
    pub fn ttl_refusal_reason(&self, map_id: BucketId) -> Option<&'static str> {
        let is_this_map = |name: &String| {
            self.buckets
                .get(name)
                .is_some_and(|bucket| bucket.id == map_id)
        };
        let is_shared_with_second_site = self
            .sections
            .site
            .buckets_without_ttl
            .iter()
            .any(is_this_map);

        if self.strong_fields(map_id).is_some() {
            Some(STRONG_FIELDS_NO_TTL_MESSAGE)
        } else if is_shared_with_second_site {
            Some(site::TTL_FORBIDDEN_REASON)
        } else {
            None
        }
    }

    pub fn indexes(&self) -> impl Iterator<Item = Index> {
        self.sections
            .schemas
            .iter()
            .flat_map(|(id, schema)| schema.indexes.values().map(|index| Index::new(*id, index)))
    }

    pub(super) fn apply_to_schemas(&mut self, command: SchemaCommand) -> Result<Applied, Refused> {
        if let SchemaCommand::PutIndex { bucket, .. } | SchemaCommand::RemoveIndex { bucket, .. } =
            &command
            && self.user_bucket(bucket)?.definition.kind == Kind::Queue
        {
            return Err(Reason::Conflict.because(format!(
                "`{bucket}` is a queue, and its indexes cannot be changed"
            )));
        }

        match command {
            SchemaCommand::PutMap {
                name,
                definition,
                strong_fields,
            } => self.put_bucket_with_strong_fields(
                name,
                definition,
                strong_fields,
                PartitionBy::Key,
            ),
            SchemaCommand::PutByPrefix {
                name,
                definition,
                strong_fields,
            } => {
                if let Some(explanation) = PartitionBy::Prefix.unsupported_reason(definition.kind) {
                    return Err(Reason::Invalid.because(explanation));
                }
                self.check_partition_by(&name, PartitionBy::Prefix)?;
                self.put_bucket_with_strong_fields(
                    name,
                    definition,
                    strong_fields,
                    PartitionBy::Prefix,
                )
            }
            SchemaCommand::PutIndex {
                bucket,
                name,
                index,
            } => self.put_index(&bucket, name, &index),
            SchemaCommand::RemoveIndex { bucket, name } => {
                let id = self.user_bucket(&bucket)?.id;
                if !self.schema(id).indexes.contains_key(&name) {
                    return Err(Reason::NotFound
                        .because(format!("bucket `{bucket}` has no index `{name}`")));
                }

                self.sections
                    .schemas
                    .entry(id)
                    .or_default()
                    .indexes
                    .remove(&name);
                self.sections
                    .schemas
                    .retain(|_, schema| *schema != Schema::default());
                Ok(Applied::Removed)
            }
        }
    }

    fn user_bucket(&self, name: &str) -> Result<&Bucket, Refused> {
        let is_hidden = key::is_internal_bucket(name) || restore_marker::is_marker(name);
        match self.buckets.get(name) {
            Some(bucket) if !is_hidden => Ok(bucket),
            Some(_) | None => Err(Refused::not_found("bucket", name)),
        }
    }

    fn put_bucket_with_strong_fields(
        &mut self,
        name: String,
        definition: Definition,
        strong_fields: BTreeSet<String>,
        partition_by: PartitionBy,
    ) -> Result<Applied, Refused> {
        check_strong_fields(&definition, &strong_fields)?;

        let existing_bucket = self
            .buckets
            .get(&name)
            .filter(|bucket| bucket.definition.kind == definition.kind);
        if let Some(existing_fields) = existing_bucket
            .map(|bucket| &self.schema(bucket.id).strong_fields)
            .filter(|existing_fields| **existing_fields != strong_fields)
        {
            let explanation = format!(
                "bucket `{name}` keeps its strong fields ({}); export it into a new bucket",
                quoted_or_none(existing_fields)
            );
            return Err(Reason::Conflict.because(explanation));
        }

        let new_bucket_id = partition_by.bucket_id(self.next_bucket_id);
        let applied = self.put_partitioned_bucket(name, definition.clone(), partition_by)?;
        if applied == Applied::Created && !strong_fields.is_empty() {
            self.add_strong_fields(new_bucket_id, &definition, strong_fields);
        }
        Ok(applied)
    }

    /// Records the strong fields of a newly created map, and adds the internal bucket that stores
    /// their values.
    pub(super) fn add_strong_fields(
        &mut self,
        map_id: BucketId,
        definition: &Definition,
        strong_fields: BTreeSet<String>,
    ) {
        self.add_partitioned_bucket(
            strong_bucket_name(map_id),
            strong_bucket_definition(definition),
            PartitionBy::of_bucket(map_id),
        );
        self.sections.schemas.insert(
            map_id,
            Schema {
                strong_fields,
                ..Schema::default()
            },
        );
    }

    /// Returns the map's internal strong-fields bucket, updated to match the map's new
    /// `definition`, for the caller to store. Returns `None` if the map has no strong fields.
    ///
    /// A change of the replica count or quorums may start a transition in `layout`.
    pub(super) fn redefined_strong_fields_bucket(
        &self,
        map_id: BucketId,
        definition: &Definition,
        layout: &mut Layout,
    ) -> Result<Option<(String, Bucket)>, Refused> {
        let Some((names, _)) = self.strong_fields(map_id) else {
            return Ok(None);
        };

        check_strong_fields(definition, names)?;
        self.redefined_internal_bucket(
            strong_bucket_name(map_id),
            strong_bucket_definition(definition),
            layout,
        )
    }

    pub(super) fn remove_schema(&mut self, bucket_id: BucketId) {
        if self.sections.schemas.contains_key(&bucket_id) {
            self.sections.schemas.remove(&bucket_id);
            self.buckets.remove(&strong_bucket_name(bucket_id));
        }
    }

    fn put_index(
        &mut self,
        bucket: &str,
        name: String,
        index: &index::Definition,
    ) -> Result<Applied, Refused> {
        let Bucket { id, definition, .. } = self.user_bucket(bucket)?;
        self.check_not_file_bucket(bucket)?;
        let schema = self.schema(*id);
        let id = *id;

        let invalid_error = |explanation: String| Reason::Invalid.because(explanation);
        if !is_valid_name(&name) {
            return Err(Refused::BadName(format!(
                "an index's name has 1 to {NAME_CHARS_MAX} characters A-Z a-z 0-9 _ . -"
            )));
        }

        let path = pointer::parse_field_path(&index.field)
            .map_err(|explanation| invalid_error(format!("field: {explanation}")))?;
        if index.field.is_empty() || index.field.len() > NAME_BYTES_MAX || path.len() > DEPTH_MAX {
            return Err(invalid_error(format!(
                "field: give a JSON pointer such as `/country`, of at most {NAME_BYTES_MAX} bytes and {DEPTH_MAX} levels"
            )));
        }

        if definition.kind == Kind::Register
            || path
                .first()
                .is_some_and(|first| schema.strong_fields.contains(first))
        {
            return Err(invalid_error(
                "a register or a strong field has no index; a bucket of kind `strong` can have one"
                    .to_owned(),
            ));
        }
        if schema.indexes.len() >= INDEXES_MAX && !schema.indexes.contains_key(&name) {
            return Err(Reason::Full.because(format!(
                "bucket `{bucket}` has {INDEXES_MAX} indexes, which is the most; remove one"
            )));
        }

        let index = index::Definition {
            field: pointer::format_path(&path),
            of_type: index.of_type,
        };
        let indexes = &mut self.sections.schemas.entry(id).or_default().indexes;
        match indexes.insert(name, index.clone()) {
            None => Ok(Applied::Created),
            Some(old) if old == index => Ok(Applied::Unchanged),
            Some(_) => Ok(Applied::Changed),
        }
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=NAME_CHARS_MAX).contains(&name.len())
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Derives a valid index name from a field's JSON pointer.
pub fn index_name_for(field: &str) -> String {
    let sanitize_char = |character: char| {
        if character.is_ascii_alphanumeric() || "_-".contains(character) {
            character
        } else {
            '_'
        }
    };
    field
        .trim_start_matches('/')
        .chars()
        .take(NAME_CHARS_MAX)
        .map(sanitize_char)
        .collect()
}
