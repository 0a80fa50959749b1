//! The example `docs/examples/lockers`, whose round checks itself.

use super::{EXAMPLES, output_of, program};
use crate::cluster::free_ports;

#[test]
fn the_lockers_meet_each_need_while_a_machine_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let run = format!("{EXAMPLES}/lockers/run");
    let said = output_of(program(dir.path(), &run, &["round", &free_ports(19).to_string()]));
    assert!(said.contains("The round has passed."), "{said}");
}
