//! Serves the certificates and challenges of `--acme`, and finds the names that need a certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use controlplane::AcmeNames;
use driver::tls::{AlpnChallenges, Certificates, Identity, IdentityError, Tickets};
use net::acme::{AcmeSettings, AcmeState, Certificate, ChallengeKind};
use proxy::AcmeResponses;
use routing::config::CompiledConfig;

use super::{CertificateStore, LOG_TARGET};
use crate::node::config::acme;
use crate::node::config::listeners::Listeners;
use crate::node::options::ServeOptions;
use crate::node::startup::data_dir;

/// The ACME certificates and challenge certificates, parsed for use in TLS handshakes.
pub(super) struct IssuedCertificates {
    settings: AcmeSettings,
    state: Arc<AcmeState>,
    identities: BTreeMap<String, (Arc<Certificate>, Identity)>,
    challenges: AlpnChallenges,
    /// Whether an issued certificate is not valid yet, because the CA's clock is ahead of ours.
    is_waiting: bool,
    names: AcmeNames,
    https_port: Option<u16>,
    /// The TLS session ticket keys of `--https` when there is no `--tls-cert`.
    pub(super) tickets: Tickets,
}

impl IssuedCertificates {
    /// Reads the stored certificates, so that the first client gets one. `None` without `--acme`.
    pub(super) fn open(options: &ServeOptions) -> Result<Option<Self>, String> {
        let Some(settings) = acme::settings(options) else { return Ok(None) };
        (settings.trusted)()?;
        if let Some(account) = &settings.external_account {
            account.read_key().map_err(|error| error.to_string())?;
        }
        let directory = data_dir::path(options).filter(|path| path.is_dir());
        let stored = directory.as_deref().map(AcmeState::read).transpose();
        let stored = stored.map_err(|error| {
            format!("--acme: {error}; without that file, new certificates are ordered")
        })?;
        let https_port = options.https_address().map(|address| address.port());
        let (state, identities, challenges, names) = Default::default();
        let mut issued = Self {
            settings,
            state,
            identities,
            challenges,
            is_waiting: false,
            names,
            https_port,
            tickets: Tickets::new()?,
        };
        issued.follow(Some(stored.unwrap_or_default().into()));
        Ok(Some(issued))
    }

    /// Parses the certificates of a new ACME `state`, or with `None` those of the current one
    /// again, in case one has become valid. An unusable certificate leaves the old one in use.
    fn follow(&mut self, state: Option<Arc<AcmeState>>) {
        let state = state.unwrap_or_else(|| self.state.clone());
        self.is_waiting = false;
        self.identities.retain(|name, _| state.certificates.contains_key(name));
        for (name, certificate) in &state.certificates {
            if self.identities.get(name).is_some_and(|(parsed, _)| parsed == certificate) {
                continue;
            }
            match Identity::from_pem(certificate.chain.as_bytes(), certificate.key.as_bytes()) {
                Ok(identity) => {
                    drop(self.identities.insert(name.clone(), (certificate.clone(), identity)))
                }
                Err(IdentityError::NotYetValid(_)) => self.is_waiting = true,
                Err(IdentityError::Expired(_)) => {}
                Err(error) => tracing::error!(target: LOG_TARGET, "--acme: {name}: {error}"),
            }
        }
        self.challenges = AlpnChallenges::default();
        for (name, challenge) in
            state.challenges.iter().filter(|(_, it)| it.kind == ChallengeKind::TlsAlpn)
        {
            let pair = challenge.certificate(name).map_err(|error| error.to_string());
            if let Err(error) =
                pair.and_then(|it| self.challenges.add(name, it).map_err(|error| error.to_string()))
            {
                tracing::error!(target: LOG_TARGET, "--acme: cannot answer the challenge for {name}: {error}");
            }
        }
        self.state = state;
    }

    /// Adds the ACME challenge certificates to a listener's `own` certificates, along with issued
    /// certificates for names that `own` does not cover.
    pub(super) fn complete(&self, own: &mut Certificates) {
        let missing: Vec<_> =
            self.identities.iter().filter(|(name, _)| !own.covers(name)).collect();
        missing.into_iter().for_each(|(name, (_, identity))| own.add_for_name(name, identity));
        own.challenges = self.challenges.clone();
    }

    /// Returns the certificate expiry of each hostname in Unix seconds; 0 without a certificate.
    pub(super) fn expiries(&self) -> Vec<(String, u64)> {
        let expiry = |name| self.identities.get(name).map_or(0, |(_, it)| it.validity().not_after);
        self.names.get().iter().map(|name| (format!("acme:{name}"), expiry(name))).collect()
    }

    /// Returns an error message for each route hostname whose last ACME order failed.
    pub(super) fn errors(&self) -> Vec<String> {
        let names = self.names.get();
        self.state
            .errors()
            .filter(|(name, _)| names.contains(*name))
            .map(|(_, error)| error)
            .collect()
    }
}

impl CertificateStore {
    /// The hostnames that need an ACME certificate, which [`Self::plan_acme`] keeps up to date.
    pub(crate) fn acme_names(&self) -> AcmeNames {
        self.issued.as_ref().map(|issued| issued.names.clone()).unwrap_or_default()
    }

    /// Whether an ACME certificate has been issued but is not valid yet.
    pub(crate) fn awaits_validity(&self) -> bool {
        self.issued.as_ref().is_some_and(|issued| issued.is_waiting)
    }

    /// Publishes the certificates and TLS challenges of a new ACME state, or republishes the
    /// current ones.
    ///
    /// # Errors
    /// Returns a one-line error message for the operator.
    pub(crate) fn follow_acme(&mut self, state: Option<Arc<AcmeState>>) -> Result<(), String> {
        let Some(issued) = &mut self.issued else { return Ok(()) };
        issued.follow(state);
        self.publish()
    }

    /// Updates the hostnames in `config` that need an ACME certificate. Returns the challenge
    /// responses and HTTPS redirects to serve over plain HTTP, or `None` without `--acme`.
    pub(crate) fn plan_acme(
        &self,
        config: &CompiledConfig,
        listeners: &Listeners,
    ) -> Option<Arc<AcmeResponses>> {
        let issued = self.issued.as_ref()?;
        let mut responses = AcmeResponses {
            redirecting_listener: listeners.default_number(),
            ..Default::default()
        };
        let mut names = BTreeSet::new();
        for listener in listeners.https_listeners(config) {
            // Port 0 of --https has become a free one, which no Gateway has.
            let is_redirect_target = Some(listener.port) == issued.https_port
                || !self.gateways.contains_key(&listener.port);
            let own = self.own_certificates(Some(listener.port));
            let rows = config.route_rows().filter(|row| row.port == listener.routes);
            let hosts: BTreeSet<String> = rows.map(|row| row.host).collect();
            for host in hosts.into_iter().filter(|host| issued.settings.can_order(host)) {
                let has_own = own.covers(&host);
                if is_redirect_target && (has_own || issued.identities.contains_key(&host)) {
                    responses.redirected.insert(host.as_bytes().into());
                }
                names.extend((!has_own).then_some(host));
            }
        }
        issued.names.set(names);
        let challenges =
            issued.state.challenges.values().filter(|it| it.kind == ChallengeKind::Http);
        responses.challenges = challenges
            .map(|it| (it.token().as_bytes().into(), it.key_authorization.as_bytes().into()))
            .collect();
        Some(Arc::new(responses))
    }
}
