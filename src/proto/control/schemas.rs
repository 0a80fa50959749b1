//! Applies the commands that change a bucket's schema: which fields of its values are strong
//! (linearizable rather than merged), and which have an index.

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
/// The longest name of a strong field or an index.
const NAME_CHARS_MAX: usize = 64;
pub const NO_TTL: &str = "a bucket with strong fields has no ttl, because the machines' clocks would disagree on when they end";

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Schema {
    pub strong: BTreeSet<String>,
    pub indexes: BTreeMap<String, index::Definition>,
}

/// The schemas of the buckets that have a strong field or an index.
pub type Schemas = BTreeMap<BucketId, Schema>;

/// Stored in the control journal: variants are appended, never reordered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SchemaCommand {
    /// Like `PutBucket`, with strong fields that can never change.
    PutMap {
        name: String,
        definition: Definition,
        strong: BTreeSet<String>,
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
    /// Like `PutMap` for any kind, with [`PartitionBy::Prefix`].
    PutByPrefix {
        name: String,
        definition: Definition,
        strong: BTreeSet<String>,
    },
}

impl SchemaCommand {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::PutMap {
                name,
                definition,
                strong,
            } => {
                let bucket = describe_bucket(name, definition);
                format!("{bucket}, strong fields {}", quoted_or_none(strong))
            }
            Self::PutByPrefix {
                name,
                definition,
                strong,
            } => {
                let bucket = describe_bucket(name, definition);
                let strong = if strong.is_empty() {
                    String::new()
                } else {
                    format!(", strong fields {}", quoted_or_none(strong))
                };
                format!("{bucket}{strong}, partitioned by prefix")
            }
            Self::PutIndex {
                bucket,
                name,
                index,
            } => {
                let of_type = index.of_type.name();
                let field = index.field.escape_debug();
                format!(
                    "sets index `{name}` of bucket `{bucket}`: {of_type} at {}",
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
        super::restore::quoted(names)
    }
}

/// The name of the internal bucket that stores the strong fields of `map`.
fn strong_bucket(map: BucketId) -> String {
    format!("~strong.{}", map.0)
}

fn strong_bucket_definition(map: &Definition) -> Definition {
    let majority = map.n / 2 + 1;
    Definition {
        kind: Kind::Strong,
        r: majority,
        w: majority,
        ttl_ms: None,
        ..*map
    }
}

/// Returns why a bucket cannot have these strong fields, or `None` if it can.
pub fn why_not_strong(definition: &Definition, strong: &BTreeSet<String>) -> Option<String> {
    if strong.is_empty() {
        None
    } else if definition.kind != Kind::Map {
        Some("only a bucket of kind `map`, whose fields merge, has strong fields".to_owned())
    } else if strong.len() > STRONG_FIELDS_MAX || !strong.iter().all(|name| is_valid_name(name)) {
        Some(format!(
            "a bucket has at most {STRONG_FIELDS_MAX} strong fields, at the top of its records, each named with 1 to \
             {NAME_CHARS_MAX} characters A-Z a-z 0-9 _ . -"
        ))
    } else {
        definition.ttl_ms.map(|_| NO_TTL.to_owned())
    }
}

fn check_strong_fields(definition: &Definition, strong: &BTreeSet<String>) -> Result<(), Refused> {
    match why_not_strong(definition, strong) {
        Some(why) => Err(Reason::Invalid.because(why)),
        None => Ok(()),
    }
}

impl State {
    pub fn schema(&self, bucket: BucketId) -> &Schema {
        static EMPTY_SCHEMA: Schema = Schema {
            strong: BTreeSet::new(),
            indexes: BTreeMap::new(),
        };
        self.sections.schemas.get(&bucket).unwrap_or(&EMPTY_SCHEMA)
    }

    /// The strong fields of a bucket, with the bucket that holds them.
    pub fn strong_fields(&self, bucket: BucketId) -> Option<(&BTreeSet<String>, &Bucket)> {
        let names = &self.schema(bucket).strong;
        if names.is_empty() {
            return None;
        }

        Some((names, self.buckets.get(&strong_bucket(bucket))?))
    }

    /// Returns why the records of this map cannot have a TTL, or `None` if they can.
    pub fn why_no_ttl(&self, map: BucketId) -> Option<&'static str> {
        let is_this_map = |name: &String| {
            self.buckets
                .get(name)
                .is_some_and(|bucket| bucket.id == map)
        };
        let is_linked = self.sections.site.without_ttl.iter().any(is_this_map);

        if self.strong_fields(map).is_some() {
            Some(NO_TTL)
        } else if is_linked {
            Some(site::NO_TTL)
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
                strong,
            } => self.put_map(name, definition, strong, PartitionBy::Key),
            SchemaCommand::PutByPrefix {
                name,
                definition,
                strong,
            } => {
                if let Some(why) = PartitionBy::Prefix.unsupported_reason(definition.kind) {
                    return Err(Reason::Invalid.because(why));
                }
                self.check_partition_by(&name, PartitionBy::Prefix)?;
                self.put_map(name, definition, strong, PartitionBy::Prefix)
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

    fn put_map(
        &mut self,
        name: String,
        definition: Definition,
        strong: BTreeSet<String>,
        partition_by: PartitionBy,
    ) -> Result<Applied, Refused> {
        check_strong_fields(&definition, &strong)?;

        let existing_bucket = self
            .buckets
            .get(&name)
            .filter(|bucket| bucket.definition.kind == definition.kind);
        if let Some(existing) = existing_bucket
            .map(|bucket| &self.schema(bucket.id).strong)
            .filter(|existing| **existing != strong)
        {
            let why = format!(
                "bucket `{name}` keeps its strong fields ({}); export it into a new bucket",
                quoted_or_none(existing)
            );
            return Err(Reason::Conflict.because(why));
        }

        let id = partition_by.id(self.next_bucket);
        let applied = self.put_partitioned_bucket(name, definition.clone(), partition_by)?;
        if applied == Applied::Made && !strong.is_empty() {
            self.add_strong_fields(id, &definition, strong);
        }
        Ok(applied)
    }

    /// Gives a map that was just created its strong fields, and the bucket that stores them.
    pub(super) fn add_strong_fields(
        &mut self,
        map: BucketId,
        definition: &Definition,
        strong: BTreeSet<String>,
    ) {
        self.add_partitioned_bucket(
            strong_bucket(map),
            strong_bucket_definition(definition),
            PartitionBy::of(map),
        );
        self.sections.schemas.insert(
            map,
            Schema {
                strong,
                ..Schema::default()
            },
        );
    }

    /// Returns a copy of the internal bucket of a map's strong fields, updated to match the map's
    /// new `definition`. May start a transition in `layout`, but does not store the copy.
    pub(super) fn strong_bucket_for(
        &self,
        map: BucketId,
        definition: &Definition,
        layout: &mut Layout,
    ) -> Result<Option<(String, Bucket)>, Refused> {
        let Some((names, _)) = self.strong_fields(map) else {
            return Ok(None);
        };

        check_strong_fields(definition, names)?;
        self.redefined_internal_bucket(
            strong_bucket(map),
            strong_bucket_definition(definition),
            layout,
        )
    }

    pub(super) fn remove_schema(&mut self, bucket: BucketId) {
        if self.sections.schemas.contains_key(&bucket) {
            self.sections.schemas.remove(&bucket);
            self.buckets.remove(&strong_bucket(bucket));
        }
    }

    fn put_index(
        &mut self,
        bucket: &str,
        name: String,
        index: &index::Definition,
    ) -> Result<Applied, Refused> {
        let Bucket { id, definition, .. } = self.user_bucket(bucket)?;
        self.check_no_files(bucket)?;
        let schema = self.schema(*id);
        let id = *id;

        let invalid = |why: String| Reason::Invalid.because(why);
        if !is_valid_name(&name) {
            return Err(Refused::BadName(format!(
                "an index's name has 1 to {NAME_CHARS_MAX} characters A-Z a-z 0-9 _ . -"
            )));
        }

        let path =
            pointer::of_field(&index.field).map_err(|why| invalid(format!("field: {why}")))?;
        if index.field.is_empty() || index.field.len() > NAME_BYTES_MAX || path.len() > DEPTH_MAX {
            return Err(invalid(format!(
                "field: give a JSON pointer such as `/country`, of at most {NAME_BYTES_MAX} bytes and {DEPTH_MAX} levels"
            )));
        }

        if definition.kind == Kind::Register
            || path
                .first()
                .is_some_and(|first| schema.strong.contains(first))
        {
            return Err(invalid(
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
            field: pointer::join(&path),
            of_type: index.of_type,
        };
        let indexes = &mut self.sections.schemas.entry(id).or_default().indexes;
        match indexes.insert(name, index.clone()) {
            None => Ok(Applied::Made),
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
    let sanitize_char = |letter: char| {
        if letter.is_ascii_alphanumeric() || "_-".contains(letter) {
            letter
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
