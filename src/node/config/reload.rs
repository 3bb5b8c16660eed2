//! Reloads the configuration, and holds the state that carries over from one version of it to the
//! next. Errors are logged with their source location, and the previous configuration stays active.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use controlplane::{DocumentSource, LoadedDocuments};
use dataplane::publish::{Publisher, UpdateError};
use dataplane::shard::ShardHandle;
use documents::configuration::ConfigState;
use documents::job_index::Jobs;
use documents::resources::model::Keyspace;
use documents::{BackendTls, Compiler, ListedDocument, ListenerCertificate, Loaded, Summary};
use driver::Waker;
use jobs::JobService;
use net::acme::AcmeState;
use net::dns::Names;
use proxy::{ActiveConfig, ActiveInputs, EndpointRegistry, LogHandle};
use routing::config::CompiledConfig;
use shards::settings::Settings;

use crate::node::cluster::replication;
use crate::node::config::auth;
use crate::node::config::certificates::{self, CertificateStore};
use crate::node::config::dns;
use crate::node::config::keyspace;
use crate::node::config::listeners::{Listeners, OnFault};
use crate::node::config::load;
use crate::node::config::paths;
use crate::node::config::upstream_tls::UpstreamCertificates;
use crate::node::options::ServeOptions;
use crate::node::startup::sockets::PortRegistry;

const LOG_TARGET: &str = "corelane::reload";

/// The summary of a reload if the configuration comes from flags, `apply`, Kubernetes or a `redis.conf`.
const WITHOUT_CONFIG: &str = "the node has no --config; its certificates are reloaded";

/// How long to wait for the shards to release old versions of the configuration.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval while waiting for the shards.
const PAUSE: Duration = Duration::from_millis(5);

/// Configuration state for the metrics page and the admin API.
#[derive(Debug, Default)]
pub(crate) struct ConfigStats {
    pub(crate) generation: AtomicU64,
    pub(crate) published: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) kubernetes: Arc<kubernetes::Stats>,
    /// The active configuration's documents. Shards never take this lock.
    loaded: Mutex<LoadedDocuments>,
    /// Errors for the parts of the configuration that are not served.
    faults: Mutex<Vec<String>>,
    /// The expiry of each certificate, in Unix seconds.
    expiries: Mutex<BTreeMap<String, u64>>,
    rejected: Mutex<RejectedFiles>,
}

/// The errors of changed files whose earlier contents stay in use. The next start would fail.
#[derive(Debug, Default)]
struct RejectedFiles {
    configuration: Option<String>,
    certificates: Vec<String>,
}

impl ConfigStats {
    /// The documents of the active configuration.
    pub(crate) fn loaded(&self) -> LoadedDocuments {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Errors for the parts of the active configuration that are not served.
    pub(crate) fn faults(&self) -> Vec<String> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn certificate_expiries(&self) -> BTreeMap<String, u64> {
        self.expiries.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The errors of the changed configuration and certificate files that have been rejected.
    pub(crate) fn reload_errors(&self) -> Vec<String> {
        let rejected = self.rejected();
        rejected.configuration.iter().chain(&rejected.certificates).cloned().collect()
    }

    fn rejected(&self) -> MutexGuard<'_, RejectedFiles> {
        self.rejected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the expiry of each certificate, and the errors of changed certificate files.
    pub(crate) fn set_certificates(&self, own: &CertificateStore, upstream: &UpstreamCertificates) {
        let all = own.expiries().into_iter().chain(upstream.expiry()).collect();
        *self.expiries.lock().unwrap_or_else(PoisonError::into_inner) = all;
        let errors = own.file_errors().chain(upstream.file_error());
        self.rejected().certificates = errors.map(String::from).collect();
    }

    /// Records the listener, certificate and path errors, and logs the new ones.
    pub(crate) fn set_faults(
        &self,
        listeners: &Listeners,
        certificates: &CertificateStore,
        served: &Publisher<ActiveConfig>,
    ) {
        let paths = served.subscribe().get().path_errors().to_vec();
        let now = [listeners.faults(), certificates.faults(), paths].concat();
        let mut faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        let known: std::collections::HashSet<_> = faults.iter().collect();
        for new in now.iter().filter(|fault| !known.contains(fault)) {
            tracing::error!(target: LOG_TARGET, "{new}; the rest of the configuration is served");
        }
        *faults = now;
    }

    /// Records that the configuration with the version number `generation` is now active.
    pub(crate) fn load(&self, generation: u64, source: DocumentSource) {
        self.generation.store(generation, Ordering::Relaxed);
        self.rejected().configuration = None;
        let loaded = LoadedDocuments { generation, source };
        *self.loaded.lock().unwrap_or_else(PoisonError::into_inner) = loaded;
    }
}

/// The control thread's state for building new versions of the configuration and publishing them to
/// the shards.
pub(crate) struct Reload {
    pub(crate) options: ServeOptions,
    pub(crate) compiler: Arc<Compiler>,
    pub(crate) endpoints: EndpointRegistry,
    pub(crate) served: Publisher<ActiveConfig>,
    pub(crate) tasks: Arc<crate::node::enqueue::TaskBridge>,
    pub(crate) settings: Publisher<Settings>,
    /// The settings from flags and files, without the values of CONFIG SET.
    pub(crate) configured: Arc<Mutex<Settings>>,
    pub(crate) listeners: Listeners,
    pub(crate) names: Names,
    pub(crate) mesh: crate::node::cluster::mesh::NodeMesh,
    /// The active configuration's inputs other than the documents, such as DNS results.
    pub(crate) inputs: ActiveInputs,
    pub(crate) taken: PortRegistry,
    /// Number of documents in the active configuration.
    pub(crate) documents: usize,
    /// The Keyspace document (the cache's settings) that was last applied.
    pub(crate) keyspace: Keyspace,
    pub(crate) certificates: CertificateStore,
    pub(crate) upstream_certificates: UpstreamCertificates,
    pub(crate) access_log: Option<LogHandle>,
    pub(crate) stats: Arc<ConfigStats>,
    pub(crate) wakers: Vec<Waker>,
    pub(crate) shards: Arc<[Arc<ShardHandle>]>,
    /// The configuration applied through the admin API. `None` if the configuration comes from
    /// files.
    pub(crate) applied: Option<Arc<ConfigState>>,
    pub(crate) jobs: Arc<JobService>,
}

/// A validated configuration that is ready to publish.
struct Read {
    served: ActiveConfig,
    listeners: Listeners,
    inputs: ActiveInputs,
    taken: PortRegistry,
    keyspace: Keyspace,
    certificates: Vec<ListenerCertificate>,
    host_client_auth: Vec<documents::compile::HostClientAuth>,
    backend_tls: Vec<BackendTls>,
    jobs: Jobs,
    /// The revision of a configuration that was applied through the admin API; 0 for one from
    /// files.
    revision: u64,
    summary: Summary,
    source: DocumentSource,
}

impl Reload {
    /// Validates and publishes a configuration that was applied through the admin API.
    pub(crate) fn serve(&mut self, state: Arc<ConfigState>) -> Result<(), String> {
        let generation = self.stats.generation.load(Ordering::Relaxed) + 1;
        let loaded = load::load_applied(&self.compiler, &state, generation);
        let checked = loaded.and_then(|loaded| self.check(loaded, OnFault::LeaveOut, Some(&state)));
        match checked.and_then(|read| self.publish(read, generation)) {
            Ok(summary) => {
                self.stats.published.fetch_add(1, Ordering::Relaxed);
                let revision = state.revision();
                tracing::info!(target: LOG_TARGET, "revision {revision} is published: {summary}");
                self.applied = Some(state);
                Ok(())
            }
            Err(reason) => {
                self.stats.refused.fetch_add(1, Ordering::Relaxed);
                Err(reason)
            }
        }
    }

    /// Publishes a configuration from Kubernetes. The callback `complete` adds the backends'
    /// endpoints to its inputs, given this reloader and the new listeners.
    pub(crate) fn serve_loaded(
        &mut self,
        mut loaded: Loaded,
        source: DocumentSource,
        complete: impl FnOnce(&Self, &Listeners, &mut ActiveInputs),
    ) -> Result<(), String> {
        let generation = self.stats.generation.load(Ordering::Relaxed) + 1;
        loaded.config = loaded.config.with_generation(generation);
        let read = self.check_with(loaded, OnFault::LeaveOut, None, complete);
        let published = read.and_then(|read| self.publish(Read { source, ..read }, generation));
        let outcome = if published.is_ok() { &self.stats.published } else { &self.stats.refused };
        outcome.fetch_add(1, Ordering::Relaxed);
        published
            .map(|_| tracing::debug!(target: LOG_TARGET, "configuration {generation} is published"))
    }

    /// Handles SIGHUP and `corelane reload`: reloads and publishes the configuration, and returns a
    /// summary. Logs and counts both outcomes.
    pub(crate) fn reload(&mut self) -> Result<String, String> {
        if let Some(log) = &self.access_log {
            log.reopen();
        }
        self.names.refresh_all();
        self.renew_certificates();
        if self.options.kubernetes.is_enabled {
            return Ok(WITHOUT_CONFIG.into());
        }

        let generation = self.stats.generation.load(Ordering::Relaxed) + 1;
        let read = self.read(generation);
        let read = read.map_err(|reason| format!("the configuration stays as it was: {reason}"));
        match read.and_then(|loaded| self.publish(loaded, generation)) {
            Ok(summary) => {
                self.stats.published.fetch_add(1, Ordering::Relaxed);
                let summary = format!("configuration {generation} is published: {summary}");
                tracing::info!(target: LOG_TARGET, "{summary}");
                Ok(if self.options.config.is_empty() { WITHOUT_CONFIG.into() } else { summary })
            }
            Err(reason) => {
                self.stats.rejected().configuration = Some(reason.clone());
                self.stats.refused.fetch_add(1, Ordering::Relaxed);
                tracing::error!(target: LOG_TARGET, "SIGHUP: {reason}");
                Err(reason)
            }
        }
    }

    /// Loads and validates the configuration.
    fn read(&mut self, generation: u64) -> Result<Read, String> {
        if let Some(state) = &self.applied {
            let state = state.clone();
            let loaded = load::load_applied(&self.compiler, &state, generation)?;
            return self.check(loaded, OnFault::LeaveOut, Some(&state));
        }
        let loaded = load::load(&self.compiler, &self.options, generation);
        let mut loaded = loaded.map_err(|faults| load::described(&faults))?;
        certificates::read_files(&mut loaded.certificates, &self.inputs.paths);
        let faults = self.certificates.reload_faults(&loaded.certificates);
        if !faults.is_empty() {
            return Err(load::described(&faults));
        }
        if self.documents > 0 {
            load::refuse_empty(&loaded, &self.options.config)?;
        }
        self.check(loaded, OnFault::Refuse, None)
    }

    /// Validates `loaded` against this node and binds its ports. `applied` is the admin API state
    /// that it came from, unless it came from files.
    fn check(
        &mut self,
        loaded: Loaded,
        on_fault: OnFault,
        applied: Option<&Arc<ConfigState>>,
    ) -> Result<Read, String> {
        self.check_with(loaded, on_fault, applied, |_, _, _| {})
    }

    fn check_with(
        &mut self,
        mut loaded: Loaded,
        on_fault: OnFault,
        applied: Option<&Arc<ConfigState>>,
        complete: impl FnOnce(&Self, &Listeners, &mut ActiveInputs),
    ) -> Result<Read, String> {
        let https = self.options.https_address();
        let mut listeners = self.listeners.follow(self.options.http, https, &loaded)?;
        load::refuse_own(&loaded, &listeners)?;
        replication::refuse_in_files(&self.options, &loaded.keyspace)?;
        keyspace::values(&loaded.keyspace)?;
        let session_key =
            super::session_key::read(&self.options, &loaded, applied.map(|state| &**state))?;
        // Bind last: closing a port after a failed check would reset clients that had connected.
        let mut taken = self.taken.clone();
        listeners.bind(&mut taken, on_fault)?;
        let has_http3 = self.options.http3 || loaded.proxy_settings.http3;
        listeners
            .bind_quic(has_http3, &mut taken.quic, on_fault)
            .map_err(|error| error.to_string())?;
        let tls = self.upstream_certificates.of(&loaded.backend_tls)?;
        let wanted = dns::of(&loaded.config);
        self.names.follow(&wanted, dns::TIMEOUT).map_err(|error| format!("names: {error}"))?;
        let resolved = dns::resolved(&loaded.config, &self.names.answers(), &listeners);
        let trusted = self.inputs.trusted.clone();
        let mesh = self.mesh.inputs(&loaded.config, &loaded.passthrough_ports);
        let paths = paths::policy(&self.options, &loaded);
        certificates::read_files(&mut loaded.certificates, &paths);
        let mut inputs = ActiveInputs {
            tls,
            resolved,
            trusted,
            settings: loaded.proxy_settings,
            mesh,
            paths,
            acme: self.inputs.acme.clone(),
            compresses: self.options.compress,
            preserves_paths: self.options.preserve_path,
            auth: auth::inputs(
                &loaded.auth,
                &self.inputs.auth,
                self.options.upstream_ca.as_deref(),
            ),
            session_key,
        };
        complete(self, &listeners, &mut inputs);
        let served = listeners.serve(loaded.config, &mut self.endpoints, &inputs)?;
        let Loaded { keyspace, certificates, backend_tls, jobs, summary, listed, .. } = loaded;
        let read = Read {
            host_client_auth: loaded.host_client_auth,
            served,
            listeners,
            inputs,
            taken,
            keyspace,
            certificates,
            backend_tls,
            jobs,
            revision: applied.map_or(0, |state| state.revision()),
            summary,
            source: source(listed, applied),
        };
        Ok(read)
    }

    fn publish(&mut self, read: Read, generation: u64) -> Result<String, String> {
        self.tasks.prepare_for(&read.served, &self.wakers).map_err(|error| error.to_string())?;
        // Certificates first, because the new routes may enable TLS on a listener.
        let are_from_files = matches!(read.source, DocumentSource::Files(_));
        let uses_tls = read.listeners.tls_ports();
        self.certificates.host_clients.set(read.host_client_auth)?;
        self.certificates.follow(uses_tls, read.certificates, are_from_files)?;
        let wanted = dns::of(read.served.config());
        self.serve_next(read.served)?;
        // The generation is now visible, even if the remaining steps fail.
        self.stats.load(generation, read.source);
        documents::configuration::rebuild::note_served(&read.summary);
        self.names.retain(&wanted);
        self.upstream_certificates.follow(read.backend_tls);
        self.inputs = read.inputs;
        (self.taken, self.documents) = (read.taken, read.summary.documents);
        self.change_listeners(read.listeners);
        if let Err(reason) = self.follow_acme_names() {
            tracing::error!(target: LOG_TARGET, "--acme: {reason}");
        }
        self.stats.set_faults(&self.listeners, &self.certificates, &self.served);
        self.jobs.set_listeners(crate::node::cluster::scheduler::own_listeners(&self.listeners));
        let (jobs, revision) = (read.jobs, read.revision);
        let applied = self.apply_keyspace(read.keyspace);
        let applied = applied.and_then(|()| self.jobs.set_jobs(jobs, revision));
        applied.map_err(|reason| {
            format!("the routes are published as configuration {generation}, but {reason}")
        })?;
        Ok(read.summary.to_string())
    }

    /// Publishes a new version of the configuration and wakes the shards. Waits while they still
    /// use too many old versions.
    fn serve_next(&self, next: ActiveConfig) -> Result<(), String> {
        let mut next = Some(next);
        let end = Instant::now() + TIMEOUT;
        // `next` is taken only when the update can succeed. This thread is the only publisher.
        while let Err(error) = self.served.update(|_| next.take().ok_or(())) {
            if !matches!(error, UpdateError::TooManyLive) || Instant::now() > end {
                return Err("the configuration stays as it was: earlier ones have not reached \
                    all shards yet; try again"
                    .into());
            }
            std::thread::sleep(PAUSE);
        }
        self.wakers.iter().for_each(Waker::wake);
        Ok(())
    }

    /// Republishes the active configuration if the DNS results for its backends' hostnames have
    /// changed.
    pub(crate) fn follow_names(&mut self) {
        let config = self.served.subscribe().get().config().clone();
        let resolved = dns::resolved(&config, &self.names.answers(), &self.listeners);
        if resolved == self.inputs.resolved {
            return;
        }
        let inputs = ActiveInputs { resolved, ..self.inputs.clone() };
        if let Err(reason) = self.serve_with(config, inputs) {
            tracing::error!(target: LOG_TARGET, "cannot update the addresses of backends: {reason}");
        }
    }

    /// Activates the ACME certificates and challenges in `state`, or with `None` re-evaluates the
    /// current ones. Returns whether it succeeded.
    pub(crate) fn serve_acme(&mut self, state: Option<Arc<AcmeState>>) -> bool {
        let served = self.certificates.follow_acme(state).and_then(|()| self.follow_acme_names());
        self.stats.set_faults(&self.listeners, &self.certificates, &self.served);
        self.stats.set_certificates(&self.certificates, &self.upstream_certificates);
        served.inspect_err(|reason| tracing::debug!(target: LOG_TARGET, "--acme: {reason}")).is_ok()
    }

    /// Updates the host names for which `--acme` orders certificates, and its challenges and
    /// redirects on plain HTTP.
    fn follow_acme_names(&mut self) -> Result<(), String> {
        let served = self.served.subscribe();
        let config = served.get().config();
        let acme = self.certificates.plan_acme(config, &self.listeners);
        if acme == self.inputs.acme {
            return Ok(());
        }
        let config = config.clone();
        drop(served);
        self.serve_with(config, ActiveInputs { acme, ..self.inputs.clone() })
    }

    /// Reloads certificate files that have changed.
    pub(crate) fn renew_certificates(&mut self) {
        self.inputs.paths.refresh();
        if self.certificates.awaits_validity() {
            self.serve_acme(None);
        }
        if self.certificates.renew(&self.inputs.paths) {
            self.stats.set_faults(&self.listeners, &self.certificates, &self.served);
        }
        self.stats.set_certificates(&self.certificates, &self.upstream_certificates);
        let Some(tls) = self.upstream_certificates.renewed() else { return };
        let config = self.served.subscribe().get().config().clone();
        match self.serve_with(config, ActiveInputs { tls, ..self.inputs.clone() }) {
            Ok(()) => {
                tracing::info!(target: LOG_TARGET, "new connections to backends use the changed certificates")
            }
            Err(reason) => {
                tracing::error!(target: LOG_TARGET, "changed certificates for backends: {reason}");
                self.upstream_certificates.try_again();
            }
        }
    }

    /// Republishes the active configuration with new runtime inputs, such as resolved addresses.
    pub(crate) fn serve_with(
        &mut self,
        config: CompiledConfig,
        inputs: ActiveInputs,
    ) -> Result<(), String> {
        let next = self.listeners.serve(config, &mut self.endpoints, &inputs)?;
        self.serve_next(next)?;
        self.inputs = inputs;
        Ok(())
    }

    /// Retries the ports that failed to bind, for example because another program held them.
    pub(crate) fn retry_listeners(&mut self) {
        let Some(state) = self.applied.clone().filter(|_| self.listeners.could_open_more()) else {
            return;
        };
        if let Err(reason) = self.serve(state) {
            tracing::error!(target: LOG_TARGET, "the configuration stays as it was: {reason}");
        }
    }

    /// Frees the old versions of the configuration that no shard references any more. Returns
    /// whether there were any.
    pub(crate) fn collect(&self) -> bool {
        let live = self.served.live();
        if live > 1 {
            self.served.collect();
        }
        self.served.live() < live
    }

    /// Switches to the listeners `next` and logs the differences. Removed sockets close when the
    /// shards release the previous configuration.
    fn change_listeners(&mut self, next: Listeners) {
        for opened in next.beyond(&self.listeners, "listening on") {
            tracing::info!(target: LOG_TARGET, "{opened}");
        }
        let before = std::mem::replace(&mut self.listeners, next);
        let closed = before.beyond(&self.listeners, "listening no more on");
        drop(before);
        if closed.is_empty() {
            return;
        }
        let end = Instant::now() + TIMEOUT;
        while self.served.live() > 1 && Instant::now() < end {
            std::thread::sleep(PAUSE);
            self.served.collect();
        }
        for closed in closed {
            if self.served.live() > 1 {
                tracing::warn!(target: LOG_TARGET, "{closed}, but a busy shard may still do so");
            } else {
                tracing::info!(target: LOG_TARGET, "{closed}");
            }
        }
    }

    /// Applies the Keyspace fields that changed since the last configuration.
    fn apply_keyspace(&mut self, keyspace: Keyspace) -> Result<(), String> {
        if keyspace.durability != self.keyspace.durability && self.options.durability.is_none() {
            tracing::warn!(target: LOG_TARGET, "Keyspace default: spec.durability takes effect at the next start");
        }
        if self.options.maxmemory.is_some() && keyspace.maxmemory != self.keyspace.maxmemory {
            tracing::warn!(target: LOG_TARGET, "Keyspace default: spec.maxmemory is left as --maxmemory says");
        }
        if keyspace != self.keyspace {
            let shards = (&*self.shards, &*self.wakers);
            let document = keyspace::apply(&keyspace, &self.settings, shards)?;
            self.configured
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .change_document(document);
            self.keyspace = keyspace;
        }
        Ok(())
    }
}

/// The origin of the active documents: files or the admin API.
pub(crate) fn source(
    listed: Vec<ListedDocument>,
    applied: Option<&Arc<ConfigState>>,
) -> DocumentSource {
    match applied {
        Some(state) => DocumentSource::Applied(state.clone()),
        None => DocumentSource::Files(listed.into()),
    }
}
