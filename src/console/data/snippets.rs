//! Generates the client code snippets for a key's page. These small programs read and write the
//! key, and run without editing.
//!
//! The programs read the API token from the environment, so that it is never stored in a file.

use crate::data;

/// The placeholder URL in the files under `templates/snippets`. It is a valid URL, so that each
/// file is a valid program.
const PLACEHOLDER_URL: &str = "http://127.0.0.1:7480/v1/kv/bucket/key";
/// The host and port of [`PLACEHOLDER_URL`].
const PLACEHOLDER_HOST: &str = "127.0.0.1:7480";
/// The path of [`PLACEHOLDER_URL`].
const PLACEHOLDER_PATH: &str = "/v1/kv/bucket/key";

/// The maximum length of a URL that is embedded in the programs. They read a longer URL from the
/// environment variable `KEY_URL`, so that the page need not repeat it in every program.
const EMBEDDED_URL_BYTES_MAX: usize = 512;

/// The example programs for one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snippets {
    /// The shell command that sets `KEY_URL`, if the URL is long.
    pub export: Option<String>,
    pub programs: Vec<Snippet>,
}

/// The example programs in one language.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snippet {
    /// Identifies the language in the ids of HTML elements.
    pub id: &'static str,
    pub language: &'static str,
    /// What must be installed to run the programs.
    pub needs: &'static str,
    pub read: String,
    pub write: String,
}

/// The URL of a key in the API. The bucket and the key are percent-encoded, so they need no
/// escaping in any programming language.
struct KeyUrl {
    origin: String,
    path: String,
    /// The host with its port, for a program that opens a socket.
    host_and_port: String,
}

impl KeyUrl {
    fn of(origin: &str, bucket: &str, key: &[u8]) -> Self {
        let path = format!(
            "/v1/kv/{}/{}",
            data::escape(bucket.as_bytes()),
            data::escape(key)
        );
        let host = origin.split_once("://").map_or(origin, |(_, host)| host);
        // A socket needs the port, which a URL may omit.
        let default_port_suffix = if host.ends_with(']') || !host.contains(':') {
            ":80"
        } else {
            ""
        };
        Self {
            origin: origin.to_owned(),
            path,
            host_and_port: format!("{host}{default_port_suffix}"),
        }
    }

    fn is_short(&self) -> bool {
        self.origin.len() + self.path.len() <= EMBEDDED_URL_BYTES_MAX
    }

    /// Returns the shell command that sets `KEY_URL`, if the URL is long.
    fn export_command(&self) -> Option<String> {
        (!self.is_short()).then(|| format!("export KEY_URL='{}{}'", self.origin, self.path))
    }

    /// Replaces the placeholder URL in `program` with this URL. If this URL is long, inserts
    /// `read_url_expression` instead: code that reads `KEY_URL` in the program's language.
    fn insert_url(&self, program: &str, read_url_expression: &str) -> String {
        let Self {
            origin,
            path,
            host_and_port,
        } = self;
        let program = if self.is_short() {
            // Replace `PLACEHOLDER_PATH` first, and insert the real URL afterwards. In the opposite
            // order, a real URL that contains `PLACEHOLDER_PATH` would be rewritten too.
            let text_between_urls: Vec<_> = program
                .split(PLACEHOLDER_URL)
                .map(|text| text.replace(PLACEHOLDER_PATH, path))
                .collect();
            text_between_urls.join(&format!("{origin}{path}"))
        } else {
            let path_expression = format!("{read_url_expression}.replacen(\"{origin}\", \"\", 1)");
            program
                .replace(&format!("\"{PLACEHOLDER_URL}\""), read_url_expression)
                .replace(&format!("'{PLACEHOLDER_URL}'"), read_url_expression)
                .replace(&format!("\"{PLACEHOLDER_PATH}\""), &path_expression)
        };
        program.replace(PLACEHOLDER_HOST, host_and_port)
    }
}

/// Returns the example programs for one key in every language.
pub fn for_key(origin: &str, bucket: &str, key: &[u8]) -> Snippets {
    let key_url = KeyUrl::of(origin, bucket, key);
    let insert_url =
        |program: &str, read_url_expression: &str| key_url.insert_url(program, read_url_expression);
    let uses_tls = origin.starts_with("https:");

    // HTTP clients normalize away the path segments `.` and `..`, even if they are percent-encoded.
    // curl can disable this normalization, but `fetch` cannot.
    let is_dot_segment = key == b"." || key == b"..";
    let curl_program = |program: &str| {
        insert_url(program, "\"$KEY_URL\"").replace(
            "curl -sS",
            if is_dot_segment {
                "curl -sS --path-as-is"
            } else {
                "curl -sS"
            },
        )
    };
    let javascript_program = |program| {
        if is_dot_segment {
            DOT_SEGMENT_NOTE.to_owned()
        } else {
            insert_url(program, "process.env.KEY_URL")
        }
    };

    let snippet = |id, language, requirements, read, write| Snippet {
        id,
        language,
        needs: requirements,
        read,
        write,
    };
    let programs = vec![
        snippet(
            "curl",
            "curl",
            "curl, nothing else",
            curl_program(include_str!("../../../templates/snippets/read.sh")),
            curl_program(include_str!("../../../templates/snippets/write.sh")),
        ),
        snippet(
            "python",
            "Python",
            "Python 3.9 or newer, nothing else",
            insert_url(
                include_str!("../../../templates/snippets/read.py"),
                "os.environ[\"KEY_URL\"]",
            ),
            insert_url(
                include_str!("../../../templates/snippets/write.py"),
                "os.environ[\"KEY_URL\"]",
            ),
        ),
        snippet(
            "javascript",
            "JavaScript",
            "Node 26 or newer, as a module (such as read.mjs)",
            javascript_program(include_str!("../../../templates/snippets/read.mjs")),
            javascript_program(include_str!("../../../templates/snippets/write.mjs")),
        ),
        snippet(
            "go",
            "Go",
            "Go 1.20 or newer, nothing else",
            insert_url(
                include_str!("../../../templates/snippets/read.go"),
                "os.Getenv(\"KEY_URL\")",
            ),
            insert_url(
                include_str!("../../../templates/snippets/write.go"),
                "os.Getenv(\"KEY_URL\")",
            ),
        ),
        rust_snippet(&key_url, uses_tls),
    ];

    Snippets {
        export: key_url.export_command(),
        programs,
    }
}

/// Returns the Rust programs. The TLS versions need a crate, because the standard library has no
/// TLS.
fn rust_snippet(key_url: &KeyUrl, uses_tls: bool) -> Snippet {
    if uses_tls {
        Snippet {
            id: "rust",
            language: "Rust",
            needs: "Rust 1.85 or newer, and `cargo add ureq@3 --features platform-verifier`",
            read: key_url.insert_url(
                include_str!("../../../templates/snippets/read_tls.rs"),
                "&std::env::var(\"KEY_URL\")?",
            ),
            write: key_url.insert_url(
                include_str!("../../../templates/snippets/write_tls.rs"),
                "&std::env::var(\"KEY_URL\")?",
            ),
        }
    } else {
        Snippet {
            id: "rust",
            language: "Rust",
            needs: "Rust 1.85 or newer, nothing else",
            read: key_url.insert_url(
                include_str!("../../../templates/snippets/read.rs"),
                "std::env::var(\"KEY_URL\")?",
            ),
            write: key_url.insert_url(
                include_str!("../../../templates/snippets/write.rs"),
                "std::env::var(\"KEY_URL\")?",
            ),
        }
    }
}

/// Shown instead of the JavaScript programs for the keys `.` and `..`.
const DOT_SEGMENT_NOTE: &str = "// fetch takes a key that is only dots for a way up in the path. Ask for it through POST /v1/batch.\n";

/// Returns the shell commands that import a file into a bucket.
pub fn import_commands(origin: &str, bucket: &str) -> String {
    let escaped_bucket = data::escape(bucket.as_bytes());
    format!(
        "ringfort import {bucket} FILE.csv --key FIELD\n\n\
         curl -sS -X POST -T FILE.csv -H \"Authorization: Bearer $RINGFORT_TOKEN\" \\\n  \
         -H 'Content-Type: text/csv' '{origin}/v1/buckets/{escaped_bucket}/import?key=FIELD'\n"
    )
}

#[cfg(test)]
mod tests {
    use super::for_key;

    #[test]
    fn a_key_is_percent_encoded_in_every_program() {
        let key: Vec<u8> = (0..128).map(|number| number * 2 + 1).collect();
        for origin in ["http://127.0.0.1:7480", "https://store.example"] {
            let binary_key_snippets = for_key(origin, "b", &key);
            let plain_key_snippets = for_key(origin, "b", b"k");
            assert_eq!(
                (&binary_key_snippets.export, &plain_key_snippets.export),
                (&None, &None)
            );
            for (binary_key_snippet, plain_key_snippet) in binary_key_snippets
                .programs
                .iter()
                .zip(plain_key_snippets.programs)
            {
                let escaped_key = crate::data::escape(&key);
                for (binary_key_program, plain_key_program) in [
                    (&binary_key_snippet.read, plain_key_snippet.read),
                    (&binary_key_snippet.write, plain_key_snippet.write),
                ] {
                    assert!(
                        plain_key_program.contains("/v1/kv/b/k"),
                        "{plain_key_program}"
                    );
                    assert_eq!(
                        binary_key_program.replace(&escaped_key, "k"),
                        plain_key_program
                    );
                    assert!(binary_key_program.is_ascii(), "{binary_key_program}");
                    assert!(
                        !binary_key_program.contains("bucket/key"),
                        "{binary_key_program}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_long_url_is_passed_to_the_programs_in_an_environment_variable() {
        for origin in ["http://127.0.0.1:7480", "https://store.example"] {
            let snippets = for_key(origin, "b", &[0xff; 1024]);
            assert_eq!(
                snippets.export,
                Some(format!(
                    "export KEY_URL='{origin}/v1/kv/b/{}'",
                    "%FF".repeat(1024)
                ))
            );
            for snippet in snippets.programs {
                for program in [snippet.read, snippet.write] {
                    assert!(program.contains("KEY_URL"), "{program}");
                    assert!(!program.contains("/kv/"), "{program}");
                }
            }
        }
    }

    #[test]
    fn a_key_that_resembles_the_placeholder_is_inserted_once() {
        for snippet in for_key("https://store.example", "bucket", b"key1").programs {
            assert!(!snippet.write.contains("key11"), "{}", snippet.write);
        }
    }
}
