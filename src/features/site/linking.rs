//! Makes and removes the invite and the link.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::line::{self, SiteConnection};
use super::view::{InviteRequest, Invited, LinkRequest};
use super::{SiteService, failed, unexpected};
use crate::errors::invalid;
use crate::kv_requests::all_keys;
use ringfort_base::codec::{self, Blob};
use ringfort_base::time::{self, WallTime};
use ringfort_base::units;
use ringfort_proto::access::scope::Need;
use ringfort_proto::change_log::sink::{self, SITE};
use ringfort_proto::control::{Command, State};
use ringfort_proto::kv::bucket::{Definition, Kind};
use ringfort_proto::kv::object::Object;
use ringfort_proto::refusal::Reason;
use ringfort_proto::secret::Secret;
use ringfort_proto::site::exchange::{Call, OfferedBucket, Reply};
use ringfort_proto::site::first_link::{self, Contents, Obstacle};
use ringfort_proto::site::invite::{self, Code};
use ringfort_proto::site::{Dial, Invite, Link, Role, Site, SiteCommand, Terms};
use ringfort_runtime::caller::{Caller, random_secret};
use ringfort_runtime::certificate::Authority;
use ringfort_runtime::error::NodeError;

const INVITE_TTL_MS: u64 = 3_600_000;
/// The most keys of one bucket that a site reads before a link, which takes a few seconds.
const SURVEYED_KEYS_MAX: usize = 100_000;
const DURATION_MS_MAX: u64 = 7 * 24 * 3_600_000;

fn parse_duration(field: &str, text: Option<&str>, default_ms: u64) -> Result<u64, NodeError> {
    let ms = text
        .map_or(Ok(default_ms), units::parse_duration_ms)
        .map_err(|why| invalid(field, why))?;
    if (1000..=DURATION_MS_MAX).contains(&ms) {
        Ok(ms)
    } else {
        Err(invalid(field, "between 1s and 7d"))
    }
}

fn definitions(stock: &BTreeMap<String, OfferedBucket>) -> BTreeMap<String, Definition> {
    stock
        .iter()
        .map(|(name, stock)| (name.clone(), stock.definition.clone()))
        .collect()
}

impl SiteService {
    /// Creates the command line for the other cluster. On a linked site it adds buckets, or
    /// replaces the addresses and the secret.
    pub async fn invite(
        &self,
        caller: &Caller,
        request: InviteRequest,
        authority: &Authority,
    ) -> Result<Invited, NodeError> {
        caller.check(Need::Data)?;
        self.control.catch_up_if_possible().await;
        let state = self.control.state();
        let old = state.site_link().map(|link| &link.terms);
        let behind_ms = old.map_or(sink::Definition::default().behind_ms, |old| old.behind_ms);
        let terms = Terms {
            buckets: request
                .buckets
                .into_iter()
                .chain(old.into_iter().flat_map(|old| old.buckets.clone()))
                .collect(),
            direction: request
                .direction
                .or(old.map(|old| old.direction))
                .unwrap_or_default(),
            behind_ms: parse_duration("behind", request.behind.as_deref(), behind_ms)?,
        };

        let expires_ms =
            self.cluster.time_ms() + parse_duration("ttl", request.ttl.as_deref(), INVITE_TTL_MS)?;

        let mut addresses = request.addresses;
        if addresses.is_empty() {
            addresses = line::usable(
                state
                    .members
                    .keys()
                    .filter_map(|node| state.member(*node)?.url.clone()),
            );
        }

        let addresses = line::checked(&addresses).map_err(|why| invalid("addresses", why))?;

        let has_own_certificate = self
            .settings
            .borrow()
            .certificate
            .as_ref()
            .is_some_and(|shown| shown.is_own());
        let der = if has_own_certificate {
            CertificateDer::from_pem_slice(authority.pem.as_bytes()).ok()
        } else {
            None
        };

        let secret = codec::base64url(&random_secret()?);
        let open = Invite {
            hash: invite::hash(&secret),
            expires_ms,
            terms: terms.clone(),
        };
        self.control
            .submit(caller, Command::Site(SiteCommand::Invite(open)))
            .await?;

        let dial = Dial {
            addresses,
            authority: der.map(|der| Blob(der.to_vec().into())),
            secret: Secret::new(secret),
        };
        let line = Code {
            cluster: self.cluster.who.cluster,
            dial,
        }
        .line(&terms);
        Ok(Invited {
            line,
            expires: time::rfc3339(expires_ms),
        })
    }

    /// Links this cluster to the one that made the invite. If it fails halfway, the same request
    /// finishes it.
    pub async fn link(&self, caller: &Caller, request: LinkRequest) -> Result<(), NodeError> {
        caller.check(Need::Data)?;
        let damaged = || {
            invalid(
                "invite",
                "it is cut off or changed; copy the whole line of `ringfort site invite`",
            )
        };
        let Code {
            cluster: other,
            mut dial,
        } = Code::parse(request.invite.reveal()).ok_or_else(damaged)?;
        let addresses = if request.addresses.is_empty() {
            &dial.addresses
        } else {
            &request.addresses
        };
        dial.addresses = line::checked(addresses).map_err(|why| invalid("addresses", why))?;

        self.control.group.catch_up().await?;
        let state = self.control.state();
        state.check_not_copy()?;
        state.check_other_site(other)?;

        // The link's secret is derived, so that a retry is admitted after the first attempt has
        // used up the invite.
        let key = state
            .cluster_identity
            .as_ref()
            .ok_or(NodeError::Unknown)?
            .context_secret();
        let half = |tag: &[u8]| key.reveal().mac_16(&[tag, dial.secret.reveal().as_bytes()]);
        let secret = Secret::new(codec::base64url(
            &[half(b"site secret 1"), half(b"site secret 2")].concat(),
        ));
        let link_dial = Dial {
            secret,
            ..dial.clone()
        };

        let (mut line, terms, theirs) = self
            .fetch_offer(
                SiteConnection::new(self, other, &dial),
                SiteConnection::new(self, other, &link_dial),
            )
            .await?;

        if terms.direction != request.direction
            || terms.buckets != request.buckets.into_iter().collect::<BTreeSet<_>>()
        {
            return Err(invalid(
                "invite",
                "it is for other buckets or another direction; copy its line unchanged",
            ));
        }

        let local_buckets = self.offered_buckets(&terms)?;
        let hash = invite::hash(link_dial.secret.reveal());
        let since_ms = self.cluster.time_ms();
        let command = Command::Site(SiteCommand::Link {
            link: Box::new(Link {
                other,
                terms: terms.clone(),
                role: Role::Calls(link_dial),
                since_ms,
            }),
            theirs: definitions(&theirs),
            invite: None,
            is_new_there: theirs.values().all(|stock| !stock.is_linked),
        });

        // Apply the command to a copy first, so that the other site changes only if this one can
        // follow.
        State::clone(&self.control.state()).apply(command.clone())?;
        self.check_contents(&mut line, &terms, [&local_buckets, &theirs], request.merge)
            .await?;

        let is_new = state.site_link().is_none();
        line.call(Call::Accept {
            hash,
            theirs: definitions(&local_buckets),
            is_new,
        })
        .await?;

        self.control.submit(caller, command).await.map(drop)
    }

    /// Refuses the first bucket that the link would damage.
    async fn check_contents(
        &self,
        line: &mut SiteConnection<'_>,
        terms: &Terms,
        [local_buckets, theirs]: [&BTreeMap<String, OfferedBucket>; 2],
        merge: bool,
    ) -> Result<(), NodeError> {
        let is_linked = |name: &String| {
            [local_buckets, theirs]
                .iter()
                .all(|site| site.get(name).is_some_and(|it| it.is_linked))
        };

        for name in local_buckets
            .keys()
            .chain(theirs.keys())
            .filter(|name| !is_linked(name))
            .collect::<BTreeSet<_>>()
        {
            let local = if local_buckets.contains_key(name) {
                self.contents(name).await?
            } else {
                Contents::default()
            };

            // An app that is held needs no check, because it starts only after a confirmation.
            let state = self.control.state();
            let may_overwrite = !merge
                && !state.sections.app_site.is_held
                && state.may_overwrite_other_site(terms, name);
            let needs_survey = |stock: &OfferedBucket| {
                stock.definition.kind == Kind::Map || !local.is_empty() || may_overwrite
            };
            let remote = if theirs.get(name).is_some_and(needs_survey) {
                let Reply::Contents(remote) = line.call(Call::Survey(name.clone())).await? else {
                    return Err(unexpected());
                };

                remote
            } else {
                Contents::default()
            };
            if let Some(obstacle) = first_link::obstacle(local, remote)
                && (!merge || obstacle != Obstacle::ValuesOnBoth)
            {
                return Err(Reason::Conflict.because(obstacle.describe(name)).into());
            }

            if may_overwrite && remote.values {
                let why = format!(
                    "this site's objects come from a backup, so their puts can overwrite newer values of bucket \
                     `{name}` on the other site; advance their counters, then add `--merge`"
                );
                return Err(Reason::Conflict.because(why).into());
            }
        }
        Ok(())
    }

    pub(super) async fn contents(&self, name: &str) -> Result<Contents, NodeError> {
        let bucket = self.control.view().named(name)?.clone();
        let kind = bucket.definition.kind;
        let now_ms = WallTime::now().as_millis();
        let mut contents = Contents::default();
        let mut keys = 0;
        let note = |_: &[u8], object: &Object| {
            keys += 1;
            contents.note(kind, object, now_ms) && keys < SURVEYED_KEYS_MAX
        };
        self.keys
            .visit_objects(bucket.id, all_keys(), 1, note)
            .await?;

        if keys >= SURVEYED_KEYS_MAX {
            contents.assume_more(kind);
        }
        Ok(contents)
    }

    /// Returns the connection that the other site accepts, its terms as this site sees them, and
    /// its buckets.
    async fn fetch_offer<'s>(
        &self,
        invited: SiteConnection<'s>,
        linked: SiteConnection<'s>,
    ) -> Result<(SiteConnection<'s>, Terms, BTreeMap<String, OfferedBucket>), NodeError> {
        for mut line in [invited, linked] {
            match line.call(Call::Offer).await {
                Ok(Reply::Offer { terms, stock }) => return Ok((line, terms.reversed(), stock)),
                Ok(_) => return Err(unexpected()),
                Err(_) if line.refused == Some(StatusCode::UNAUTHORIZED) => {}
                Err(error) => return Err(error),
            }
        }

        Err(failed(
            "the invite is used, replaced, revoked or expired; make another with `ringfort site invite`",
        ))
    }

    /// Returns those buckets of a link that this site has.
    pub(super) fn offered_buckets(
        &self,
        terms: &Terms,
    ) -> Result<BTreeMap<String, OfferedBucket>, NodeError> {
        let state = self.control.state();
        let mut all = BTreeMap::new();
        for (name, bucket) in state
            .visible_buckets()
            .filter(|(name, _)| terms.buckets.contains(*name))
        {
            self.control.view().check_open(name)?;
            let is_linked = state
                .site_link()
                .is_some_and(|link| link.terms.buckets.contains(name));
            all.insert(
                name.clone(),
                OfferedBucket {
                    definition: bucket.definition.clone(),
                    unused: false,
                    is_linked,
                },
            );
        }
        Ok(all)
    }

    /// Removes the link and an open invite from this site. The buckets stay. Fails with 409 while
    /// changes wait, unless `accept_loss` is set.
    pub async fn remove(&self, caller: &Caller, accept_loss: bool) -> Result<(), NodeError> {
        self.control.group.catch_up().await?;

        // The command itself refuses where there is nothing to remove.
        if *self.control.state().sections.site != Site::default() {
            caller.check(Need::Data)?;
        }

        if !accept_loss
            && self
                .current_link()
                .is_ok_and(|link| link.terms.direction.sends())
        {
            let sink = self.sinks.view(SITE, false).await?;
            if sink.waiting > 0 || !sink.copying.is_empty() || !sink.silent.is_empty() {
                let why = "the other site may not have all changes yet; wait until `ringfort site show` has none waiting, \
                           or add `--accept-loss`";
                return Err(Reason::Conflict.because(why).into());
            }
        }

        self.control
            .submit(caller, Command::Site(SiteCommand::Remove))
            .await
            .map(drop)
    }

    /// Sends all keys of the linked buckets again. Fails with 409 on a site that only receives.
    pub async fn copy(&self, caller: &Caller) -> Result<(), NodeError> {
        self.control.catch_up_if_possible().await;
        if !self.current_link()?.terms.direction.sends() {
            return Err(Reason::Conflict
                .because("this site only receives; run the copy on the other site")
                .into());
        }

        let command = Command::Sink(sink::SinkCommand::Copy {
            name: SITE.to_owned(),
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
