//! Defines the fields of a map record (a JSON object in which concurrent writes merge), merges
//! them, and renders them as JSON.
//!
//! A field is a list of immutable *items*. A write removes some items and adds others. Each item
//! carries the *dot* (unique id) of the write that created it. If a replica has seen an item's dot
//! but no longer holds the item, a merge treats the item as removed. So a removal needs no
//! tombstone, and does not affect the items of concurrent writes. Source: the dot store of Almeida,
//! Shoker and Baquero 2018.
//!
//! A field's *base* is the last value that was assigned to it.
//! - A counter is a base integer plus one *total* for each actor (one process run of a node). A
//!   total is the sum of that actor's adds.
//! - A set is a base list plus added elements.
//!
//! Any integer or list can serve as a base, so a record that is exported and imported as plain JSON
//! still accepts the same writes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::CONTEXT_ACTORS_MAX;
use super::patch::{self, DEPTH_MAX};
use super::retries::MergeSide;
use crate::kv::causal::{Context, Dot};
use crate::kv::object::Stamp;
use crate::mutant::Mutant;

/// The content of an item. Each `String` holds JSON.
///
/// This enum is persisted by variant index, so add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum ItemContent {
    /// An assigned value. The latest one is the field's base. A JSON object is stored as `{}`, and
    /// its members become child fields.
    Value(String),
    /// An element that was added to a set.
    Element(String),
    /// Marks an element as removed from a base list. `list_dot` identifies the write that assigned
    /// the list.
    RemovedElement { list_dot: Dot, element: String },
    /// The sum of one actor's adds to a counter. `first_write_number` is the dot counter of the
    /// first of these adds. Only that actor updates the total.
    Total { first_write_number: u64, sum: i128 },
    /// Marks the total whose first write is `total_start` as removed. `sum` and `last_write_number`
    /// are the total's value and latest write at the time of the removal.
    ///
    /// A concurrent add makes the total survive a merge. `sum` is then subtracted from it, so that
    /// only the concurrent adds count.
    Reset {
        total_start: Dot,
        last_write_number: u64,
        sum: i128,
    },
    /// Records that this write added `amount` to the total that starts at `first_write_number`. A
    /// merge uses these notes to count a retried request only once. Requires the cluster's data
    /// format level to be at least 4.
    AddNote {
        request_id: u64,
        first_write_number: u64,
        amount: i64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) stamp: Stamp,
    pub(super) dot: Dot,
    pub(super) content: ItemContent,
}

/// A field's shape: the data type that decides which changes it accepts and how it is rendered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shape {
    Plain,
    Counter,
    Set,
    Map,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Field {
    /// Sorted by timestamp, so the latest item comes last.
    pub(super) items: Vec<Item>,
    pub(super) children: BTreeMap<String, Field>,
}

impl Item {
    /// The shape that this item gives its field. `None` for a marker or note, which holds no value.
    pub(super) fn shape(&self) -> Option<Shape> {
        match &self.content {
            ItemContent::Value(json) if json == "{}" => Some(Shape::Map),
            ItemContent::Value(json) if json.starts_with('[') => Some(Shape::Set),
            ItemContent::Value(json) if json.parse::<i128>().is_ok() => Some(Shape::Counter),
            ItemContent::Value(_) => Some(Shape::Plain),
            ItemContent::Element(_) => Some(Shape::Set),
            ItemContent::Total { .. } => Some(Shape::Counter),
            ItemContent::RemovedElement { .. }
            | ItemContent::Reset { .. }
            | ItemContent::AddNote { .. } => None,
        }
    }

    /// The dot of the write that began this total, or `None` if the item is not a total.
    pub(super) fn total_start(&self) -> Option<Dot> {
        if let ItemContent::Total {
            first_write_number, ..
        } = self.content
        {
            Some(Dot {
                counter: first_write_number,
                ..self.dot
            })
        } else {
            None
        }
    }
}

pub(super) fn parse_list(list_json: &str) -> Vec<&str> {
    serde_json::from_str::<Vec<&RawValue>>(list_json)
        .unwrap_or_default()
        .into_iter()
        .map(RawValue::get)
        .collect()
}

impl Field {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.children.is_empty()
    }

    fn latest_own_write(&self) -> Option<(Stamp, Dot, Shape)> {
        #[cfg(test)]
        super::tests::count_shape_read();
        self.items
            .iter()
            .rev()
            .find_map(|item| Some((item.stamp, item.dot, item.shape()?)))
    }

    fn latest_subtree_write(&self) -> Option<(Stamp, Dot, Shape)> {
        let latest_in_children = self
            .children
            .values()
            .filter_map(Self::latest_subtree_write)
            .max();
        self.latest_own_write()
            .max(latest_in_children.map(|(stamp, dot, _)| (stamp, dot, Shape::Map)))
    }

    /// Whether the field is visible in the JSON. The children are searched in reverse order for
    /// speed: a patch removes fields in name order, so the remaining children are at the end.
    pub(super) fn exists(&self) -> bool {
        self.latest_own_write().is_some() || self.children.values().rev().any(Self::exists)
    }

    /// Whether the field has this shape or does not exist. Each edit checks that all ancestors of
    /// the edited field are maps, so `Shape::Map` has a fast path that skips the descendants.
    pub(super) fn allows_shape(&self, shape: Shape) -> bool {
        let is_map_or_unset = self
            .latest_own_write()
            .is_none_or(|(.., item_shape)| item_shape == Shape::Map);
        shape == Shape::Map && is_map_or_unset
            || self
                .shape()
                .is_none_or(|current_shape| current_shape == shape)
    }

    /// The shape of the latest write to the field or its descendants. `None` if the field does not
    /// exist.
    pub(super) fn shape(&self) -> Option<Shape> {
        self.latest_subtree_write().map(|(.., shape)| shape)
    }

    /// The dot and JSON of the field's base. `None` if there is no base, or its shape is not
    /// `shape`.
    pub(super) fn base_value(&self, shape: Shape) -> Option<(Dot, &str)> {
        let (item, json) = self.items.iter().rev().find_map(|item| {
            if let ItemContent::Value(json) = &item.content {
                Some((item, json.as_str()))
            } else {
                None
            }
        })?;
        (item.shape() == Some(shape)).then_some((item.dot, json))
    }

    pub(super) fn counter_value(&self) -> i128 {
        let mut latest_resets = BTreeMap::new();
        for item in &self.items {
            if !Mutant::ForgetARemovedTotal.is_on()
                && let ItemContent::Reset {
                    total_start,
                    last_write_number,
                    sum,
                } = item.content
            {
                latest_resets
                    .entry(total_start)
                    .and_modify(|latest_reset: &mut (u64, i128)| {
                        *latest_reset = (last_write_number, sum).max(*latest_reset)
                    })
                    .or_insert((last_write_number, sum));
            }
        }

        let base_amount = self
            .base_value(Shape::Counter)
            .and_then(|(_, json)| json.parse().ok())
            .unwrap_or(0);
        let net_amount = |item: &Item| {
            let ItemContent::Total { sum, .. } = item.content else {
                return None;
            };
            Some(
                sum.saturating_sub(
                    latest_resets
                        .get(&item.total_start()?)
                        .map_or(0, |(_, sum)| *sum),
                ),
            )
        };

        self.items
            .iter()
            .filter_map(net_amount)
            .fold(base_amount, i128::saturating_add)
            .saturating_sub(self.excess_from_retries())
    }

    /// The set's elements: first those of the base list, in list order, then the added elements,
    /// sorted.
    pub(super) fn elements(&self) -> Vec<&str> {
        let base_list = self.base_value(Shape::Set);
        let mut added_elements = BTreeSet::new();
        let mut removed_elements = BTreeSet::new();
        for item in &self.items {
            match &item.content {
                ItemContent::Element(element) => added_elements.extend([element.as_str()]),
                ItemContent::RemovedElement { list_dot, element }
                    if Some(*list_dot) == base_list.map(|(dot, _)| dot) =>
                {
                    removed_elements.extend([element.as_str()])
                }
                ItemContent::Value(_)
                | ItemContent::RemovedElement { .. }
                | ItemContent::Total { .. }
                | ItemContent::Reset { .. }
                | ItemContent::AddNote { .. } => {}
            }
        }

        let mut elements = base_list
            .map(|(_, list)| parse_list(list))
            .unwrap_or_default();
        elements.retain(|element| {
            let element: Cow<'_, str> = patch::canonical_element(element);
            let is_kept = !removed_elements.contains(&*element);
            if is_kept {
                added_elements.remove(&*element);
            }
            is_kept
        });
        elements.extend(added_elements);
        elements
    }

    pub(super) fn json(&self) -> Option<String> {
        let shape = self.shape()?;
        Some(match (shape, self.items.as_slice()) {
            (
                Shape::Plain | Shape::Counter | Shape::Set,
                [
                    Item {
                        content: ItemContent::Value(json),
                        ..
                    },
                ],
            ) => json.clone(),
            (Shape::Plain, _) => self.base_value(shape)?.1.to_owned(),
            (Shape::Counter, _) => self.counter_value().to_string(),
            (Shape::Set, _) => format!("[{}]", self.elements().join(",")),
            (Shape::Map, _) => {
                let format_member = |(name, child): (&String, &Self)| {
                    Some([serde_json::to_string(name).ok()?, child.json()?].join(":"))
                };
                format!(
                    "{{{}}}",
                    self.children
                        .iter()
                        .filter_map(format_member)
                        .collect::<Vec<_>>()
                        .join(",")
                )
            }
        })
    }

    /// Counts the fields below this one and all set elements that were added individually.
    pub(super) fn count_fields_and_elements(&self) -> usize {
        let element_count = self
            .items
            .iter()
            .filter(|item| matches!(item.content, ItemContent::Element(_)))
            .count();
        element_count
            + self
                .children
                .values()
                .filter(|child| child.exists())
                .map(|child| 1 + child.count_fields_and_elements())
                .sum::<usize>()
    }

    pub(super) fn visit_items(&self, visit: &mut impl FnMut(&Item)) {
        self.items.iter().for_each(&mut *visit);
        self.children
            .values()
            .for_each(|child| child.visit_items(visit));
    }

    /// Builds the causal context (the set of seen writes) to return to a client. It is
    /// `full_context`, limited to the actors that wrote a value or a set element in this subtree.
    /// If there are more than `CONTEXT_ACTORS_MAX` such actors, the context is empty.
    ///
    /// The writers of totals are omitted to keep the context short, because a counter gains a total
    /// with each process run.
    pub(super) fn client_context(&self, full_context: &Context) -> Context {
        let mut context = Context::new();
        self.visit_items(&mut |item| {
            if matches!(
                item.content,
                ItemContent::Value(_) | ItemContent::Element(_)
            ) {
                context.add_run(full_context.last_dot_of_run(item.dot.actor));
            }
        });
        if context.entry_count() <= CONTEXT_ACTORS_MAX {
            context
        } else {
            Context::new()
        }
    }

    pub(super) fn merge(
        (left, left_side): (Self, MergeSide<'_>),
        (mut right, right_side): (Self, MergeSide<'_>),
    ) -> Self {
        let left_survivors = left
            .items
            .iter()
            .filter(|item| !right_side.has_removed(item, &right.items));
        let right_survivors = right
            .items
            .iter()
            .filter(|item| !left_side.has_removed(item, &left.items));
        let mut items: Vec<Item> = left_survivors.chain(right_survivors).cloned().collect();
        items.sort();
        items.dedup();

        let mut child_pairs: Vec<_> = left
            .children
            .into_iter()
            .map(|(name, child)| {
                (
                    child,
                    right.children.remove(&name).unwrap_or_default(),
                    name,
                )
            })
            .collect();
        child_pairs.extend(
            right
                .children
                .into_iter()
                .map(|(name, child)| (Self::default(), child, name)),
        );

        let merged_children = child_pairs
            .into_iter()
            .map(|(left, right, name)| (name, Self::merge((left, left_side), (right, right_side))));
        Self {
            items,
            children: merged_children
                .filter(|(_, child)| !child.is_empty())
                .collect(),
        }
    }

    pub(super) fn is_valid(&self, context: &Context) -> bool {
        self.items.is_sorted()
            && self
                .items
                .iter()
                .all(|item| item.dot.counter > 0 && context.covers(item.dot))
            && self.children.values().all(|child| child.is_valid(context))
    }
}

/// Serializes the field tree as a flat list of `(depth, name, items)`. With a nested encoding,
/// malformed input could make the decoder recurse without limit.
pub(super) mod flat {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{DEPTH_MAX, Field, Item};

    fn flatten<'f>(
        field: &'f Field,
        depth: usize,
        name: &'f str,
        entries: &mut Vec<(usize, &'f str, &'f [Item])>,
    ) {
        entries.push((depth, name, &field.items));
        for (name, child) in &field.children {
            flatten(child, depth + 1, name, entries);
        }
    }

    pub(in crate::kv::map) fn serialize<S: Serializer>(
        root: &Field,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut entries = Vec::new();
        flatten(root, 0, "", &mut entries);
        entries.serialize(serializer)
    }

    pub(in crate::kv::map) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Field, D::Error> {
        let mut root = Field::default();
        for (depth, name, items) in Vec::<(usize, String, Vec<Item>)>::deserialize(deserializer)? {
            if depth == 0 {
                root.items = items;
                continue;
            }
            let parent = (1..depth).try_fold(&mut root, |field, _| {
                field.children.values_mut().next_back()
            });
            let parent = match parent {
                Some(parent) if depth <= DEPTH_MAX => parent,
                Some(_) | None => return Err(D::Error::custom("a field has no parent")),
            };
            parent.children.insert(
                name,
                Field {
                    items,
                    ..Field::default()
                },
            );
        }
        Ok(root)
    }
}
