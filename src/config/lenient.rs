//! Finds the data directory in an invalid configuration, so that the node can report to its peers
//! why it does not start.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use toml_edit::Document;

use crate::{INSTALLED_DATA, find_default_file, given_data, text_of, text_of_file};

/// Returns the data directory from the first source that names one: the flags, the environment, or
/// a line of the file. The default is [`INSTALLED_DATA`].
pub fn data(
    file: Option<&Path>,
    environment: impl Iterator<Item = (OsString, OsString)>,
    flags: &[(&'static str, String)],
) -> PathBuf {
    let environment: Vec<_> = environment.collect();
    let from_file = || {
        let file = file
            .map(Path::to_owned)
            .or_else(|| find_default_file(&environment, flags))?;
        data_in_text(&text_of_file(&file).ok()?)
    };

    given_data(&environment, flags)
        .or_else(from_file)
        .unwrap_or_else(|| INSTALLED_DATA.into())
}

/// Parses each line separately, because any other line may be invalid.
fn data_in_text(text: &str) -> Option<PathBuf> {
    let value = |line: &str| text_of(Document::parse(line).ok()?.as_table().get("data")?);
    text.lines().find_map(value).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    #[test]
    fn the_data_directory_is_found_beside_what_is_wrong() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("bad.toml");
        std::fs::write(
            &file,
            "disk_reserv = \"1GiB\"\nname = [\ndata = \"/srv/d\" # here\n",
        )
        .unwrap();
        let variable = |name: &str| [(name.into(), "/srv/e".into())].into_iter();
        let found = |name, flags: &[(&'static str, String)]| {
            super::data(Some(&file), variable(name), flags)
        };
        assert_eq!(found("OTHER", &[]), Path::new("/srv/d"));
        assert_eq!(found("RINGFORT_DATA", &[]), Path::new("/srv/e"));
        assert_eq!(
            found("RINGFORT_DATA", &[("data", "/srv/f".to_owned())]),
            Path::new("/srv/f")
        );
        let nowhere = super::data(Some(&dir.path().join("none")), std::iter::empty(), &[]);
        assert_eq!(nowhere, PathBuf::from(crate::INSTALLED_DATA));
    }
}
