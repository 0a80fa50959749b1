//! Handles the calls of the other site. Any node can, because it keeps no state between calls.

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
use ringfort_proto::site::exchange::{Call, Frame, News, Parcel, Reply};
use ringfort_proto::site::{Invite, Link, Role, SiteCommand, Terms, invite};
use ringfort_runtime::caller::Caller;
use ringfort_runtime::error::NodeError;

const LEASE_MS_MAX: u64 = 3_600_000;

/// The invite or link to which a secret grants access.
enum Admitted {
    Invited(Invite),
    Linked(Link),
}

fn forbidden(why: &str) -> NodeError {
    NodeError::Forbidden(why.to_owned())
}

impl SiteService {
    fn admitted(&self, secret: &str) -> Option<Admitted> {
        self.control.check_membership().ok()?;
        let state = self.control.state();
        let hash = invite::hash(secret);
        let site = &state.sections.site;
        let invite = state
            .open_site_invite(self.cluster.time_ms())
            .filter(|open| open.hash == hash);
        let link = site
            .link
            .as_ref()
            .filter(|link| link.role == Role::Answers(hash));
        link.cloned()
            .map(Admitted::Linked)
            .or_else(|| invite.cloned().map(Admitted::Invited))
    }

    /// Whether this is the secret of the link or of an open invite.
    pub fn admits(&self, secret: &str) -> bool {
        self.admitted(secret).is_some()
    }

    /// Decodes and handles one call of the other site, and returns the encoded reply.
    pub async fn handle_request(
        &self,
        secret: &str,
        from: Option<IpAddr>,
        message: &[u8],
    ) -> Result<Vec<u8>, NodeError> {
        let admitted = self
            .admitted(secret)
            .ok_or_else(|| forbidden("the link or the invite has ended"))?;
        let Frame {
            cluster,
            level,
            body: call,
        } = Frame::<Call>::decode(message).map_err(|why| invalid("body", why))?;
        self.control.state().check_other_site(cluster)?;
        let level = level.min(self.level());

        let reply = match (admitted, call) {
            (
                Admitted::Invited(Invite { terms, .. }) | Admitted::Linked(Link { terms, .. }),
                Call::Offer,
            ) => Reply::Offer {
                stock: self.offered_buckets(&terms)?,
                terms,
            },
            (
                Admitted::Invited(Invite { terms, .. }) | Admitted::Linked(Link { terms, .. }),
                Call::Survey(bucket),
            ) if terms.buckets.contains(&bucket) => Reply::Contents(self.contents(&bucket).await?),
            (
                Admitted::Invited(invite),
                Call::Accept {
                    hash,
                    theirs,
                    is_new,
                },
            ) => {
                let link = self.answering_link(cluster, invite.terms, hash);
                self.accept(link, theirs, Some(invite.hash), is_new, from)
                    .await?
            }
            (Admitted::Invited(_), _) => return Err(forbidden("an invite only makes a link")),
            // The caller is repeating a `link` that did not finish.
            (Admitted::Linked(link), Call::Accept { theirs, is_new, .. }) => {
                self.accept(link, theirs, None, is_new, from).await?
            }
            (Admitted::Linked(link), call) => self.handle_linked_call(&link, level, call).await?,
        };
        Ok(self.frame(level, reply).encode())
    }

    fn answering_link(&self, other: ClusterId, terms: Terms, hash: [u8; 32]) -> Link {
        Link {
            other,
            terms,
            role: Role::Answers(hash),
            since_ms: self.cluster.time_ms(),
        }
    }

    async fn accept(
        &self,
        link: Link,
        theirs: BTreeMap<String, Definition>,
        invite: Option<[u8; 32]>,
        is_new_there: bool,
        from: Option<IpAddr>,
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
            ..Caller::anonymous(from)
        };
        let command = SiteCommand::Link {
            link: Box::new(link),
            theirs,
            invite,
            is_new_there,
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
            Call::Beat(mut theirs) => {
                let error = theirs.error.take();
                self.broadcast(News::Contact {
                    theirs: Some(theirs),
                    error,
                });
                Reply::Beat {
                    report: self.report(terms).await,
                    wall_ms: self.cluster.stamp_ms(),
                    comparison_request: self.pending_comparison(),
                }
            }
            Call::Deliver(delivery) if direction.receives() => {
                let again = match delivery {
                    Some((floors, parcel)) => self
                        .unpack(terms, &floors, parcel)
                        .await
                        .into_keys_to_resend()?,
                    None => Vec::new(),
                };
                Reply::Delivered {
                    floors: self.floors(),
                    again,
                }
            }
            Call::Fetch { done, lease_ms } if direction.sends() => {
                self.fetch(terms, level, done, lease_ms, BatchSizer::FULL)
                    .await?
            }
            Call::FetchSome {
                done,
                lease_ms,
                entries_max,
            } if direction.sends() => {
                self.fetch(terms, level, done, lease_ms, BatchSizer::of(entries_max))
                    .await?
            }
            Call::Read(keys) if direction.sends() => {
                let PackedParcel {
                    parcel,
                    rest,
                    stuck,
                } = self.pack(terms, level, keys, BatchSizer::FULL).await;

                // The caller requests the stuck keys again, and withholds them when nothing else is
                // left.
                let rest = [rest, stuck.keys].concat();
                match stuck.error {
                    Some(error) if parcel.objects.is_empty() => return Err(error),
                    Some(_) | None => Reply::Parcel {
                        batch: None,
                        parcel,
                        rest,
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
                let page = self.page(&bucket, &after, until, now_ms).await?;
                let differs = page.sum() != sum;
                Reply::Page(differs.then_some(page))
            }
            Call::Grant(granted) => {
                self.broadcast(News::Granted(granted));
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
        done: Option<String>,
        lease_ms: u64,
        sizer: BatchSizer,
    ) -> Result<Reply, NodeError> {
        if let Some(batch) = done {
            self.confirm(&batch).await?;
        }

        let lease = Duration::from_millis(lease_ms.clamp(1000, LEASE_MS_MAX));
        let Some(batch) = self.next_batch(lease, sizer).await? else {
            return Ok(Reply::Parcel {
                batch: None,
                parcel: Parcel::default(),
                rest: Vec::new(),
            });
        };
        let packed = self.pack(terms, level, batch.keys, sizer).await;
        self.withhold(&batch.name, &packed.stuck.keys).await?;
        Ok(Reply::Parcel {
            batch: Some(batch.name),
            parcel: packed.parcel,
            rest: packed.rest,
        })
    }
}
