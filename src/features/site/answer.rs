//! Handles the calls from the other site. Any node can do this, because no state is kept between
//! calls.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::SiteService;
use super::transfer::PackedParcel;
use crate::errors::invalid;
use ringfort_base::id::ClusterId;
use ringfort_proto::access::audit::Via;
use ringfort_proto::change_log::pace::BatchSizer;
use ringfort_proto::control::Command;
use ringfort_proto::kv::bucket::Definition;
use ringfort_proto::level::Level;
use ringfort_proto::site::exchange::{Call, Frame, Parcel, Reply, SiteBroadcast};
use ringfort_proto::site::{Invite, Link, Role, SiteCommand, Terms, invite};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const LEASE_MS_MAX: u64 = 3_600_000;

/// The invite or link to which a secret grants access.
enum SecretGrant {
    Invited(Invite),
    Linked(Link),
}

fn forbidden(reason: &str) -> NodeError {
    NodeError::Forbidden(reason.to_owned())
}

impl SiteService {
    fn grant_for(&self, secret: &str) -> Option<SecretGrant> {
        self.control.check_membership().ok()?;
        let state = self.control.state();
        let hash = invite::hash(secret);
        let site = &state.sections.site;
        let invite = state
            .open_site_invite(self.cluster.time_ms())
            .filter(|invite| invite.hash == hash);
        let link = site
            .link
            .as_ref()
            .filter(|link| link.role == Role::Answers(hash));
        link.cloned()
            .map(SecretGrant::Linked)
            .or_else(|| invite.cloned().map(SecretGrant::Invited))
    }

    /// Whether this is the secret of the link or of an open invite.
    pub fn admits(&self, secret: &str) -> bool {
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
        } = Frame::<Call>::decode(message).map_err(|error| invalid("body", error))?;
        self.control.state().check_other_site(cluster)?;
        let level = level.min(self.level());

        let reply = match (grant, call) {
            (
                SecretGrant::Invited(Invite { terms, .. })
                | SecretGrant::Linked(Link { terms, .. }),
                Call::Offer,
            ) => Reply::Offer {
                buckets: self.offered_buckets(&terms)?,
                terms,
            },
            (
                SecretGrant::Invited(Invite { terms, .. })
                | SecretGrant::Linked(Link { terms, .. }),
                Call::Survey(bucket),
            ) if terms.buckets.contains(&bucket) => {
                Reply::Contents(self.survey_contents(&bucket).await?)
            }
            (
                SecretGrant::Invited(invite),
                Call::Accept {
                    hash,
                    caller_buckets: theirs,
                    is_caller_unlinked: is_new,
                },
            ) => {
                let link = self.answering_link(cluster, invite.terms, hash);
                self.accept_link(link, theirs, Some(invite.hash), is_new, remote_ip)
                    .await?
            }
            (SecretGrant::Invited(_), _) => return Err(forbidden("an invite only makes a link")),
            // The other site is repeating a `ringfort site link` that did not finish.
            (
                SecretGrant::Linked(link),
                Call::Accept {
                    caller_buckets: theirs,
                    is_caller_unlinked: is_new,
                    ..
                },
            ) => {
                self.accept_link(link, theirs, None, is_new, remote_ip)
                    .await?
            }
            (SecretGrant::Linked(link), call) => {
                self.handle_linked_call(&link, level, call).await?
            }
        };
        Ok(self.frame(level, reply).encode())
    }

    fn answering_link(
        &self,
        other_cluster: ClusterId,
        terms: Terms,
        secret_hash: [u8; 32],
    ) -> Link {
        Link {
            remote_cluster: other_cluster,
            terms,
            role: Role::Answers(secret_hash),
            since_ms: self.cluster.time_ms(),
        }
    }

    async fn accept_link(
        &self,
        link: Link,
        remote_buckets: BTreeMap<String, Definition>,
        invite: Option<[u8; 32]>,
        is_new_there: bool,
        remote_ip: Option<IpAddr>,
    ) -> Result<Reply, NodeError> {
        if invite.is_none() {
            // This node may not know yet that the link was removed.
            self.control.group.catch_up().await?;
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
            invite,
            is_remote_unlinked: is_new_there,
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
                    report: self.report(terms).await,
                    wall_ms: self.cluster.stamp_ms(),
                    comparison_request: self.pending_comparison(),
                }
            }
            Call::Deliver(delivery) if direction.receives() => {
                let keys_to_resend = match delivery {
                    Some((floors, parcel)) => self
                        .unpack(terms, &floors, parcel)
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
                self.fetch(terms, level, acked_batch, lease_ms, BatchSizer::FULL)
                    .await?
            }
            Call::FetchSome {
                acked_batch,
                lease_ms,
                entries_max,
            } if direction.sends() => {
                let sizer = BatchSizer::with_entry_limit(entries_max);
                self.fetch(terms, level, acked_batch, lease_ms, sizer)
                    .await?
            }
            Call::Read(keys) if direction.sends() => {
                let PackedParcel {
                    parcel,
                    remaining_keys: rest,
                    stuck,
                } = self.pack(terms, level, keys, BatchSizer::FULL).await;

                // Return the unreadable keys among the remaining ones. The caller requests them
                // again, and withholds them from the batch once no other keys are left.
                let rest = [rest, stuck.keys].concat();
                match stuck.error {
                    Some(error) if parcel.objects.is_empty() => return Err(error),
                    Some(_) | None => Reply::Parcel {
                        batch: None,
                        parcel,
                        remaining_keys: rest,
                    },
                }
            }
            Call::Withhold { batch, keys } if direction.sends() => {
                self.withhold(&batch, &keys).await.map(|()| Reply::Done)?
            }
            Call::Compare {
                bucket,
                after,
                until,
                sum,
                now_ms,
            } if terms.buckets.contains(&bucket) => {
                let page = self
                    .fingerprint_page(&bucket, &after, until, now_ms)
                    .await?;
                let differs = page.checksum() != sum;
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

    async fn fetch(
        &self,
        terms: &Terms,
        level: Level,
        batch_to_confirm: Option<String>,
        lease_ms: u64,
        sizer: BatchSizer,
    ) -> Result<Reply, NodeError> {
        if let Some(batch) = batch_to_confirm {
            self.confirm(&batch).await?;
        }

        let lease = Duration::from_millis(lease_ms.clamp(1000, LEASE_MS_MAX));
        let Some(batch) = self.next_batch(lease, sizer).await? else {
            return Ok(Reply::Parcel {
                batch: None,
                parcel: Parcel::default(),
                remaining_keys: Vec::new(),
            });
        };
        let packed = self.pack(terms, level, batch.keys, sizer).await;
        self.withhold(&batch.name, &packed.stuck.keys).await?;
        Ok(Reply::Parcel {
            batch: Some(batch.name),
            parcel: packed.parcel,
            remaining_keys: packed.remaining_keys,
        })
    }
}
