//! The file `identity/operators` lets operators sign in to the rescue console, which runs when the
//! node cannot start. It holds their names, scopes and password hashes, but no sessions, API tokens
//! or device credentials.
//!
//! A running node keeps the file in sync with the cluster's replicated user list. Changes made
//! while the node is down are therefore missing from it.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::data_dir;
use crate::identity::IdentityError;
use ringfort_base::file;
use ringfort_base::file::Privacy;
use ringfort_base::limits::{NAME_BYTES_MAX, USERS_MAX};
use ringfort_proto::access::scope::Scope;

/// An argon2id hash has about a hundred bytes.
const PASSWORD_HASH_BYTES_MAX: usize = 256;
/// Enough for the maximum number of operators, each with the longest allowed entry.
const FILE_BYTES_MAX: usize = 1024 * 1024;

const FILE_NAME: &str = "operators";
const FORMAT_VERSION: u8 = 1;

/// An operator with a password.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operator {
    pub scopes: Vec<Scope>,
    pub password_hash: String,
}

impl std::fmt::Debug for Operator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Operator")
            .field("scopes", &self.scopes)
            .finish_non_exhaustive()
    }
}

pub type Operators = BTreeMap<String, Operator>;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OperatorsFile {
    version: u8,
    operators: Operators,
}

/// Replaces the file atomically, with mode 0600.
pub fn write(dir: &Path, operators: &Operators) -> Result<(), IdentityError> {
    let path = dir.join(FILE_NAME);
    let file = OperatorsFile {
        version: FORMAT_VERSION,
        operators: operators.clone(),
    };
    let text = serde_json::to_vec_pretty(&file).map_err(io::Error::other);
    let result = text.and_then(|text| data_dir::write_atomically(&path, &text));
    result.map_err(|source| IdentityError::Io { path, source })
}

/// Returns `None` if there is no file. Fails if other system users could read or write it.
pub fn read(dir: &Path) -> Result<Option<Operators>, IdentityError> {
    let path = dir.join(FILE_NAME);
    if let Err(error) = fs::symlink_metadata(&path)
        && error.kind() == io::ErrorKind::NotFound
    {
        return Ok(None);
    }

    let bytes = file::read(&path, FILE_BYTES_MAX, Privacy::Secret)?;
    let damage_error = |reason: String| IdentityError::Damaged {
        path: path.clone(),
        reason,
    };
    let file: OperatorsFile =
        serde_json::from_slice(&bytes).map_err(|error| damage_error(error.to_string()))?;

    if file.version != FORMAT_VERSION {
        return Err(damage_error(format!(
            "version {} is not known to this release",
            file.version
        )));
    }

    let is_within_limits = |(name, operator): (&String, &Operator)| {
        (1..=NAME_BYTES_MAX).contains(&name.len())
            && operator.password_hash.len() <= PASSWORD_HASH_BYTES_MAX
            && operator.scopes.len() <= Scope::ALL.len()
    };
    if file.operators.len() > USERS_MAX || !file.operators.iter().all(is_within_limits) {
        return Err(damage_error(
            "it has more or longer entries than there may be".to_owned(),
        ));
    }
    Ok(Some(file.operators))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::{
        FILE_BYTES_MAX, FILE_NAME, Operator, Operators, PASSWORD_HASH_BYTES_MAX, read, write,
    };
    use ringfort_base::limits::USERS_MAX;
    use ringfort_proto::access::scope::Scope;

    fn one_operator() -> Operators {
        let operator = Operator {
            scopes: vec![Scope::Operate],
            password_hash: "$argon2id$x".to_owned(),
        };
        [("ann".to_owned(), operator)].into()
    }

    #[test]
    fn the_file_is_private_and_is_refused_if_others_can_read_it() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        write(dir.path(), &one_operator()).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(one_operator()));
        let path = dir.path().join(FILE_NAME);
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert!(!format!("{:?}", one_operator()).contains("argon2"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(dir.path()).is_err(), "others could have read it");
    }

    #[test]
    fn the_format_of_version_one_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let golden = include_str!("golden_operators_v1.json");
        write(dir.path(), &one_operator()).unwrap();
        assert_eq!(
            fs::read_to_string(dir.path().join(FILE_NAME)).unwrap(),
            golden.trim_end()
        );
    }

    #[test]
    fn malformed_and_oversized_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), &one_operator()).unwrap();
        let path = dir.path().join(FILE_NAME);
        let valid_text = fs::read_to_string(&path).unwrap();
        let invalid_texts = [
            valid_text.replace("\"version\": 1", "\"version\": 2"),
            valid_text.replace("\"ann\"", "\"\""),
            valid_text.replace("\"operate\"", "\"everything\""),
            valid_text.replace("\"version\"", "\"extra\": 1, \"version\""),
            valid_text.replace("$argon2id$x", &"x".repeat(PASSWORD_HASH_BYTES_MAX + 1)),
            valid_text.get(..valid_text.len() / 2).unwrap().to_owned(),
            format!("{valid_text}{}", " ".repeat(FILE_BYTES_MAX)),
        ];
        for text in invalid_texts {
            fs::write(&path, &text).unwrap();
            assert!(
                read(dir.path()).is_err(),
                "{}",
                text.get(..text.len().min(200)).unwrap()
            );
        }
    }

    #[test]
    fn the_maximum_number_of_users_fits_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let largest_operator = Operator {
            scopes: Scope::ALL.to_vec(),
            password_hash: "h".repeat(PASSWORD_HASH_BYTES_MAX),
        };
        let operators: Operators = (0..USERS_MAX)
            .map(|n| (format!("{n:064}"), largest_operator.clone()))
            .collect();
        write(dir.path(), &operators).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(operators));
    }
}
