//! Scans a support bundle or a status summary for secrets before the file is sent to the vendor.
//! The scan searches for every secret that this machine knows, except short passwords. It finds
//! them as plain text, hex, base64 or part of a URL. A file with a match is not sent.
//!
//! Text that only resembles an access token is masked, and the file is still sent. Otherwise
//! anybody could block all bundles by getting a made-up token into the log.

use std::fs;
use std::path::Path;

use aho_corasick::AhoCorasick;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ringfort_proto::control::settings::MAIL_PASSWORD;

use ringfort_admin::access::TOKEN_PREFIX;
use ringfort_base::codec;
use ringfort_proto::change_log::sink;
use ringfort_proto::cluster::invite;
use ringfort_proto::control::State;
use ringfort_proto::control::settings::{OIDC_SECRET, S3_SECRET};
use ringfort_runtime::settings::Settings;

/// Binary keys are searched for in chunks of this length. That is too long to match by chance, and
/// short enough that some chunk is intact when a PEM file wraps the key over several lines.
///
/// This is also the length of the shortest password that is searched for.
const KEY_CHUNK_BYTES: usize = 12;
/// Text counts as a token only if at least this many characters follow the token prefix.
const TOKEN_CHARS_MIN: usize = 40;
/// The characters that URL encoding escapes: all but the unreserved characters of RFC 3986.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Search patterns for all known secrets, in every encoding.
pub struct SecretScanner {
    patterns: Option<AhoCorasick>,
    /// The name of the secret for each pattern in `patterns`.
    secret_names: Vec<String>,
}

impl SecretScanner {
    /// Collects the secrets in a data directory, in the replicated Raft state and in this machine's
    /// configuration. Blocks on disk I/O.
    pub fn collect_with_config(data_dir: &Path, state: &State, settings: &Settings) -> Self {
        let settings = settings.configured();
        let mail_password = settings
            .mail
            .as_ref()
            .and_then(|mail| mail.password().ok().flatten());
        let mail_password = mail_password
            .as_deref()
            .map(|it| ("the password for the mail relay", it));

        let hub_token = settings
            .hub
            .client
            .as_ref()
            .map(|it| ("the token for the hub", it.token.reveal().as_str()));

        Self::collect(
            data_dir,
            state,
            &Vec::from_iter(mail_password.into_iter().chain(hub_token)),
        )
    }

    /// Collects the secrets in a data directory and in the replicated Raft state. `extra_secrets`
    /// holds additional secrets, as pairs of name and value.
    pub fn collect(data_dir: &Path, state: &State, extra_secrets: &[(&'static str, &str)]) -> Self {
        let files = fs::read_dir(data_dir.join("identity"))
            .into_iter()
            .flatten()
            .filter_map(Result::ok);
        let key_paths = files
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "key"));
        let identity_keys = key_paths.filter_map(|path| {
            Some((
                format!("the key {}", path.file_name()?.to_string_lossy()),
                private_key_bytes(&fs::read(&path).ok()?)?,
            ))
        });
        let cluster_secret = state.cluster_identity.as_ref().map(|identity| {
            (
                "the secret of the cluster".to_owned(),
                identity.context_secret.to_vec(),
            )
        });

        let sink_keys = state
            .sections
            .sinks
            .by_name
            .values()
            .filter_map(|it| sink::signing_key(it.secret.as_ref()?));
        let sink_keys = sink_keys.map(|key| ("the secret of a sink".to_owned(), key));

        // These secrets are `Authorization` header values. Take only the last word, because the
        // scheme before it, such as `Bearer`, is no secret.
        let source_secrets = state
            .sections
            .sources
            .values()
            .filter_map(|source| source.secret.as_ref()?.reveal().split_whitespace().last());
        let source_secrets = source_secrets.map(|secret| ("the secret of a source", secret));
        let app_server_secrets = state
            .sections
            .app
            .servers
            .values()
            .filter_map(|it| it.secret.as_ref()?.reveal().split_whitespace().last());
        let site_secret = state
            .other_site_dial_config()
            .map(|it| ("the secret of the second site", it.secret.reveal()));
        let sink_authorizations = state
            .sections
            .sink_authorizations
            .values()
            .filter_map(|it| it.reveal().split_whitespace().last());

        let setting = |key: &str| state.sections.settings.get(key).map(|it| it.reveal());
        let proxy_password =
            setting("call_proxy").and_then(|url| url.rsplit_once('@')?.0.splitn(3, ':').nth(2));
        let app_secrets = state.sections.app_secrets.values().map(|secret| {
            (
                "a secret of the app, or a name that equals one",
                secret.reveal(),
            )
        });

        Self::new(
            identity_keys.chain(cluster_secret).chain(sink_keys),
            extra_secrets
                .iter()
                .copied()
                .chain(setting(MAIL_PASSWORD).map(|it| ("the password for the mail relay", it)))
                .chain(proxy_password.map(|it| ("the password for the proxy", it)))
                .chain(sink_authorizations.map(|it| ("the authorization of a sink", it)))
                .chain(setting(OIDC_SECRET).map(|it| ("the secret for single sign-on", it)))
                .chain(setting(S3_SECRET).map(|it| ("the secret key for S3", it)))
                .chain(source_secrets)
                .chain(app_secrets)
                .chain(
                    app_server_secrets.map(|secret| ("the secret of a server of the app", secret)),
                )
                .chain(site_secret),
        )
    }

    /// Builds the search patterns from pairs of name and value. A binary key matches if any of its
    /// chunks is found. A password matches only in full.
    fn new<'p>(
        binary_keys: impl Iterator<Item = (String, Vec<u8>)>,
        passwords: impl IntoIterator<Item = (&'static str, &'p str)>,
    ) -> Self {
        let mut patterns = Vec::new();
        let mut secret_names = Vec::new();
        for (name, secret) in binary_keys {
            for chunk in secret.as_chunks::<KEY_CHUNK_BYTES>().0 {
                for encoding in encodings_of(chunk) {
                    patterns.push(encoding);
                    secret_names.push(name.clone());
                }
            }
        }

        // Skip short passwords, and do not split passwords into chunks. A short string could be an
        // ordinary word, and would then block every bundle.
        for (name, password) in passwords
            .into_iter()
            .filter(|(_, password)| password.len() >= KEY_CHUNK_BYTES)
        {
            patterns.extend(encodings_of(password.as_bytes()));
            patterns.push(
                utf8_percent_encode(password, URL_ESCAPED)
                    .to_string()
                    .into_bytes(),
            );
            secret_names.resize(patterns.len(), name.to_owned());
        }
        Self {
            patterns: AhoCorasick::new(patterns).ok(),
            secret_names,
        }
    }

    /// The name of the first secret that `bytes` contain.
    pub fn find(&self, bytes: &[u8]) -> Option<String> {
        let first_match = self.patterns.as_ref()?.find(bytes)?;
        self.secret_names
            .get(first_match.pattern().as_usize())
            .cloned()
    }
}

/// Masks everything that has the shape of an access token or an invite (a one-time token for
/// joining a cluster or linking a site).
pub fn mask_tokens(text: &str) -> String {
    mask_with_prefix(
        &mask_with_prefix(
            &mask_with_prefix(text, TOKEN_PREFIX),
            invite::JOIN_TOKEN_PREFIX,
        ),
        ringfort_proto::site::invite::CODE_PREFIX,
    )
}

/// Masks each token that begins with `prefix`.
fn mask_with_prefix(text: &str, prefix: &str) -> String {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let mut masked = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after_prefix)) = rest.split_once(prefix) {
        masked.push_str(before);
        let (token_chars, after_token) = after_prefix.split_at(
            after_prefix
                .find(|c| !is_token_char(c))
                .unwrap_or(after_prefix.len()),
        );

        // A prefix in the middle of a word may belong to a name (`rf_` in `perf_…`) or to a real
        // token (`Bearer%20rf_…`). Treat the word as a name if its rest has no capital letter.
        let is_name = masked.ends_with(is_token_char) && !token_chars.contains(char::is_uppercase);
        let is_token = token_chars.len() >= TOKEN_CHARS_MIN && !is_name;
        masked.push_str(if is_token { "[masked token]" } else { prefix });
        rest = if is_token { after_token } else { after_prefix };
    }
    masked + rest
}

/// Extracts the 32 secret bytes of a private key file. Searching for the file's other bytes would
/// give false matches, because they also occur in every key file or in the public certificate.
fn private_key_bytes(pem: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(pem).ok()?;
    let body: String = text
        .lines()
        .filter(|line| !line.starts_with("-----"))
        .collect();
    let der = codec::from_base64(&body)?;

    // P-256 and Ed25519 both store the key as an octet string of 32 bytes (RFC 5915, RFC 8410).
    let header_offset = der.windows(2).position(|pair| pair == [0x04, 0x20])?;
    der.get(header_offset + 2..header_offset + 34)
        .map(<[u8]>::to_vec)
}

/// Returns the encodings of a secret or a chunk: raw bytes, hex, base64 at each alignment, and
/// percent-encoding of every byte.
fn encodings_of(secret_bytes: &[u8]) -> Vec<Vec<u8>> {
    let hex: String = secret_bytes
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let url_escaped: String = secret_bytes
        .iter()
        .map(|byte| format!("%{byte:02X}"))
        .collect();
    let mut encodings = vec![
        secret_bytes.to_vec(),
        hex.to_uppercase().into_bytes(),
        hex.into_bytes(),
        url_escaped.clone().into_bytes(),
        url_escaped.to_lowercase().into_bytes(),
    ];
    for offset in 0..3 {
        // Encode only whole groups of three bytes, because the base64 characters of a partial group
        // depend on the neighbouring bytes.
        let aligned = secret_bytes.get(offset..).unwrap_or_default();
        let aligned = aligned.get(..aligned.len() / 3 * 3).unwrap_or_default();
        let base64_text = codec::base64(aligned);
        encodings.extend([
            codec::base64url(aligned).into_bytes(),
            base64_text
                .replace('+', "%2B")
                .replace('/', "%2F")
                .into_bytes(),
            base64_text.into_bytes(),
        ]);
    }
    encodings
}

#[cfg(test)]
mod tests {
    use super::{SecretScanner, mask_tokens, private_key_bytes};
    use ringfort_base::codec;
    use ringfort_proto::control::State;
    use ringfort_proto::secret::Secret;
    use ringfort_proto::sources::definition::Document;
    use ringfort_proto::sources::state::Source;

    #[test]
    fn secret_is_found_in_every_encoding_and_alignment_without_false_matches() {
        let secret: Vec<u8> = (0..32_u8).map(|n| n.wrapping_mul(37) ^ 0xa5).collect();
        let secrets =
            SecretScanner::new([("the key".to_owned(), secret.clone())].into_iter(), None);
        for shift in 0..3 {
            let text = [&b"abc"[..shift], &secret].concat();
            let hex: String = text.iter().map(|byte| format!("{byte:02X}")).collect();
            let escaped: String = text.iter().map(|byte| format!("%{byte:02x}")).collect();
            for encoding in [
                text.clone(),
                hex.into_bytes(),
                escaped.into_bytes(),
                codec::base64(&text).into_bytes(),
                codec::base64url(&text).into_bytes(),
            ] {
                let document = [b"{\"x\":\"", &encoding[..], b"\"}"].concat();
                assert_eq!(
                    secrets.find(&document).as_deref(),
                    Some("the key"),
                    "{shift} {}",
                    encoding.escape_ascii()
                );
            }
        }
        assert_eq!(secrets.find(b"no secret"), None);
    }

    #[test]
    fn the_secret_of_a_source_is_found_without_its_scheme() {
        let document = Document {
            from: "http://localhost/a".to_owned(),
            bucket: "b".to_owned(),
            ..Document::default()
        };
        let secret = Some(Secret::new("Basic dXNlcjpwYXNzd29yZA==".to_owned()));
        let mut state = State::default();
        state.sections.sources.insert(
            "s".to_owned(),
            Source {
                secret,
                ..Source::new(document.parse().unwrap())
            }
            .into(),
        );
        let secrets = SecretScanner::collect(tempfile::tempdir().unwrap().path(), &state, &[]);
        assert_eq!(
            secrets.find(b"?k=dXNlcjpwYXNzd29yZA%3D%3D").as_deref(),
            Some("the secret of a source")
        );
        assert_eq!(secrets.find(b"Basic"), None);
    }

    #[test]
    fn tokens_and_invites_are_masked_and_names_are_not() {
        let token_chars = "0123456789abcdefghijABCDEFGHIJ0123456789-_x";
        assert_eq!(
            mask_tokens(&format!(
                "rf_{token_chars} Bearer%20rf_{token_chars}, `ringfort-join-{token_chars}`"
            )),
            "[masked token] Bearer%20[masked token], `[masked token]`"
        );
        let harmless_text = "a token begins with rf_, as rf_example does; perf_of_a_bucket_whose_name_is_as_long_as_a_token_would_be";
        assert_eq!(mask_tokens(harmless_text), harmless_text);
    }

    #[test]
    fn private_key_bytes_are_extracted_from_a_key_file() {
        let dir = tempfile::tempdir().unwrap();
        let identity = ringfort_store::identity::create(dir.path(), "n").unwrap();
        ringfort_store::identity::mark_initialized(dir.path(), &identity).unwrap();
        let key = std::fs::read(dir.path().join("node.key")).unwrap();
        assert_eq!(
            private_key_bytes(&key).map(|key_bytes| key_bytes.len()),
            Some(32)
        );
    }
}
