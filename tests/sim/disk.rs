//! The twin of journal and index: records become durable in groups, in order, some time after they
//! were submitted; a crash loses every group that was not synced, or has just written the last one
//! unseen.

use std::cell::Cell;
use std::sync::Arc;

use ringfort_proto::kv::object::Object;

/// A key of this world by its number.
pub type KeyId = u16;

/// What is written.
#[derive(Debug, Clone)]
pub enum Record {
    /// A place holds this now.
    Object(KeyId, Arc<Object>),
    /// A place is empty.
    Forgotten(KeyId),
    /// Nothing: when it is durable, so is what was before.
    Barrier,
}

/// What records lead to.
#[derive(Debug, Clone, Default)]
pub struct Content {
    /// By place.
    pub objects: Vec<Option<Arc<Object>>>,
    /// Their fingerprints, as far as somebody wanted to know them.
    prints: Vec<Cell<Option<u64>>>,
}

impl Content {
    /// The fingerprint of what is at a place.
    pub fn print(&self, key: usize) -> Option<u64> {
        let object = self.objects[key].as_ref()?;
        if self.prints[key].get().is_none() {
            self.prints[key].set(Some(object.fingerprint()));
        }
        self.prints[key].get()
    }

    fn apply(&mut self, record: &Record) {
        if let Record::Object(key, _) | Record::Forgotten(key) = record {
            self.prints[usize::from(*key)].set(None);
        }
        match record {
            Record::Object(key, object) => {
                self.objects[usize::from(*key)] = Some(Arc::clone(object))
            }
            Record::Forgotten(key) => self.objects[usize::from(*key)] = None,
            Record::Barrier => {}
        }
    }
}

/// The disk of one machine.
pub struct Disk {
    /// What a power cut leaves.
    pub durable: Content,
    /// What the running process goes by.
    pub newest: Content,
    writing: Vec<Record>,
    waiting: Vec<Record>,
    /// Records submitted.
    submitted: u64,
    /// Of these durable.
    synced: u64,
}

impl Disk {
    /// Whether all that was submitted is durable.
    pub fn is_idle(&self) -> bool {
        self.synced == self.submitted
    }

    /// An empty disk in a world of so many places.
    pub fn new(keys: usize) -> Self {
        let empty = Content {
            objects: vec![None; keys],
            prints: vec![Cell::new(None); keys],
        };
        Self {
            durable: empty.clone(),
            newest: empty,
            writing: Vec::new(),
            waiting: Vec::new(),
            submitted: 0,
            synced: 0,
        }
    }

    /// Whether the newest of a place is durable.
    pub fn is_durable(&self, key: KeyId) -> bool {
        let of = |content: &Content| content.objects[usize::from(key)].as_ref().map(Arc::as_ptr);
        of(&self.newest) == of(&self.durable)
    }

    /// Hands a record to the journal; returns its number.
    pub fn submit(&mut self, record: Record) -> u64 {
        self.newest.apply(&record);
        self.waiting.push(record);
        self.submitted += 1;
        self.submitted
    }

    /// The keys whose objects are in the group that is being synced.
    pub fn being_written(&self) -> Vec<KeyId> {
        self.writing
            .iter()
            .filter_map(|record| {
                if let Record::Object(key, _) = record {
                    Some(*key)
                } else {
                    None
                }
            })
            .collect()
    }

    /// The number of the last record that is durable.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Begins to sync the next group; false where one is under way or nothing waits.
    pub fn begin(&mut self) -> bool {
        if !self.writing.is_empty() || self.waiting.is_empty() {
            return false;
        }
        std::mem::swap(&mut self.writing, &mut self.waiting);
        true
    }

    /// The group under way is durable.
    pub fn end(&mut self) {
        self.synced += self.writing.len() as u64;
        for record in self.writing.drain(..) {
            self.durable.apply(&record);
        }
    }

    /// What a place held is gone, though nobody wrote that.
    pub fn lose(&mut self, key: usize) {
        self.durable.objects[key] = None;
        self.newest.objects[key] = None;
    }

    /// The process dies. The group under way may have reached the disk all the same. Returns how
    /// many records are lost.
    pub fn crash(&mut self, last_group_written: bool) -> u64 {
        if last_group_written {
            self.end();
        }
        let lost = self.submitted - self.synced;
        self.writing.clear();
        self.waiting.clear();
        self.newest = self.durable.clone();
        self.synced = self.submitted;
        lost
    }
}
