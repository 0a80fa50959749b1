//! Handles the calls from the other site, a cluster with which this one replicates buckets. Each
//! call carries a secret. At first this is the secret of an invite, which lets the other site
//! create the link between the sites. Later calls carry the link's own secret. Any node can handle
//! a call, because no state is kept between calls.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::SiteService;
use super::transfer::BatchReadResult;
use crate::errors::invalid_field_error;
use ringfort_base::id::ClusterId;
use ringfort_proto::access::audit::Via;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::control::Command;
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::site::exchange::{
    Call, Frame, ObjectBatch, Reply, SinkFingerprints, SiteBroadcast,
};
use ringfort_proto::site::{Invite, Link, LinkTerms, Role, SiteCommand, invite};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const BATCH_LEASE_MS_MAX: u64 = 3_600_000;

/// What a call's secret belongs to: an invite, or an existing link.
enum SecretGrant {
    ByInvite(Invite),
    ByLink(Link),
}

fn forbidden(reason: &str) -> NodeError {
    NodeError::Forbidden(reason.to_owned())
}

impl SiteService {
    fn grant_for_secret(&self, secret: &str) -> Option<SecretGrant> {
        self.control.check_membership().ok()?;
        let state = self.control.state();
        let secret_hash = invite::hash_secret(secret);
        let site = &state.sections.site;
        let invite = state
            .valid_site_invite(self.cluster.earliest_time_ms())
            .filter(|invite| invite.secret_hash == secret_hash);
        let link = site
            .link
            .as_ref()
            .filter(|link| link.role == Role::Answering(secret_hash));
        link.cloned()
            .map(SecretGrant::ByLink)
            .or_else(|| invite.cloned().map(SecretGrant::ByInvite))
    }

    /// Whether `secret` belongs to the link or to a valid invite.
    pub fn is_valid_secret(&self, secret: &str) -> bool {
        self.grant_for_secret(secret).is_some()
    }

    /// Decodes and handles one call of the other site, and returns the encoded reply.
    pub async fn handle_request(
        &self,
        secret: &str,
        remote_ip: Option<IpAddr>,
        message: &[u8],
    ) -> Result<Vec<u8>, NodeError> {
        let grant = self
            .grant_for_secret(secret)
            .ok_or_else(|| forbidden("the link or the invite has ended"))?;
        let Frame {
            sender_cluster: remote_cluster,
            level: remote_level,
            body: call,
            sinks: remote_sinks,
        } = Frame::<Call>::decode(message).map_err(|error| invalid_field_error("body", error))?;
        self.control.state().check_can_link_to(remote_cluster)?;
        let format_level = remote_level.min(self.accepted_format_level());

        let reply = match (grant, call) {
            (
                SecretGrant::ByInvite(Invite { terms, .. })
                | SecretGrant::ByLink(Link { terms, .. }),
                Call::GetOffer,
            ) => Reply::Offer {
                buckets: self.offered_buckets(&terms)?,
                terms,
            },
            (
                SecretGrant::ByInvite(Invite { terms, .. })
                | SecretGrant::ByLink(Link { terms, .. }),
                Call::InspectBucket(bucket),
            ) if terms.buckets.contains(&bucket) => {
                Reply::Contents(self.inspect_bucket(&bucket).await?)
            }
            (
                SecretGrant::ByInvite(invite),
                Call::AcceptInvite {
                    secret_hash,
                    caller_buckets,
                    is_caller_unlinked,
                },
            ) => {
                let link = self.new_link_as_callee(remote_cluster, invite.terms, secret_hash);
                self.accept_link(
                    link,
                    caller_buckets,
                    Some(invite.secret_hash),
                    is_caller_unlinked,
                    remote_ip,
                )
                .await?
            }
            (SecretGrant::ByInvite(_), _) => return Err(forbidden("an invite only makes a link")),
            // The other site is repeating a `ringfort site link` that did not finish.
            (
                SecretGrant::ByLink(link),
                Call::AcceptInvite {
                    caller_buckets,
                    is_caller_unlinked,
                    ..
                },
            ) => {
                self.accept_link(link, caller_buckets, None, is_caller_unlinked, remote_ip)
                    .await?
            }
            (SecretGrant::ByLink(link), call) => {
                self.handle_linked_call(&link, format_level, &remote_sinks, call)
                    .await?
            }
        };
        Ok(self.new_frame(format_level, reply).encode())
    }

    fn new_link_as_callee(
        &self,
        remote_cluster: ClusterId,
        terms: LinkTerms,
        secret_hash: [u8; 32],
    ) -> Link {
        Link {
            remote_cluster,
            terms,
            role: Role::Answering(secret_hash),
            linked_at_ms: self.cluster.earliest_time_ms(),
        }
    }

    async fn accept_link(
        &self,
        link: Link,
        remote_buckets: BTreeMap<String, Definition>,
        invite_hash: Option<[u8; 32]>,
        is_remote_unlinked: bool,
        remote_ip: Option<IpAddr>,
    ) -> Result<Reply, NodeError> {
        if invite_hash.is_none() {
            // The call used the link's secret. Catch up with the Raft leader, because this node may
            // not know yet that the link was removed.
            self.control.raft.catch_up().await?;
            if self.control.state().site_link() != Some(&link) {
                return Err(forbidden("the link has ended"));
            }
        }

        let caller = Caller {
            name: "second site".into(),
            via: Via::Token,
            ..Caller::anonymous(remote_ip)
        };
        let command = SiteCommand::Link {
            link: Box::new(link),
            remote_buckets,
            invite_hash,
            is_remote_unlinked,
        };
        self.control
            .submit(&caller, Command::Site(command))
            .await
            .map(|_| Reply::Done)
    }

    /// Handles a call that was authenticated with the link's secret. `level` is the newest version
    /// of the data format that both sites accept.
    async fn handle_linked_call(
        &self,
        link: &Link,
        level: FormatLevel,
        remote_sinks: &SinkFingerprints,
        call: Call,
    ) -> Result<Reply, NodeError> {
        let terms = &link.terms;
        let direction = terms.direction;
        Ok(match call {
            Call::Status(mut remote_report) => {
                let error = remote_report.error.take();
                self.broadcast(SiteBroadcast::Contact {
                    remote_report: Some(remote_report),
                    error,
                });
                Reply::Status {
                    report: self.backlog_report(terms).await,
                    wall_ms: self.cluster.version_timestamp_ms(),
                    comparison_request: self.pending_comparison_id(),
                }
            }
            Call::Deliver(delivery) if direction.receives() => {
                let keys_to_resend = match delivery {
                    Some((purge_floors, object_batch)) => self
                        .merge_object_batch(terms, &purge_floors, object_batch, remote_sinks)
                        .await
                        .into_keys_to_resend()?,
                    None => Vec::new(),
                };
                Reply::Delivered {
                    floors: self.purge_floors(),
                    keys_to_resend,
                }
            }
            Call::Fetch {
                acked_batch,
                lease_ms,
            } if direction.sends() => {
                self.handle_fetch(terms, level, acked_batch, lease_ms, BatchSizer::FULL_SIZE)
                    .await?
            }
            Call::FetchLimited {
                acked_batch,
                lease_ms,
                entries_max,
            } if direction.sends() => {
                let batch_sizer = BatchSizer::with_entry_limit(entries_max);
                self.handle_fetch(terms, level, acked_batch, lease_ms, batch_sizer)
                    .await?
            }
            Call::Read(keys) if direction.sends() => {
                let BatchReadResult {
                    object_batch,
                    remaining_keys,
                    failures: read_failures,
                } = self
                    .read_object_batch(terms, level, keys, BatchSizer::FULL_SIZE)
                    .await;

                // Report the unreadable keys as remaining, so that the other site requests them
                // again.
                let remaining_keys = [remaining_keys, read_failures.keys].concat();
                match read_failures.error {
                    // No key was readable. The other site answers this error with a
                    // `ReportUnmerged` call, so that the changes to these keys do not count as
                    // delivered.
                    Some(error) if object_batch.objects.is_empty() => return Err(error),
                    Some(_) | None => Reply::Objects {
                        batch_id: None,
                        object_batch,
                        remaining_keys,
                    },
                }
            }
            Call::ReportUnmerged { batch_id, keys } if direction.sends() => self
                .withhold_keys(&batch_id, &keys)
                .await
                .map(|()| Reply::Done)?,
            Call::Compare {
                bucket,
                after_key,
                last_key,
                checksum,
                now_ms,
            } if terms.buckets.contains(&bucket) => {
                let page = self
                    .fingerprint_page(&bucket, &after_key, last_key, now_ms)
                    .await?;
                let differs = page.checksum() != checksum;
                Reply::Page(differs.then_some(page))
            }
            Call::ComparisonResult(comparison_result) => {
                self.broadcast(SiteBroadcast::ComparisonResult(comparison_result));
                Reply::Done
            }
            Call::GetOffer
            | Call::AcceptInvite { .. }
            | Call::Retired1(_)
            | Call::Deliver(_)
            | Call::Fetch { .. }
            | Call::FetchLimited { .. }
            | Call::ReportUnmerged { .. }
            | Call::InspectBucket(_)
            | Call::Read(_)
            | Call::Compare { .. } => {
                return Err(forbidden(
                    "the link does not cover this direction or bucket",
                ));
            }
        })
    }

    async fn handle_fetch(
        &self,
        terms: &LinkTerms,
        format_level: FormatLevel,
        acked_batch_id: Option<String>,
        lease_ms: u64,
        batch_sizer: BatchSizer,
    ) -> Result<Reply, NodeError> {
        if let Some(batch_id) = acked_batch_id {
            self.confirm_batch(&batch_id).await?;
        }

        let lease_duration = Duration::from_millis(lease_ms.clamp(1000, BATCH_LEASE_MS_MAX));
        let Some(batch) = self.lease_log_batch(lease_duration, batch_sizer).await? else {
            return Ok(Reply::Objects {
                batch_id: None,
                object_batch: ObjectBatch::default(),
                remaining_keys: Vec::new(),
            });
        };
        let read_result = self
            .read_object_batch(terms, format_level, batch.keys, batch_sizer)
            .await;
        self.withhold_keys(&batch.id, &read_result.failures.keys)
            .await?;
        Ok(Reply::Objects {
            batch_id: Some(batch.id),
            object_batch: read_result.object_batch,
            remaining_keys: read_result.remaining_keys,
        })
    }
}
