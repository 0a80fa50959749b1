//! The oldest release that runs beside this one. `tests/run --long upgrade` builds it, and names its
//! binary in `RINGFORT_OLD`.

pub const OWN: &str = env!("CARGO_PKG_VERSION");

/// Returns a command prefix that runs the old binary in place of this build.
pub fn as_old() -> [&'static str; 3] {
    let binary = std::env::var("RINGFORT_OLD")
        .expect("run `tests/run --long upgrade`, or name a binary in RINGFORT_OLD");
    assert!(
        std::path::Path::new(&binary).is_file(),
        "RINGFORT_OLD names no file: {binary}"
    );

    ["sh", "-c", r#"exec "$RINGFORT_OLD" "$@""#]
}
