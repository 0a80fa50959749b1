//! `ringfort audit`: lists who changed what. The audit log is a hash chain: each entry contains the
//! hash of the previous entry. The command verifies the hashes itself, and does not rely on the
//! node to do so.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::client::Client;
use crate::output;
use crate::output::{CommandResult, Failure};
use ringfort_admin::access::audit::{AuditPage, AuditPosition};
use ringfort_base::exit::Exit;
use ringfort_proto::access::audit::{AuditChain, AuditEntryView};

/// With `--follow`, the interval between polls for new entries.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// `ringfort audit`.
#[derive(Args, Debug)]
pub struct AuditArguments {
    /// Keep printing new entries; with --json, one JSON document per line
    #[arg(long)]
    follow: bool,
    /// Show only changes to users, tokens and their rights; these entries have their own sequence
    /// numbers and are retained longer
    #[arg(long)]
    access: bool,
    /// Show sign-ins, sign-outs and the actions of read-only users; these entries have their own
    /// sequence numbers
    #[arg(long, conflicts_with = "access")]
    sessions: bool,
    /// Show only entries after this sequence number
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    after: u64,
}

/// Reads an audit chain page by page, and verifies its hashes.
struct ChainVerifier {
    chain: AuditChain,
    /// The sequence number after which the next page starts.
    after_seq: u64,
    /// The sequence number and hash of the last verified entry, or `None` if there is none yet.
    last_verified: Option<AuditPosition>,
}

/// Runs `ringfort audit`.
///
/// # Errors
/// Fails if a request fails. Fails with [`Exit::CheckFailed`] if the chain is broken.
pub async fn audit(client: &Client, arguments: &AuditArguments, as_json: bool) -> CommandResult {
    let chain = if arguments.access {
        AuditChain::Access
    } else if arguments.sessions {
        AuditChain::Sessions
    } else {
        AuditChain::All
    };

    let mut verifier = ChainVerifier {
        chain,
        after_seq: arguments.after,
        last_verified: None,
    };
    let entries = verifier.read_to_head(client).await?;

    if arguments.follow {
        print_entries(&entries, as_json);
        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            print_entries(&verifier.read_to_head(client).await?, as_json);
        }
    }

    if as_json {
        output::json(&json!({ "verified": true, "entries": entries }));
    } else {
        print_entries(&entries, false);
        output::note(format_args!(
            "{} entries; the chain of their hashes holds",
            entries.len()
        ));
    }
    Ok(())
}

impl ChainVerifier {
    /// Returns all entries up to the head (the newest entry) of the chain. Each is verified against
    /// its predecessor.
    async fn read_to_head(&mut self, client: &Client) -> Result<Vec<AuditEntryView>, Failure> {
        let mut entries = Vec::new();
        loop {
            let page: AuditPage = client.get(&self.next_page_path()).await?;
            let predecessor = self.predecessor(&page)?;
            self.verify_page(predecessor, &page)?;

            entries.extend(page.entries);
            if page.next.is_none() {
                return Ok(entries);
            }
        }
    }

    fn next_page_path(&self) -> String {
        format!(
            "/v1/audit?chain={}&after={}",
            self.chain.name(),
            self.after_seq
        )
    }

    /// Returns the sequence number and hash of the entry just before `page`, if known. The node
    /// discards old entries; `page.anchor` identifies the newest discarded entry.
    fn predecessor(&mut self, page: &AuditPage) -> Result<Option<AuditPosition>, Failure> {
        match self.last_verified.take() {
            Some(last_verified) if last_verified.seq < page.anchor.seq => Err(Failure::new(
                Exit::CheckFailed,
                format!(
                    "entries {} to {} are gone: more were added than are kept",
                    last_verified.seq + 1,
                    page.anchor.seq
                ),
            )),
            Some(last_verified) => Ok(Some(last_verified)),
            None if self.after_seq <= page.anchor.seq => {
                if page.anchor.seq > 0 {
                    let hint = match self.chain {
                        AuditChain::All => {
                            "; those of users, tokens and scopes are kept longer: `ringfort audit --access`"
                        }
                        AuditChain::Access | AuditChain::Sessions => "",
                    };
                    output::note(format_args!(
                        "entries up to {} are not kept any more{hint}",
                        page.anchor.seq
                    ));
                }
                Ok(Some(AuditPosition {
                    seq: page.anchor.seq,
                    hash: page.anchor.hash.clone(),
                }))
            }
            None => Ok(None),
        }
    }

    fn verify_page(
        &mut self,
        predecessor: Option<AuditPosition>,
        page: &AuditPage,
    ) -> CommandResult {
        let broken_chain_at = |seq: u64| {
            Failure::new(
                Exit::CheckFailed,
                format!(
                    "entry {seq} does not follow the one before: entries were changed, left out or moved"
                ),
            )
        };

        let mut last_verified = predecessor;
        for entry in &page.entries {
            // With `--after`, the first entry's predecessor was not fetched. Trust `entry.prev` for
            // the predecessor's hash.
            let (seq, hash) = last_verified
                .as_ref()
                .map_or((self.after_seq, &entry.prev), |last_verified| {
                    (last_verified.seq, &last_verified.hash)
                });
            if !entry.is_valid_successor_of(seq, hash) {
                return Err(broken_chain_at(entry.seq));
            }
            last_verified = Some(AuditPosition {
                seq: entry.seq,
                hash: entry.hash.clone(),
            });
        }

        let is_last_page = page.next.is_none();
        match &last_verified {
            Some(last_verified)
                if is_last_page
                    && (last_verified.seq, &last_verified.hash)
                        != (page.head.seq, &page.head.hash) =>
            {
                return Err(broken_chain_at(page.head.seq));
            }
            Some(last_verified) => self.after_seq = last_verified.seq,
            None => {}
        }
        self.last_verified = last_verified;
        Ok(())
    }
}

fn print_entries(entries: &[AuditEntryView], as_json: bool) {
    for entry in entries {
        if as_json {
            output::line(serde_json::to_string(entry).unwrap_or_default());
            continue;
        }

        let source_suffix = entry
            .from
            .map(|source| format!(" from {source}"))
            .unwrap_or_default();
        output::line(format_args!(
            "{:>6}  {}  {}{source_suffix}: {}",
            entry.seq, entry.at, entry.by, entry.what
        ));
    }
}
