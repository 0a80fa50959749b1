//! Handles the calls from the other site, a cluster with which this one replicates buckets. The
//! other site first presents the secret of an invite, which lets it create the link, and afterwards
//! the secret of that link. Any node can handle a call, because no state is kept between calls.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::SiteService;
use super::transfer::PackedParcel;
use crate::errors::invalid_field_error;
use ringfort_base::id::ClusterId;
use ringfort_proto::access::audit::Via;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::control::Command;
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::Level;
use ringfort_proto::site::exchange::{Call, Frame, Parcel, Reply, SiteBroadcast};
use ringfort_proto::site::{Invite, Link, LinkTerms, Role, SiteCommand, invite};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const LEASE_MS_MAX: u64 = 3_600_000;

/// The invite or link to which a secret grants access.
enum SecretGrant {
    ByInvite(Invite),
    ByLink(Link),
}

fn forbidden(reason: &str) -> NodeError {
    NodeError::Forbidden(reason.to_owned())
}

impl SiteService {
    fn grant_for(&self, secret: &str) -> Option<SecretGrant> {
        self.control.check_membership().ok()?;
        let state = self.control.state();
        let hash = invite::hash_secret(secret);
        let site = &state.sections.site;
        let invite = state
            .valid_site_invite(self.cluster.earliest_time_ms())
            .filter(|invite| invite.secret_hash == hash);
        let link = site
            .link
            .as_ref()
            .filter(|link| link.role == Role::Answers(hash));
        link.cloned()
            .map(SecretGrant::ByLink)
            .or_else(|| invite.cloned().map(SecretGrant::ByInvite))
    }

    /// Whether this is the secret of the link or of an open invite.
    pub fn is_valid_secret(&self, secret: &str) -> bool {
        self.grant_for(secret).is_some()
    }

    /// Decodes and handles one call of the other site, and returns the encoded reply.
    pub async fn handle_request(
        &self,
        secret: &str,
        remote_ip: Option<IpAddr>,
        message: &[u8],
    ) -> Result<Vec<u8>, NodeError> {
        let grant = self
            .grant_for(secret)
            .ok_or_else(|| forbidden("the link or the invite has ended"))?;
        let Frame {
            cluster,
            level,
            body: call,
        } = Frame::<Call>::decode(message).map_err(|error| invalid_field_error("body", error))?;
        self.control.state().check_other_site(cluster)?;
        let level = level.min(self.accepted_format_level());

        let reply = match (grant, call) {
            (
                SecretGrant::ByInvite(Invite { terms, .. })
                | SecretGrant::ByLink(Link { terms, .. }),
                Call::Offer,
            ) => Reply::Offer {
                buckets: self.offered_buckets(&terms)?,
                terms,
            },
            (
                SecretGrant::ByInvite(Invite { terms, .. })
                | SecretGrant::ByLink(Link { terms, .. }),
                Call::Survey(bucket),
            ) if terms.buckets.contains(&bucket) => {
                Reply::Contents(self.survey_contents(&bucket).await?)
            }
            (
                SecretGrant::ByInvite(invite),
                Call::Accept {
                    secret_hash,
                    caller_buckets,
                    is_caller_unlinked,
                },
            ) => {
                let link = self.new_link_as_callee(cluster, invite.terms, secret_hash);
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
                Call::Accept {
                    caller_buckets,
                    is_caller_unlinked,
                    ..
                },
            ) => {
                self.accept_link(link, caller_buckets, None, is_caller_unlinked, remote_ip)
                    .await?
            }
            (SecretGrant::ByLink(link), call) => {
                self.handle_linked_call(&link, level, call).await?
            }
        };
        Ok(self.new_frame(level, reply).encode())
    }

    fn new_link_as_callee(
        &self,
        other_cluster: ClusterId,
        terms: LinkTerms,
        secret_hash: [u8; 32],
    ) -> Link {
        Link {
            remote_cluster: other_cluster,
            terms,
            role: Role::Answers(secret_hash),
            since_ms: self.cluster.earliest_time_ms(),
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
            // This node may not know yet that the link was removed.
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
            invite: invite_hash,
            is_remote_unlinked,
        };
        self.control
            .submit(&caller, Command::Site(command))
            .await
            .map(|_| Reply::Done)
    }

    async fn handle_linked_call(
        &self,
        link: &Link,
        level: Level,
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
                    wall_ms: self.cluster.version_time_ms(),
                    comparison_request: self.pending_comparison(),
                }
            }
            Call::Deliver(delivery) if direction.receives() => {
                let keys_to_resend = match delivery {
                    Some((floors, parcel)) => self
                        .merge_parcel(terms, &floors, parcel)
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
            Call::FetchSome {
                acked_batch,
                lease_ms,
                entries_max,
            } if direction.sends() => {
                let sizer = BatchSizer::with_entry_limit(entries_max);
                self.handle_fetch(terms, level, acked_batch, lease_ms, sizer)
                    .await?
            }
            Call::Read(keys) if direction.sends() => {
                let PackedParcel {
                    parcel,
                    remaining_keys,
                    stuck,
                } = self
                    .pack_parcel(terms, level, keys, BatchSizer::FULL_SIZE)
                    .await;

                // Report the unreadable keys as remaining, so that the caller requests them again.
                // Once only unreadable keys are left, the call fails, and the caller has them
                // removed from the batch.
                let remaining_keys = [remaining_keys, stuck.keys].concat();
                match stuck.error {
                    Some(error) if parcel.objects.is_empty() => return Err(error),
                    Some(_) | None => Reply::Parcel {
                        batch: None,
                        parcel,
                        remaining_keys,
                    },
                }
            }
            Call::Withhold { batch, keys } if direction.sends() => self
                .withhold_keys(&batch, &keys)
                .await
                .map(|()| Reply::Done)?,
            Call::Compare {
                bucket,
                after,
                until,
                checksum,
                now_ms,
            } if terms.buckets.contains(&bucket) => {
                let page = self
                    .fingerprint_page(&bucket, &after, until, now_ms)
                    .await?;
                let differs = page.checksum() != checksum;
                Reply::Page(differs.then_some(page))
            }
            Call::ComparisonResult(comparison_result) => {
                self.broadcast(SiteBroadcast::ComparisonResult(comparison_result));
                Reply::Done
            }
            Call::Offer
            | Call::Accept { .. }
            | Call::Retired1(_)
            | Call::Deliver(_)
            | Call::Fetch { .. }
            | Call::FetchSome { .. }
            | Call::Withhold { .. }
            | Call::Survey(_)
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
        level: Level,
        batch_to_confirm: Option<String>,
        lease_ms: u64,
        sizer: BatchSizer,
    ) -> Result<Reply, NodeError> {
        if let Some(batch) = batch_to_confirm {
            self.confirm_batch(&batch).await?;
        }

        let lease = Duration::from_millis(lease_ms.clamp(1000, LEASE_MS_MAX));
        let Some(batch) = self.next_batch(lease, sizer).await? else {
            return Ok(Reply::Parcel {
                batch: None,
                parcel: Parcel::default(),
                remaining_keys: Vec::new(),
            });
        };
        let packed = self.pack_parcel(terms, level, batch.keys, sizer).await;
        self.withhold_keys(&batch.id, &packed.stuck.keys).await?;
        Ok(Reply::Parcel {
            batch: Some(batch.id),
            parcel: packed.parcel,
            remaining_keys: packed.remaining_keys,
        })
    }
}
