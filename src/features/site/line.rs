//! Calls the other site of a two-way link, at the newest format level that both sites accept.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::StatusCode;
use tokio::time::timeout;

use super::SiteService;
use crate::dialer::{Dialer, IDLE_TIMEOUT, other_site_error};
use ringfort_base::id::ClusterId;
use ringfort_base::time;
use ringfort_proto::level::FormatLevel;
use ringfort_proto::site::DialConfig;
use ringfort_proto::site::exchange::{self, Call, EXCHANGE_PATH, Frame, Reply, SinkFingerprints};
use ringfort_runtime::error::NodeError;

/// How long this site uses `BASE_FORMAT_LEVEL` after the other site has refused a newer format
/// level. It then tries the newer level again, in case the other site has been upgraded.
const FORMAT_RETRY_DELAY: Duration = Duration::from_secs(3600);
pub(super) struct SiteConnection<'s> {
    site: &'s SiteService,
    remote_cluster: ClusterId,
    pub(super) dialer: Dialer,
    /// The newest format level (data format version) that both sites accept, as of the last reply.
    pub(super) format_level: FormatLevel,
    /// The other site's sinks, as of the last reply.
    pub(super) remote_sinks: SinkFingerprints,
    /// When the other site last refused this site's newest format level.
    format_refused_at: Option<Instant>,
}

impl<'s> SiteConnection<'s> {
    pub(super) fn new(
        site: &'s SiteService,
        remote_cluster: ClusterId,
        dial_config: &DialConfig,
    ) -> Self {
        Self {
            site,
            remote_cluster,
            dialer: Dialer::new(
                site.settings.clone(),
                &site.cluster.identity.name,
                dial_config,
                (EXCHANGE_PATH, "run `ringfort site rm` here, or link again"),
            ),
            format_level: exchange::BASE_FORMAT_LEVEL,
            remote_sinks: SinkFingerprints::new(),
            format_refused_at: None,
        }
    }

    /// Like [`Self::call`], but with a total `time_limit` for all attempts. The first attempt may
    /// use all of that time.
    pub(super) async fn call_within(
        &mut self,
        call: Call,
        time_limit: Duration,
    ) -> Result<Reply, NodeError> {
        let on_timeout = |_elapsed| {
            Err(other_site_error(format!(
                "the other site did not answer in {} s",
                time_limit.as_secs()
            )))
        };
        timeout(time_limit, self.call_with_fallback(call, time_limit))
            .await
            .unwrap_or_else(on_timeout)
    }

    pub(super) async fn call(&mut self, call: Call) -> Result<Reply, NodeError> {
        self.call_with_fallback(call, IDLE_TIMEOUT).await
    }

    /// Sends a call at this site's newest format level, or at `BASE_FORMAT_LEVEL` if the other site
    /// refuses the newest one or did so recently. An older release refuses levels that it does not
    /// know.
    async fn call_with_fallback(
        &mut self,
        call: Call,
        idle_timeout: Duration,
    ) -> Result<Reply, NodeError> {
        let was_format_refused = self
            .format_refused_at
            .is_some_and(|refused_at| refused_at.elapsed() < FORMAT_RETRY_DELAY);

        let mut frame = self.site.new_frame(
            if was_format_refused {
                exchange::BASE_FORMAT_LEVEL
            } else {
                self.site.accepted_format_level()
            },
            call,
        );
        let reply = self.exchange(frame.encode().into(), idle_timeout).await;

        if self.dialer.refusal_status != Some(StatusCode::UNPROCESSABLE_ENTITY)
            || frame.level <= self.format_level
        {
            return reply;
        }

        self.format_refused_at = Some(time::mono());
        frame.level = exchange::BASE_FORMAT_LEVEL;
        self.exchange(frame.encode().into(), idle_timeout).await
    }

    async fn exchange(&mut self, body: Bytes, idle_timeout: Duration) -> Result<Reply, NodeError> {
        let response_body = self.dialer.try_each_address(body, idle_timeout).await?;
        self.decode_reply(&response_body)
            .inspect_err(|_| self.dialer.disconnect())
    }

    fn decode_reply(&mut self, response_body: &[u8]) -> Result<Reply, NodeError> {
        let frame = Frame::<Reply>::decode(response_body)
            .map_err(|error| other_site_error(error.to_string()))?;
        if frame.sender_cluster != self.remote_cluster {
            return Err(other_site_error(format!(
                "cluster {} answers in place of site {}",
                frame.sender_cluster, self.remote_cluster
            )));
        }

        self.format_level = frame.level;
        self.remote_sinks = frame.sinks;
        Ok(frame.body)
    }
}
