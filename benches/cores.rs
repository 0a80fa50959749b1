//! Times what a node does for every request: `cargo bench --manifest-path benches/Cargo.toml`.

use criterion::{Criterion, criterion_group, criterion_main};

mod scenarios;

const TIMES: u64 = 100;

fn cores(criterion: &mut Criterion) {
    for (name, scenario) in scenarios::SCENARIOS {
        criterion.bench_function(&format!("{name} x {TIMES}"), |bench| {
            bench.iter(|| scenario(TIMES))
        });
    }
}

criterion_group!(benches, cores);
criterion_main!(benches);
