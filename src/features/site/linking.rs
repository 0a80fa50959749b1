//! Creates and removes the link to a second site, which is another cluster that replicates chosen
//! buckets with this one. One site creates an invite, and the other uses it to create the link. The
//! link's settings (`LinkTerms`) are its buckets, its direction and the replication lag that raises
//! an alarm.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;

use super::line::SiteConnection;
use super::view::{InviteRequest, Invited, LinkRequest};
use super::{SiteService, other_site_error, unexpected_response_error};
use crate::dialer;
use crate::errors::invalid_field_error;
use crate::kv_requests::all_keys;
use ringfort_base::codec;
use ringfort_base::time::{self, WallTime};
use ringfort_base::units;
use ringfort_proto::access::scope::Need;
use ringfort_proto::change_log::sink::{self, SITE_SINK_NAME};
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::bucket::{Definition, Kind};
use ringfort_proto::kv::object::Object;
use ringfort_proto::refusal::Reason;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::exchange::{Call, OfferedBucket, Reply};
use ringfort_proto::site::first_link::{self, BucketContents, LinkObstacle};
use ringfort_proto::site::invite::{self, SiteInviteCode};
use ringfort_proto::site::{DialConfig, Invite, Link, LinkTerms, Role, Site, SiteCommand};
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::certificate::Authority;
use ringfort_runtime::error::NodeError;

const DEFAULT_INVITE_TTL_MS: u64 = 3_600_000;
/// The maximum number of keys per bucket that a site inspects before linking. Reading this many
/// takes a few seconds.
const INSPECTED_KEYS_MAX: usize = 100_000;
/// The upper limit for an invite's lifetime, and for the replication lag that raises an alarm.
const DURATION_MS_MAX: u64 = 7 * 24 * 3_600_000;

fn bounded_duration_ms(field: &str, text: Option<&str>, default_ms: u64) -> Result<u64, NodeError> {
    let duration_ms = text
        .map_or(Ok(default_ms), units::parse_duration_ms)
        .map_err(|error| invalid_field_error(field, error))?;
    if (1000..=DURATION_MS_MAX).contains(&duration_ms) {
        Ok(duration_ms)
    } else {
        Err(invalid_field_error(field, "between 1s and 7d"))
    }
}

fn bucket_definitions(buckets: &BTreeMap<String, OfferedBucket>) -> BTreeMap<String, Definition> {
    buckets
        .iter()
        .map(|(name, bucket)| (name.clone(), bucket.definition.clone()))
        .collect()
}

impl SiteService {
    /// Creates an invite, and returns the command to run on the other cluster. If the sites are
    /// already linked, a new invite can add buckets to the link, or replace the link's addresses
    /// and secret.
    pub async fn create_invite(
        &self,
        caller: &Caller,
        request: InviteRequest,
        authority: &Authority,
    ) -> Result<Invited, NodeError> {
        caller.check(Need::Data)?;
        self.control.catch_up_if_possible().await;
        let state = self.control.state();
        let existing_terms = state.site_link().map(|link| &link.terms);
        let default_lag_alarm_ms = existing_terms
            .map_or(sink::Definition::default().lag_alarm_ms, |terms| {
                terms.lag_alarm_ms
            });
        let terms = LinkTerms {
            buckets: request
                .buckets
                .into_iter()
                .chain(
                    existing_terms
                        .into_iter()
                        .flat_map(|terms| terms.buckets.clone()),
                )
                .collect(),
            direction: request
                .direction
                .or(existing_terms.map(|terms| terms.direction))
                .unwrap_or_default(),
            lag_alarm_ms: bounded_duration_ms(
                "behind",
                request.lag_alarm_after.as_deref(),
                default_lag_alarm_ms,
            )?,
        };

        let expires_ms = self.cluster.earliest_time_ms()
            + bounded_duration_ms("ttl", request.ttl.as_deref(), DEFAULT_INVITE_TTL_MS)?;

        let secret = codec::base64url(&random_secret()?);
        let dial_config = dialer::own_dial_config(
            &state,
            &self.settings.borrow(),
            authority,
            request.addresses,
            Secret::new(secret.clone()),
        )?;
        let open_invite = Invite {
            secret_hash: invite::hash_secret(&secret),
            expires_ms,
            terms: terms.clone(),
        };
        self.control
            .submit(caller, Command::Site(SiteCommand::Invite(open_invite)))
            .await?;

        let link_command = SiteInviteCode {
            cluster: self.cluster.identity.cluster,
            dial_config,
        }
        .link_command(&terms);
        Ok(Invited {
            line: link_command,
            expires: time::rfc3339(expires_ms),
        })
    }

    /// Links this cluster to the one that created the invite. If the request fails partway,
    /// repeating it completes the link.
    pub async fn create_link(
        &self,
        caller: &Caller,
        request: LinkRequest,
    ) -> Result<(), NodeError> {
        caller.check(Need::Data)?;
        let damaged_invite_error = || {
            invalid_field_error(
                "invite",
                "it is cut off or changed; copy the whole line of `ringfort site invite`",
            )
        };
        let SiteInviteCode {
            cluster: remote_cluster,
            dial_config: mut invite_dial_config,
        } = SiteInviteCode::parse(request.invite.reveal()).ok_or_else(damaged_invite_error)?;
        let addresses = if request.addresses.is_empty() {
            &invite_dial_config.addresses
        } else {
            &request.addresses
        };
        invite_dial_config.addresses = dialer::validate_addresses(addresses)
            .map_err(|error| invalid_field_error("addresses", error))?;

        self.control.raft.catch_up().await?;
        let state = self.control.state();
        state.check_not_restored_copy()?;
        state.check_can_link_to(remote_cluster)?;

        // Derive the link's secret from the invite's secret, so that every attempt gets the same
        // one. A retry can then authenticate with that secret, even if the first attempt has used
        // up the invite.
        let derivation_key = state
            .cluster_identity
            .as_ref()
            .ok_or(NodeError::Unconfirmed)?
            .context_secret();
        let derive_secret_half = |tag: &[u8]| {
            derivation_key
                .reveal()
                .mac_16(&[tag, invite_dial_config.secret.reveal().as_bytes()])
        };
        let secret = Secret::new(codec::base64url(
            &[
                derive_secret_half(b"site secret 1"),
                derive_secret_half(b"site secret 2"),
            ]
            .concat(),
        ));
        let link_dial_config = DialConfig {
            secret,
            ..invite_dial_config.clone()
        };

        let (mut connection, terms, remote_buckets) = self
            .fetch_offer(
                SiteConnection::new(self, remote_cluster, &invite_dial_config),
                SiteConnection::new(self, remote_cluster, &link_dial_config),
            )
            .await?;

        if terms.direction != request.direction
            || terms.buckets != request.buckets.into_iter().collect::<BTreeSet<_>>()
        {
            return Err(invalid_field_error(
                "invite",
                "it is for other buckets or another direction; copy its line unchanged",
            ));
        }

        let local_buckets = self.offered_buckets(&terms)?;
        let secret_hash = invite::hash_secret(link_dial_config.secret.reveal());
        let linked_at_ms = self.cluster.earliest_time_ms();
        let command = Command::Site(SiteCommand::Link {
            link: Box::new(Link {
                remote_cluster,
                terms: terms.clone(),
                role: Role::Calling(link_dial_config),
                linked_at_ms,
            }),
            remote_buckets: bucket_definitions(&remote_buckets),
            invite_hash: None,
            is_remote_unlinked: remote_buckets.values().all(|bucket| !bucket.is_linked),
        });

        // Apply the command to a copy of this cluster's metadata first, as a dry run. The other
        // site must not be changed if the command would fail here.
        State::clone(&self.control.state()).apply(command.clone())?;
        self.check_contents(
            &mut connection,
            &terms,
            [&local_buckets, &remote_buckets],
            request.allow_merge,
        )
        .await?;

        let is_caller_unlinked = state.site_link().is_none();
        connection
            .call(Call::AcceptInvite {
                secret_hash,
                caller_buckets: bucket_definitions(&local_buckets),
                is_caller_unlinked,
            })
            .await?;

        self.control.submit(caller, command).await.map(drop)
    }

    /// Checks the contents of the buckets to be linked. Fails if linking would damage a bucket's
    /// data.
    async fn check_contents(
        &self,
        connection: &mut SiteConnection<'_>,
        terms: &LinkTerms,
        [local_buckets, remote_buckets]: [&BTreeMap<String, OfferedBucket>; 2],
        may_merge: bool,
    ) -> Result<(), NodeError> {
        let is_linked = |name: &String| {
            [local_buckets, remote_buckets]
                .iter()
                .all(|buckets| buckets.get(name).is_some_and(|bucket| bucket.is_linked))
        };

        for name in local_buckets
            .keys()
            .chain(remote_buckets.keys())
            .filter(|name| !is_linked(name))
            .collect::<BTreeSet<_>>()
        {
            let local_contents = if local_buckets.contains_key(name) {
                self.inspect_bucket(name).await?
            } else {
                BucketContents::default()
            };

            // Restoring this site from a backup rolls back the deployed app's state. The app may
            // then reuse keys, and overwrite newer values on the other site. A suspended app is no
            // risk, because it does not run until an admin starts it.
            let state = self.control.state();
            let may_overwrite = !may_merge
                && !state.sections.site_app_state.is_suspended
                && state.may_overwrite_other_site(terms, name);
            let needs_inspection = |bucket: &OfferedBucket| {
                bucket.definition.kind == Kind::Map || !local_contents.is_empty() || may_overwrite
            };
            let remote_contents = if remote_buckets.get(name).is_some_and(needs_inspection) {
                let Reply::Contents(remote_contents) =
                    connection.call(Call::InspectBucket(name.clone())).await?
                else {
                    return Err(unexpected_response_error());
                };

                remote_contents
            } else {
                BucketContents::default()
            };
            if let Some(obstacle) = first_link::find_link_obstacle(local_contents, remote_contents)
                && (!may_merge || obstacle != LinkObstacle::ValuesOnBothSites)
            {
                return Err(Reason::Conflict.because(obstacle.describe(name)).into());
            }

            if may_overwrite && remote_contents.has_values {
                let reason = format!(
                    "this site's objects come from a backup, so their puts can overwrite newer values of bucket \
                     `{name}` on the other site; advance their counters, then add `--merge`"
                );
                return Err(Reason::Conflict.because(reason).into());
            }
        }
        Ok(())
    }

    /// Scans a bucket for the kinds of data that it holds, such as values and tombstones. The
    /// result decides whether the bucket may be linked.
    pub(super) async fn inspect_bucket(&self, name: &str) -> Result<BucketContents, NodeError> {
        let bucket = self.control.view().value_bucket(name)?.clone();
        let kind = bucket.definition.kind;
        let now_ms = WallTime::now().as_millis();
        let mut contents = BucketContents::default();
        let mut key_count = 0;
        let inspect = |_: &[u8], object: &Object| {
            key_count += 1;
            contents.add_key(kind, object, now_ms) && key_count < INSPECTED_KEYS_MAX
        };
        self.kv
            .visit_objects(bucket.id, all_keys(), 1, inspect)
            .await?;

        if key_count >= INSPECTED_KEYS_MAX {
            contents.assume_unread_keys_hold_data(kind);
        }
        Ok(contents)
    }

    /// Requests the other site's offer. Authenticates with the invite's secret, or with the link's
    /// secret if the invite's is rejected.
    ///
    /// Returns the connection that succeeded, the link's terms from this site's point of view, and
    /// the other site's buckets.
    async fn fetch_offer<'s>(
        &self,
        invite_connection: SiteConnection<'s>,
        link_connection: SiteConnection<'s>,
    ) -> Result<
        (
            SiteConnection<'s>,
            LinkTerms,
            BTreeMap<String, OfferedBucket>,
        ),
        NodeError,
    > {
        for mut connection in [invite_connection, link_connection] {
            match connection.call(Call::GetOffer).await {
                Ok(Reply::Offer { terms, buckets }) => {
                    return Ok((connection, terms.reversed(), buckets));
                }
                Ok(_) => return Err(unexpected_response_error()),
                Err(_) if connection.dialer.refusal_status == Some(StatusCode::UNAUTHORIZED) => {}
                Err(error) => return Err(error),
            }
        }

        Err(other_site_error(
            "the invite is used, replaced, revoked or expired; make another with `ringfort site invite`",
        ))
    }

    /// Returns the buckets in `terms` that exist on this site.
    pub(super) fn offered_buckets(
        &self,
        terms: &LinkTerms,
    ) -> Result<BTreeMap<String, OfferedBucket>, NodeError> {
        let state = self.control.state();
        let mut buckets = BTreeMap::new();
        for (name, bucket) in state
            .visible_buckets()
            .filter(|(name, _)| terms.buckets.contains(*name))
        {
            self.control.view().check_not_restoring(name)?;
            let is_linked = state
                .site_link()
                .is_some_and(|link| link.terms.buckets.contains(name));
            buckets.insert(
                name.clone(),
                OfferedBucket {
                    definition: bucket.definition.clone(),
                    unused: false,
                    is_linked,
                },
            );
        }
        Ok(buckets)
    }

    /// Removes the link and any open invite from this site. The buckets are not removed. Fails with
    /// 409 if there may be unsent changes, unless `accept_loss` is set.
    pub async fn remove_link(&self, caller: &Caller, accept_loss: bool) -> Result<(), NodeError> {
        self.control.raft.catch_up().await?;

        // Check access only if there is a link or an invite. With neither, the command fails
        // anyway.
        if *self.control.state().sections.site != Site::default() {
            caller.check(Need::Data)?;
        }

        if !accept_loss
            && self
                .current_link()
                .is_ok_and(|link| link.terms.direction.sends())
        {
            let sink = self.sinks.view(SITE_SINK_NAME, false).await?;
            if sink.waiting > 0 || !sink.copying.is_empty() || !sink.silent.is_empty() {
                let reason = "the other site may not have all changes yet; wait until `ringfort site show` has none waiting, \
                           or add `--accept-loss`";
                return Err(Reason::Conflict.because(reason).into());
            }
        }

        self.control
            .submit(caller, Command::Site(SiteCommand::Remove))
            .await
            .map(drop)
    }

    /// Sends all keys of the linked buckets again. Fails with 409 on a site that only receives.
    pub async fn resend_all_keys(&self, caller: &Caller) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        if !self.current_link()?.terms.direction.sends() {
            return Err(Reason::Conflict
                .because("this site only receives; run the copy on the other site")
                .into());
        }

        let command = Command::Sink(sink::SinkCommand::StartFullCopy {
            name: SITE_SINK_NAME.to_owned(),
        });
        self.control
            .submit_with_text(
                caller,
                "copies the linked buckets to the second site".to_owned(),
                command,
            )
            .await
            .map(drop)
    }
}
