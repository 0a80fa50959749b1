//! The lowest layer provides ids, limits, clocks, codecs, randomness and redaction. It depends on
//! no other part of the product.

pub mod allocator;
pub mod backoff;
pub mod busy;
pub mod cgroup;
pub mod checksum;
pub mod codec;
pub mod compressed;
pub mod exit;
pub mod file;
pub mod file_size;
pub mod flight;
pub mod id;
pub mod limits;
pub mod listen;
pub mod memory;
pub mod message;
pub mod module_name;
pub mod open_files;
pub mod program;
pub mod proxy;
pub mod pulse;
pub mod redact;
pub mod release;
pub mod rng;
pub mod schema;
pub mod search;
pub mod shared;
pub mod size;
pub mod socket_path;
pub mod sort;
pub mod tasks;
pub mod tick;
pub mod time;
pub mod units;
pub mod user_file;
