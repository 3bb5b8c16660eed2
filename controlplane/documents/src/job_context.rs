//! The documents that jobs refer to: Secrets, pools and the defaults of namespaces.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::resources::model::{JobDefaults, Model, Secret};
use crate::resources::{job_name, split_name};
use crate::schedule::SecretKeyRef;

/// The Secrets, JobPools and JobDefaults of one configuration. Secrets and pools are keyed by
/// `name` or `namespace/name`, as jobs are.
#[derive(Debug, Default)]
pub struct JobContext {
    secrets: HashMap<String, Arc<Secret>>,
    /// The number of concurrent runs that each JobPool allows.
    pub pools: BTreeMap<Arc<str>, usize>,
    /// Defaults by namespace.
    defaults: HashMap<String, Arc<JobDefaults>>,
}

/// Why a reference to a Secret has no value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SecretError {
    #[error("there is no Secret {0}")]
    NoSecret(String),
    #[error("Secret {} has no key '{}'", .0.name, .0.key.escape_debug())]
    NoKey(SecretKeyRef),
}

impl JobContext {
    pub(crate) fn of(model: &Model) -> Self {
        let secrets = model.secrets.iter();
        let pools = model.job_pools.iter();
        let defaults = model.job_defaults.iter();
        Self {
            secrets: secrets
                .map(|it| (job_name(&it.id.namespace, &it.id.name).into(), it.clone()))
                .collect(),
            pools: pools
                .map(|it| (job_name(&it.id.namespace, &it.id.name).into(), it.slots))
                .collect(),
            defaults: defaults.map(|it| (it.namespace.clone(), it.clone())).collect(),
        }
    }

    /// The values of a Secret in the namespace of `job`.
    pub fn secret(
        &self,
        job: &str,
        secret: &str,
    ) -> Result<&BTreeMap<String, Vec<u8>>, SecretError> {
        let name = job_name(split_name(job).0, secret);
        let found = self.secrets.get(&*name).map(|secret| &*secret.values);
        found.ok_or_else(|| SecretError::NoSecret(name.into()))
    }

    /// One value of a Secret in the namespace of `job`.
    pub fn secret_value(&self, job: &str, source: &SecretKeyRef) -> Result<&[u8], SecretError> {
        let value = self.secret(job, &source.name)?.get(&source.key);
        value.map(Vec::as_slice).ok_or_else(|| SecretError::NoKey(source.clone()))
    }

    /// The defaults for the namespace of `job`.
    pub fn defaults(&self, job: &str) -> Option<&JobDefaults> {
        self.defaults.get(split_name(job).0).map(|defaults| &**defaults)
    }

    /// Whether `self` and `other` have the same pools and defaults.
    pub fn has_settings_of(&self, other: &Self) -> bool {
        self.pools == other.pools && self.defaults == other.defaults
    }
}
