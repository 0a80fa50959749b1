//! The client for the *hub*, which is the software vendor's server. A *site* (a customer's cluster)
//! periodically checks in at the hub, by sending a status summary. The hub responds with offers of
//! releases and apps.
//!
//! The client validates each response and limits its size. It requests only paths below the setting
//! `hub_url`, and follows no redirect. All requests block.
//!
//! Error messages never quote a response. If they did, an admin could point `hub_url` at any server
//! on the site's network, and read that server's response in the error.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::response::Parts;
use http::{Method, StatusCode, header};
use serde::Deserialize;

use crate::vendor::download::{Download, DownloadError, PartialDownload, STALL_TIMEOUT};
use crate::vendor::error::{PartialFileError, TransferError, describe_failure};
use crate::vendor::{Redirects, VendorServer};
use ringfort_base::codec;
use ringfort_base::redact::{self, Redacted};
use ringfort_observe::crash::printable_line;
use ringfort_proto::hub::address::is_url_safe_name;
use ringfort_proto::hub::{BundleRequest, HubResponse, Offer, OfferFile, OfferKind, VersionId};

const CHECK_IN_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// The size limit of free text from the hub: the reason for a support bundle request, and the notes
/// of an offer. Longer text is truncated.
const TEXT_BYTES_MAX: usize = 1000;
const ID_BYTES_MAX: usize = 64;
const FILE_KEY_BYTES_MAX: usize = 200;
const WRONG_PORT_ADVICE: &str =
    "check that `hub_url` has the port of the hub's API, not that of its pages";
const BLOCKED_ADVICE: &str =
    "the response is not that of a hub; check whether a proxy or web filter blocks the address";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubClient {
    server: VendorServer,
    /// This site's name at the hub.
    pub site: String,
    pub token: Redacted<String>,
}

/// Why a request to the hub has failed.
///
/// An `ignored` field names a cluster-wide proxy or CA setting that the client ignored for the
/// request. A cluster admin could otherwise use that setting to intercept the token in `hub_url`.
#[derive(Debug, thiserror::Error)]
pub enum HubError {
    #[error("{}", describe_failure(&format!("{address}: {cause}"), *ignored))]
    Request {
        address: String,
        cause: Box<TransferError>,
        ignored: Option<&'static str>,
    },
    #[error("{}", describe_failure(&format!("{address}: {cause}"), *ignored))]
    Response {
        address: String,
        cause: InvalidResponse,
        ignored: Option<&'static str>,
    },
    #[error("{address} answers {status}{}", likely_cause(*status))]
    Refused { address: String, status: StatusCode },
    #[error("{address} answers {status}: {BLOCKED_ADVICE}")]
    Blocked { address: String, status: StatusCode },
    #[error(
        "{address} takes check-ins, but answers {status} for files; {}",
        if *is_blocked { BLOCKED_ADVICE } else { WRONG_PORT_ADVICE }
    )]
    ServesNoFiles {
        address: String,
        status: StatusCode,
        is_blocked: bool,
    },
    #[error("{address} answers {status} for the offered file{}", file_advice(*status, *is_blocked))]
    FileRefused {
        address: String,
        status: StatusCode,
        is_blocked: bool,
    },
    #[error("{}", describe_failure(&format!("{address}: the download failed: {cause}"), *ignored))]
    Download {
        address: String,
        cause: Box<TransferError>,
        ignored: Option<&'static str>,
    },
    #[error(transparent)]
    PartialFile(#[from] PartialFileError),
}

/// What is wrong with the response to a check-in.
#[derive(Debug, thiserror::Error)]
pub enum InvalidResponse {
    #[error("its response of {bytes} bytes is not that of a hub")]
    NotHub { bytes: usize },
    #[error("its request for a bundle has an invalid id")]
    BundleRequestId,
    #[error("its offer `{}` has an invalid version, key or digest", kind.name())]
    Offer { kind: OfferKind },
}

/// The JSON response to a check-in. Unknown fields are ignored, because a hub may be years newer
/// than a site.
#[derive(Deserialize)]
struct WireResponse {
    /// The version of the hub's protocol. The field is required, so that JSON from any other server
    /// is rejected.
    hub: u32,
    request: Option<BundleRequest>,
    release: Option<WireOffer>,
    app: Option<WireOffer>,
}

#[derive(Deserialize)]
struct WireOffer {
    version: String,
    key: String,
    sha256: String,
    notes: Option<String>,
}

impl HubClient {
    pub(crate) fn new(server: VendorServer, site: &str, token: &str) -> Self {
        Self {
            server,
            site: site.to_owned(),
            token: Redacted::new(token.to_owned()),
        }
    }

    /// The hub's URL without its user name and token.
    pub fn address(&self) -> String {
        redact::without_credentials(self.server.url.trim_end_matches('/')).replacen("…@", "", 1)
    }

    /// Identifies this site and its hub, as `SITE at ADDRESS`. See [`HubResponse::origin`].
    pub fn origin(&self) -> String {
        format!("{} at {}", self.site, self.address())
    }

    /// The hub's directory to which this site uploads support bundles.
    pub fn bundle_inbox(&self) -> VendorServer {
        self.server_at(&format!("v1/files/inbox/{}/", self.site))
    }

    pub fn check_in(&self, summary: Vec<u8>) -> Result<HubResponse, HubError> {
        self.request_check_in(Method::POST, summary.into())
    }

    /// Tests the connection and the token, without sending a status summary.
    pub fn probe(&self) -> Result<String, HubError> {
        self.request_check_in(Method::GET, Bytes::new())?;

        // Also check that `hub_url` names the hub's API port, and not its port for web pages. On a
        // hub of release 0.5.0, both ports accept check-ins, but only the API port serves files.
        let offers_endpoint = self.server_at("v1/files/offers?limit=1");
        let head = offers_endpoint.request_once(
            Method::GET,
            Bytes::new(),
            CHECK_IN_TIMEOUT,
            RESPONSE_BYTES_MAX,
            &mut io::sink(),
        );
        let head @ Parts { status, .. } = &head.map_err(|error| self.request_error(error))?;

        // The API port responds with 200, or with 403 if it refuses this site. Any other status
        // suggests the wrong port.
        if is_block_page(head) || ![StatusCode::OK, StatusCode::FORBIDDEN].contains(status) {
            return Err(HubError::ServesNoFiles {
                address: self.address(),
                status: *status,
                is_blocked: is_block_page(head),
            });
        }

        Ok(format!(
            "{} knows this site as {}; no summary was sent",
            self.address(),
            self.site
        ))
    }

    /// Downloads an offered file. After a failure, the next call resumes from the partial file in
    /// the data directory.
    pub fn download(
        &self,
        kind: OfferKind,
        file: &OfferFile,
        bytes_max: u64,
        data_dir: &Path,
    ) -> Result<File, HubError> {
        let mut partial_download = PartialDownload::open(data_dir, kind, &file.sha256)?;
        let mut download_from = |path: &str| {
            let server = &self.server_at(&format!("{path}{}", file.key.replace('+', "%2B")));
            Download {
                server,
                url: &server.url,
                redirects: Redirects::DoNotFollow,
                bytes_max,
                stall_timeout: STALL_TIMEOUT,
            }
            .run(&mut partial_download.file)
        };

        // A hub of release 0.5.0 refuses `app/offered-file`. But it lets every site read its
        // `offers` bucket, so fall back to that.
        let result = match download_from("app/offered-file?key=") {
            Err(DownloadError::Refused(head)) if head.status == StatusCode::FORBIDDEN => {
                download_from("v1/files/offers/")
            }
            result => result,
        };
        match result {
            Ok(()) => Ok(partial_download.finish()?),
            Err(DownloadError::Refused(head)) => Err(HubError::FileRefused {
                address: self.address(),
                status: head.status,
                is_blocked: is_block_page(&head),
            }),
            Err(DownloadError::Retryable(cause) | DownloadError::Permanent(cause)) => {
                Err(HubError::Download {
                    address: self.address(),
                    cause: Box::new(cause),
                    ignored: self.server.ignored_setting,
                })
            }
        }
    }

    fn request_check_in(&self, method: Method, body: Bytes) -> Result<HubResponse, HubError> {
        let server = self.server_at(&format!("app/check-in?site={}", self.site));
        let mut response_body = Vec::new();
        let head = server.request_once(
            method,
            body,
            CHECK_IN_TIMEOUT,
            RESPONSE_BYTES_MAX,
            &mut response_body,
        );
        let head = head.map_err(|error| self.request_error(error))?;

        let address = self.address();
        match head.status {
            StatusCode::OK => {
                parse_check_in_response(&response_body, self.origin()).map_err(|cause| {
                    HubError::Response {
                        address,
                        cause,
                        ignored: self.server.ignored_setting,
                    }
                })
            }
            status if is_block_page(&head) => Err(HubError::Blocked { address, status }),
            status => Err(HubError::Refused { address, status }),
        }
    }

    fn server_at(&self, path: &str) -> VendorServer {
        VendorServer {
            url: format!("{}/{path}", self.server.url.trim_end_matches('/')),
            ..self.server.clone()
        }
    }

    fn request_error(&self, cause: TransferError) -> HubError {
        HubError::Request {
            address: self.address(),
            cause: Box::new(cause),
            ignored: self.server.ignored_setting,
        }
    }
}

/// Whether the response is a refusal by a proxy or web filter between the site and the hub. A hub's
/// own refusals are JSON.
fn is_block_page(head: &Parts) -> bool {
    let media_type = head
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    matches!(
        head.status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    ) && !media_type.is_some_and(|media_type| media_type.contains("json"))
}

fn likely_cause(status: StatusCode) -> &'static str {
    match status.as_u16() {
        _ if status.is_redirection() => {
            ": a site follows no redirect, so `hub_url` must be the final address"
        }
        400 => ": check whether `hub_url` must begin with https",
        401 => ": it does not accept the token in `hub_url`; ask your vendor for a new one",
        403 => {
            ": `hub_url` needs the token of a site, and the port of the hub's API, not that of its pages"
        }
        404 => ": no hub runs at that address",
        409 => ": the token in `hub_url` belongs to a site of another name",
        _ => "",
    }
}

fn file_advice(status: StatusCode, is_blocked: bool) -> String {
    match status {
        _ if is_blocked => format!("; {BLOCKED_ADVICE}"),
        StatusCode::UNAUTHORIZED => format!("; {WRONG_PORT_ADVICE}"),
        _ => String::new(),
    }
}

fn parse_check_in_response(bytes: &[u8], origin: String) -> Result<HubResponse, InvalidResponse> {
    // Require a JSON object, because serde would also deserialize the struct from an array.
    let is_object = bytes.trim_ascii_start().starts_with(b"{");
    let response = match serde_json::from_slice::<WireResponse>(bytes) {
        Ok(response) if is_object && response.hub >= 1 => response,
        _ => return Err(InvalidResponse::NotHub { bytes: bytes.len() }),
    };

    let request = response.request.map(parse_bundle_request).transpose()?;
    let offers = [
        (OfferKind::Release, response.release),
        (OfferKind::App, response.app),
    ];

    let offers = offers
        .into_iter()
        .filter_map(|(kind, offer)| Some(parse_offer(kind, offer?)));
    Ok(HubResponse {
        origin,
        request,
        offers: offers.collect::<Result<_, _>>()?,
    })
}

fn parse_bundle_request(
    BundleRequest { id, reason }: BundleRequest,
) -> Result<BundleRequest, InvalidResponse> {
    if id.len() > ID_BYTES_MAX || !is_url_safe_name(&id) {
        return Err(InvalidResponse::BundleRequestId);
    }
    Ok(BundleRequest {
        id,
        reason: to_printable_line(&reason),
    })
}

fn parse_offer(
    kind: OfferKind,
    WireOffer {
        version,
        key,
        sha256,
        notes,
    }: WireOffer,
) -> Result<Offer, InvalidResponse> {
    // A semantic version may contain `+`.
    let is_valid_name = |name: &str, bytes_max| {
        name.len() <= bytes_max && is_url_safe_name(&name.replace('+', "-"))
    };
    let sha256 = match codec::from_hex(&sha256) {
        Some(sha256)
            if is_valid_name(&version, ID_BYTES_MAX) && is_valid_name(&key, FILE_KEY_BYTES_MAX) =>
        {
            sha256
        }
        _ => return Err(InvalidResponse::Offer { kind }),
    };

    let notes = to_printable_line(&notes.unwrap_or_default());
    Ok(Offer {
        id: VersionId { kind, version },
        notes,
        file: Some(OfferFile { key, sha256 }),
    })
}

fn to_printable_line(text: &str) -> String {
    printable_line(
        Vec::from_iter(text.split_whitespace()).join(" "),
        TEXT_BYTES_MAX,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{HubResponse, InvalidResponse, TEXT_BYTES_MAX};

    fn parse(response: &Value) -> Result<HubResponse, InvalidResponse> {
        super::parse_check_in_response(response.to_string().as_bytes(), String::new())
    }

    #[test]
    fn an_invalid_response_is_rejected_without_being_quoted() {
        let offer = |key: &str| json!({ "hub": 1, "app": { "version": "1.0.0", "key": key, "sha256": "07".repeat(32) } });
        assert_eq!(parse(&offer("app-1.0.0+7.tar.gz")).unwrap().offers.len(), 1);

        for response in [
            json!({}),
            json!([1, null, null, null]),
            json!({ "status": "s3cret" }),
            json!({ "hub": 1, "request": { "id": "../s3cret", "reason": "" } }),
            json!({ "hub": 1, "request": "s3cret" }),
            offer("../../kv/s3cret"),
            offer("//s3cret.example/a"),
            offer("s3cret?x"),
            offer(".."),
        ] {
            assert!(
                parse(&response).is_err_and(|error| !error.to_string().contains("s3cret")),
                "{response}"
            );
        }
    }

    #[test]
    fn unknown_fields_are_ignored_and_a_reason_becomes_one_short_line() {
        let reason = format!("a\r\nb\u{1b}[2J{}", "x".repeat(5000));
        let response = parse(
            &json!({ "hub": 2, "run": "rm", "request": { "id": "1", "reason": reason, "new": 1 } }),
        );

        let reason = response.unwrap().request.unwrap().reason;
        assert!(reason.starts_with("a b\u{fffd}[2J"), "{reason}");
        assert!(reason.len() <= TEXT_BYTES_MAX + 3, "{reason}");
    }
}
