//! Finds the data directory even if the configuration is invalid. The node needs that directory to
//! report to its peers why it does not start.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use toml_edit::Document;

use crate::{
    INSTALLED_DATA_DIR, explicit_data_dir, find_default_file, read_config_text, toml_item_to_text,
};

/// Returns the data directory from the first source that sets it: the flags, the environment, or a
/// line of the file. The default is [`INSTALLED_DATA_DIR`].
pub fn find_data_dir(
    config_file: Option<&Path>,
    environment: impl Iterator<Item = (OsString, OsString)>,
    flags: &[(&'static str, String)],
) -> PathBuf {
    let environment: Vec<_> = environment.collect();
    let from_file = || {
        let config_file = config_file
            .map(Path::to_owned)
            .or_else(|| find_default_file(&environment, flags))?;
        data_dir_in_text(&read_config_text(&config_file).ok()?)
    };

    explicit_data_dir(&environment, flags)
        .or_else(from_file)
        .unwrap_or_else(|| INSTALLED_DATA_DIR.into())
}

/// Finds the `data` key. Each line is parsed separately, because the file as a whole may be invalid
/// TOML.
fn data_dir_in_text(text: &str) -> Option<PathBuf> {
    let data_value =
        |line: &str| toml_item_to_text(Document::parse(line).ok()?.as_table().get("data")?);
    text.lines().find_map(data_value).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    #[test]
    fn the_data_directory_is_found_in_an_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("bad.toml");
        std::fs::write(
            &file,
            "disk_reserv = \"1GiB\"\nname = [\ndata = \"/srv/d\" # here\n",
        )
        .unwrap();
        let environment_with = |name: &str| [(name.into(), "/srv/e".into())].into_iter();
        let find_dir = |name, flags: &[(&'static str, String)]| {
            super::find_data_dir(Some(&file), environment_with(name), flags)
        };
        assert_eq!(find_dir("OTHER", &[]), Path::new("/srv/d"));
        assert_eq!(find_dir("RINGFORT_DATA", &[]), Path::new("/srv/e"));
        assert_eq!(
            find_dir("RINGFORT_DATA", &[("data", "/srv/f".to_owned())]),
            Path::new("/srv/f")
        );
        let dir_without_config_file =
            super::find_data_dir(Some(&dir.path().join("none")), std::iter::empty(), &[]);
        assert_eq!(
            dir_without_config_file,
            PathBuf::from(crate::INSTALLED_DATA_DIR)
        );
    }
}
