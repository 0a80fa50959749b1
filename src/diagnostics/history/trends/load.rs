//! Collects the cluster's slowest requests and busiest keys. Also reports the usage and limit of
//! each machine's resource pools, such as connections.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Trends;
use ringfort_base::checksum::HmacKey;
use ringfort_base::{codec, sort};
use ringfort_proto::access::fleet::AccessTarget;
use ringfort_proto::access::scope::Need;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::queries::{DIAGNOSIS_TIMEOUT, Unanswered};
use ringfort_runtime::outcomes::extremes::{self, BucketAndKey, ROWS_MAX, SlowRequest};

/// One machine's response to [`DiagnosisQuery::Load`].
#[derive(Serialize, Deserialize)]
pub struct LocalLoad {
    #[serde(rename = "slowest")]
    slowest_requests: Vec<SlowRequest>,
    #[serde(rename = "keys")]
    request_counts_by_key: Vec<(BucketAndKey, u64)>,
    pools: Vec<PoolView>,
}

/// The load on the cluster. The slowest requests and busiest keys are those of the last 30 to 60
/// minutes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Requests")]
pub struct LoadView {
    pub slowest: Vec<SlowRequest>,
    pub busiest: Vec<KeyView>,
    pub pools: Vec<PoolView>,
    pub unanswered: Vec<Unanswered>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BusyKey")]
pub struct KeyView {
    pub bucket: String,
    /// The key, or null if the caller may not read it.
    pub key: Option<String>,
    /// An HMAC of the key. Support bundles show this hash in place of the key. Only this cluster
    /// can compute the hash.
    pub hash: String,
    /// The number of requests, estimated by sampling.
    pub requests: u64,
}

/// The usage of one limited resource of a machine, such as its connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Pool")]
pub struct PoolView {
    pub machine: String,
    /// The name of the pool.
    pub what: String,
    pub used: u64,
    pub limit: u64,
}

impl Trends {
    pub fn local_load(&self) -> LocalLoad {
        let to_pool_view = |(pool_name, used, limit): (&str, usize, usize)| PoolView {
            machine: self.cluster.identity.name.clone(),
            what: pool_name.to_owned(),
            used: used as u64,
            limit: limit as u64,
        };
        let extremes = &self.outcomes.extremes;
        LocalLoad {
            slowest_requests: extremes.slowest_requests(),
            request_counts_by_key: extremes.busiest_keys(),
            pools: self.permits.pool_usage().map(to_pool_view).into(),
        }
    }

    /// Merges the load of all machines. Keys that `caller` may not read appear only as hashes.
    pub async fn cluster_load(&self, caller: &Caller) -> LoadView {
        let (machine_loads, unanswered) = self
            .cluster
            .query_all(DiagnosisQuery::Load, DIAGNOSIS_TIMEOUT, async {
                self.local_load()
            })
            .await;

        let mut view = LoadView {
            slowest: Vec::new(),
            busiest: Vec::new(),
            pools: Vec::new(),
            unanswered,
        };
        let mut requests_by_key = BTreeMap::<BucketAndKey, u64>::new();
        for LocalLoad {
            slowest_requests,
            request_counts_by_key,
            pools,
        } in machine_loads
        {
            view.slowest.extend(slowest_requests);
            view.pools.extend(pools);
            for (key, count) in request_counts_by_key {
                *requests_by_key.entry(key).or_default() += count;
            }
        }
        extremes::keep_slowest(&mut view.slowest);
        sort::by(&mut view.pools, |one, other| {
            one.machine.cmp(&other.machine)
        });

        // Use an HMAC, because a short key such as a device's serial number could be recovered from
        // a plain hash by brute force.
        let hmac_key = HmacKey::new(
            &self
                .control
                .state()
                .cluster_identity
                .as_ref()
                .map_or([0; 32], |identity| identity.context_secret),
        );
        let key_views = requests_by_key
            .into_iter()
            .map(|((bucket, key), requests)| {
                let may_read = caller.may(Need::ReadData)
                    && caller.may_access(Need::ReadValues, &bucket, AccessTarget::Key(&key));
                let hash = codec::hex(&hmac_key.mac_16(&[b"busy key", &key])[..6]);
                KeyView {
                    key: may_read.then(|| String::from_utf8_lossy(&key).into_owned()),
                    bucket,
                    hash,
                    requests,
                }
            });
        view.busiest.extend(key_views);

        sort::by_key(&mut view.busiest, |row| std::cmp::Reverse(row.requests));
        view.busiest.truncate(ROWS_MAX);
        view
    }
}
