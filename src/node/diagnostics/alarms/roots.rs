//! Detects directories that were removed or replaced after this node opened them.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use ringfort_proto::diagnostics::alarm::code::Code;
use ringfort_proto::diagnostics::alarm::{Finding, Subject};

/// `gone`: where it was.
pub(super) fn of_roots(gone: &str, me: Subject) -> Finding {
    let (what, to_do) = match is_mounted_over(Path::new(gone)) {
        true => (
            "is hidden: another file system was mounted over it",
            "Unmount that one. Do not restart the node before: it would not find its data.",
        ),
        false => (
            "was removed or renamed",
            "Do not stop Ringfort here. If the directory was renamed, rename it back. If it was deleted, run `ringfort \
             leave` here and wait until the data is copied; do not stop any other machine until then.",
        ),
    };
    let cause = format!(
        "{gone} {what} while the node runs. Ringfort can use the data there only until it stops. New writes are refused here."
    );
    Finding::new(Code::FilesGone, me, cause, to_do)
}

/// Whether what is there now is the root of a file system.
fn is_mounted_over(path: &Path) -> bool {
    let device = |path: &Path| path.metadata().map(|there| there.dev()).ok();
    let (here, above) = (device(path), path.parent().and_then(device));
    here.is_some() && above.is_some() && here != above
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{is_mounted_over, of_roots};
    use ringfort_proto::diagnostics::alarm::Subject;

    #[test]
    fn a_place_that_another_file_system_hides_is_told_apart_from_one_that_is_gone() {
        assert!(is_mounted_over(Path::new("/proc")) && !is_mounted_over(Path::new("/usr/bin")));
        let told = |path: &str| of_roots(path, Subject::Cluster);
        assert!(told("/proc").cause.contains("another file system was mounted over it while the node runs"));
        assert!(told("/proc").to_do.starts_with("Unmount that one."));
        assert!(
            told("/nowhere/journal").cause.starts_with("/nowhere/journal was removed or renamed while the node runs")
        );
    }
}
