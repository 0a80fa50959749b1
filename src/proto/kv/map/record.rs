//! Defines the fields of a map record (a JSON object in which concurrent writes merge), merges
//! them, and renders them as JSON.
//!
//! A field is a list of items, each with the dot (the unique id) of the write that made it. An item
//! never changes; a write removes some and adds others. A merge keeps an item unless one side has
//! seen its dot and no longer holds it. So a write wins over a concurrent removal, and a removal
//! leaves nothing behind (Almeida, Shoker and Baquero 2018, the dot store).
//!
//! A counter is a base integer plus one *total* of adds for each actor (one process run of a node).
//! A set is a base list plus added elements. Any plain integer or list can serve as the base, so an
//! export as plain JSON loses nothing that later writes need.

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

/// The content of an item. It is stored, so variants are appended, never reordered. All strings are
/// JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Part {
    /// A value that the operator `set` has assigned. The latest such value is the field's base. An
    /// object is `{}` here, and has its fields as children.
    Value(String),
    /// An element that was added to a set.
    Element(String),
    /// This element was removed from a base list. `of` is the dot of the write that set the list.
    RemovedElement { of: Dot, element: String },
    /// The sum that the item's actor has added to a counter, starting with its write number
    /// `first`. Only that actor updates the total.
    Total { first: u64, sum: i128 },
    /// A removal deleted the total that began with the write `first`, which had reached `sum` at
    /// write number `last`. If its actor added more concurrently, only the excess counts.
    Reset { first: Dot, last: u64, sum: i128 },
    /// A note that this write added `amount` to the total that began with write number `first`. It
    /// lets a merge count a retried request once. Written only once the cluster's data format level
    /// is at least 4.
    AddNote {
        request_id: u64,
        first: u64,
        amount: i64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) stamp: Stamp,
    pub(super) dot: Dot,
    pub(super) part: Part,
}

/// The type of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shape {
    Plain,
    Counter,
    Set,
    Map,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Field {
    /// The items are sorted, so the latest comes last.
    pub(super) items: Vec<Item>,
    pub(super) children: BTreeMap<String, Field>,
}

impl Item {
    /// The shape that this item gives its field, or `None` if the item is not visible itself.
    pub(super) fn shape(&self) -> Option<Shape> {
        match &self.part {
            Part::Value(json) if json == "{}" => Some(Shape::Map),
            Part::Value(json) if json.starts_with('[') => Some(Shape::Set),
            Part::Value(json) if json.parse::<i128>().is_ok() => Some(Shape::Counter),
            Part::Value(_) => Some(Shape::Plain),
            Part::Element(_) => Some(Shape::Set),
            Part::Total { .. } => Some(Shape::Counter),
            Part::RemovedElement { .. } | Part::Reset { .. } | Part::AddNote { .. } => None,
        }
    }

    /// The dot of the write that began this total, or `None` if the item is not a total.
    pub(super) fn total_start(&self) -> Option<Dot> {
        if let Part::Total { first, .. } = self.part {
            Some(Dot {
                counter: first,
                ..self.dot
            })
        } else {
            None
        }
    }
}

pub(super) fn elements_of(list: &str) -> Vec<&str> {
    serde_json::from_str::<Vec<&RawValue>>(list)
        .unwrap_or_default()
        .into_iter()
        .map(RawValue::get)
        .collect()
}

impl Field {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.children.is_empty()
    }

    fn latest_item(&self) -> Option<(Stamp, Dot, Shape)> {
        #[cfg(test)]
        super::tests::count_visit();
        self.items
            .iter()
            .rev()
            .find_map(|item| Some((item.stamp, item.dot, item.shape()?)))
    }

    fn latest_in_subtree(&self) -> Option<(Stamp, Dot, Shape)> {
        let latest_in_children = self
            .children
            .values()
            .filter_map(Self::latest_in_subtree)
            .max();
        self.latest_item()
            .max(latest_in_children.map(|(stamp, dot, _)| (stamp, dot, Shape::Map)))
    }

    /// Whether the field is visible in the JSON. The children are searched from the end: a patch
    /// removes fields in the order of their names, so a remaining child is found sooner there.
    pub(super) fn exists(&self) -> bool {
        self.latest_item().is_some() || self.children.values().rev().any(Self::exists)
    }

    /// Whether the field has this shape or does not exist. Each edit checks all its ancestors for
    /// `Shape::Map`, so that check has a fast path that does not visit the field's descendants.
    pub(super) fn allows_shape(&self, shape: Shape) -> bool {
        let has_no_other_shape = self
            .latest_item()
            .is_none_or(|(.., item_shape)| item_shape == Shape::Map);
        shape == Shape::Map && has_no_other_shape
            || self.shape().is_none_or(|current| current == shape)
    }

    /// The field's shape, which its latest write decides. `None` if the field does not exist.
    pub(super) fn shape(&self) -> Option<Shape> {
        self.latest_in_subtree().map(|(.., shape)| shape)
    }

    /// The latest value that was set, if it has this shape.
    pub(super) fn base_value(&self, shape: Shape) -> Option<(Dot, &str)> {
        let (item, json) = self.items.iter().rev().find_map(|item| {
            if let Part::Value(json) = &item.part {
                Some((item, json.as_str()))
            } else {
                None
            }
        })?;
        (item.shape() == Some(shape)).then_some((item.dot, json))
    }

    pub(super) fn counter_value(&self) -> i128 {
        let mut resets = BTreeMap::new();
        for item in &self.items {
            if !Mutant::ForgetARemovedTotal.is_on()
                && let Part::Reset { first, last, sum } = item.part
            {
                resets
                    .entry(first)
                    .and_modify(|latest_reset: &mut (u64, i128)| {
                        *latest_reset = (last, sum).max(*latest_reset)
                    })
                    .or_insert((last, sum));
            }
        }

        let base = self
            .base_value(Shape::Counter)
            .and_then(|(_, json)| json.parse().ok())
            .unwrap_or(0);
        let net_amount = |item: &Item| {
            let Part::Total { sum, .. } = item.part else {
                return None;
            };
            Some(sum.saturating_sub(resets.get(&item.total_start()?).map_or(0, |(_, sum)| *sum)))
        };

        self.items
            .iter()
            .filter_map(net_amount)
            .fold(base, i128::saturating_add)
            .saturating_sub(self.excess_from_retries())
    }

    /// The elements of the base in their order, then the added elements in sorted order.
    pub(super) fn elements(&self) -> Vec<&str> {
        let base = self.base_value(Shape::Set);
        let mut added = BTreeSet::new();
        let mut removed = BTreeSet::new();
        for item in &self.items {
            match &item.part {
                Part::Element(element) => added.extend([element.as_str()]),
                Part::RemovedElement { of, element } if Some(*of) == base.map(|(dot, _)| dot) => {
                    removed.extend([element.as_str()])
                }
                Part::Value(_)
                | Part::RemovedElement { .. }
                | Part::Total { .. }
                | Part::Reset { .. }
                | Part::AddNote { .. } => {}
            }
        }

        let mut elements = base.map(|(_, list)| elements_of(list)).unwrap_or_default();
        elements.retain(|element| {
            let element: Cow<'_, str> = patch::canonical(element);
            let is_kept = !removed.contains(&*element);
            if is_kept {
                added.remove(&*element);
            }
            is_kept
        });
        elements.extend(added);
        elements
    }

    pub(super) fn json(&self) -> Option<String> {
        let shape = self.shape()?;
        Some(match (shape, self.items.as_slice()) {
            (
                Shape::Plain | Shape::Counter | Shape::Set,
                [
                    Item {
                        part: Part::Value(json),
                        ..
                    },
                ],
            ) => json.clone(),
            (Shape::Plain, _) => self.base_value(shape)?.1.to_owned(),
            (Shape::Counter, _) => self.counter_value().to_string(),
            (Shape::Set, _) => format!("[{}]", self.elements().join(",")),
            (Shape::Map, _) => {
                let member = |(name, child): (&String, &Self)| {
                    Some([serde_json::to_string(name).ok()?, child.json()?].join(":"))
                };
                format!(
                    "{{{}}}",
                    self.children
                        .iter()
                        .filter_map(member)
                        .collect::<Vec<_>>()
                        .join(",")
                )
            }
        })
    }

    /// Counts the fields below this one and all set elements that were added individually.
    pub(super) fn count_fields_and_elements(&self) -> usize {
        let elements = self
            .items
            .iter()
            .filter(|item| matches!(item.part, Part::Element(_)))
            .count();
        elements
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

    /// Builds the context for a client, by restricting `full_context` to the actors of this field's
    /// values and set elements. The actors of totals are left out, because a counter keeps totals
    /// of many former actors, which would make the context too long.
    pub(super) fn client_context(&self, full_context: &Context) -> Context {
        let mut context = Context::new();
        self.visit_items(&mut |item| {
            if matches!(item.part, Part::Value(_) | Part::Element(_)) {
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
        (this, this_side): (Self, MergeSide<'_>),
        (mut other, other_side): (Self, MergeSide<'_>),
    ) -> Self {
        let surviving_here = this
            .items
            .iter()
            .filter(|item| !other_side.has_removed(item, &other.items));
        let surviving_there = other
            .items
            .iter()
            .filter(|item| !this_side.has_removed(item, &this.items));
        let mut items: Vec<Item> = surviving_here.chain(surviving_there).cloned().collect();
        items.sort();
        items.dedup();

        let mut child_pairs: Vec<_> = this
            .children
            .into_iter()
            .map(|(name, child)| {
                (
                    child,
                    other.children.remove(&name).unwrap_or_default(),
                    name,
                )
            })
            .collect();
        child_pairs.extend(
            other
                .children
                .into_iter()
                .map(|(name, child)| (Self::default(), child, name)),
        );

        let merged = child_pairs
            .into_iter()
            .map(|(this, other, name)| (name, Self::merge((this, this_side), (other, other_side))));
        Self {
            items,
            children: merged.filter(|(_, child)| !child.is_empty()).collect(),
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

/// Stores the tree as a list of (depth, name, items), so that malformed input cannot make the
/// decoder recurse without limit.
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
