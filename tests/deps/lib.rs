//! The dev-dependency of every crate. Its manifest gives all tests one build of the dependencies.

/// The number of rounds or seeds of an expensive unit test: `quick` by default, and `full` in
/// `tests/run --long unit`.
pub fn rounds<T>(quick: T, full: T) -> T {
    if std::env::var_os("RINGFORT_ALL_ROUNDS").is_some() {
        full
    } else {
        quick
    }
}
