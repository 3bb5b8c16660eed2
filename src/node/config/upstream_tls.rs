//! Reloads the `--upstream-*` TLS files when they change. Invalid files leave the previous settings
//! in use.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use documents::BackendTls;
use documents::resources::verification::Verification;
use driver::tls::{self, Identity, RootCertStore, ServerIdentity, UpstreamTls};
use jobs::Trusted;

use crate::node::config::flag_file::{self, WatchedFiles};
use crate::node::options::ServeOptions;

const LOG_TARGET: &str = "corelane::upstream_tls";

/// TLS client settings by backend name.
pub(crate) type UpstreamsByName = HashMap<String, UpstreamTls>;

/// Loads and watches the CAs and the client certificate for TLS backends.
#[derive(Default)]
pub(crate) struct UpstreamCertificates {
    files: Files,
    /// The loaded TLS files; `None` until a backend has TLS.
    loaded: Option<(WatchedFiles<FileContents>, Trust)>,
    /// The active backends that use TLS.
    backends: Vec<BackendTls>,
}

#[derive(Clone, Default)]
struct Files {
    authorities: Option<PathBuf>,
    own: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, PartialEq, Eq)]
struct FileContents {
    authorities: Option<Vec<u8>>,
    /// The contents of the client certificate file and its key file.
    own: Option<(Vec<u8>, Vec<u8>)>,
}

/// The parsed trust roots and client certificate.
struct Trust {
    /// The trust roots: the system's CAs plus the CAs in `--upstream-ca`.
    roots: Arc<RootCertStore>,
    authorities: Option<Vec<u8>>,
    /// The client certificate for backends that request one.
    own: Option<Identity>,
}

impl Files {
    /// Reads the files that `backends` need.
    fn read(&self, backends: &[BackendTls]) -> Result<FileContents, String> {
        let read = flag_file::read;
        let is_needed = backends.iter().any(|backend| backend.authorities.is_none());
        let authorities = self.authorities.as_ref().filter(|_| is_needed);
        let authorities = authorities.map(|path| read("--upstream-ca", path));
        let own = self.own.as_ref().map(|(certificate, key)| {
            Ok::<_, String>((read("--upstream-cert", certificate)?, read("--upstream-key", key)?))
        });
        Ok(FileContents { authorities: authorities.transpose()?, own: own.transpose()? })
    }

    fn understand(&self, contents: &FileContents) -> Result<Trust, String> {
        let authorities = self.authorities.as_deref().zip(contents.authorities.as_deref());
        let roots = with_system("--upstream-ca", authorities)?;
        let own = self.own.as_ref().zip(contents.own.as_ref());
        let own = own.map(|(paths, (certificate, key))| {
            Identity::from_pem(certificate, key).map_err(|error| match error.in_key() {
                true => format!("--upstream-key {}: {error}", paths.1.display()),
                false => format!("--upstream-cert {}: {error}", paths.0.display()),
            })
        });
        Ok(Trust { roots, authorities: contents.authorities.clone(), own: own.transpose()? })
    }
}

impl UpstreamCertificates {
    /// Creates the loader without reading any file.
    pub(crate) fn new(options: &ServeOptions) -> Self {
        let own = options.upstream_cert.clone().zip(options.upstream_key.clone());
        let files = Files { authorities: options.upstream_ca.clone(), own };
        Self { files, loaded: None, backends: Vec::new() }
    }

    /// Builds the TLS settings of `backends` from the current files and system CAs.
    ///
    /// # Errors
    /// Returns a one-line error message for the operator.
    pub(crate) fn of(&mut self, backends: &[BackendTls]) -> Result<UpstreamsByName, String> {
        if backends.is_empty() {
            return Ok(HashMap::new());
        }
        let contents = self.files.read(backends)?;
        let trust = self.files.understand(&contents)?;
        let upstreams = trust.upstreams(backends)?;
        self.loaded = Some((WatchedFiles::new(Ok(contents)), trust));
        Ok(upstreams)
    }

    /// The path of `--upstream-cert` and its expiry in Unix seconds, if it is in use.
    pub(crate) fn expiry(&self) -> Option<(String, u64)> {
        let ((path, _), (_, trust)) = self.files.own.as_ref().zip(self.loaded.as_ref())?;
        Some((path.display().to_string(), trust.own.as_ref()?.chain_expiry()))
    }

    /// Records the TLS backends of the configuration that is now active.
    pub(crate) fn follow(&mut self, backends: Vec<BackendTls>) {
        self.backends = backends;
    }

    /// Returns new TLS settings for the active backends if the files have changed.
    pub(crate) fn renewed(&mut self) -> Option<UpstreamsByName> {
        let (watched, trust) = self.loaded.as_mut()?;
        let mut renewed = None;
        let outcome = watched.look(self.files.read(&self.backends), |contents| {
            let new = self.files.understand(contents)?;
            renewed = Some(new.upstreams(&self.backends)?);
            *trust = new;
            Ok(())
        });
        if let Some(Err(reason)) = outcome {
            tracing::error!(target: LOG_TARGET, "{reason}; the old certificates stay in use");
        }
        renewed
    }

    /// The reason why changed files have been rejected, until they are corrected.
    pub(crate) fn file_error(&self) -> Option<&str> {
        self.loaded.as_ref()?.0.error()
    }

    /// Makes the next poll report the renewed backend TLS files again, because activating them
    /// failed.
    pub(crate) fn try_again(&mut self) {
        if let Some((watched, _)) = &mut self.loaded {
            watched.try_again();
        }
    }
}

impl Trust {
    fn upstreams(&self, backends: &[BackendTls]) -> Result<UpstreamsByName, String> {
        let upstream = |it: &BackendTls| Ok((it.backend.clone(), self.upstream(it)?));
        backends.iter().map(upstream).collect()
    }

    fn upstream(&self, backend: &BackendTls) -> Result<UpstreamTls, String> {
        let name = backend.hostname.clone();
        let upstream = match backend.verification {
            Verification::Authorities => return self.verified_upstream(backend),
            Verification::Pinned(pin) => UpstreamTls::pinned(pin.0, name, self.own.as_ref()),
            Verification::Skipped => UpstreamTls::unverified_for(name, self.own.as_ref()),
        };

        upstream.map_err(|reason| format!("TLS to {}: {reason}", backend.backend))
    }

    fn verified_upstream(&self, backend: &BackendTls) -> Result<UpstreamTls, String> {
        let (authorities, roots) = match &backend.authorities {
            Some((pem, location)) => {
                let roots = tls::authorities(pem.as_bytes());
                let roots = roots.map_err(|reason| format!("{location}: data.ca.crt: {reason}"))?;
                (Some(pem.clone().into_bytes()), roots)
            }
            // The file is part of the server identity, so a changed file gets new connections.
            None => (self.authorities.clone(), self.roots.clone()),
        };
        let (name, alternatives) = (backend.hostname.clone(), backend.alternatives.clone());
        let identity = ServerIdentity { name, alternatives, authorities };
        let upstream = UpstreamTls::new(identity, roots, self.own.as_ref());
        upstream.map_err(|reason| format!("TLS to {}: {reason}", backend.backend))
    }
}

/// Trust roots for the HTTPS requests of jobs, the same as the proxy's. The file is read for each
/// new connection. If it becomes invalid, its last valid contents stay in use.
pub(crate) fn trusted(file: Option<PathBuf>) -> Trusted {
    trusted_for("--upstream-ca", file)
}

/// Returns trust roots that are reloaded for each connection, as [`trusted`] does, from the CA file
/// given by `flag`.
pub(crate) fn trusted_for(flag: &'static str, file: Option<PathBuf>) -> Trusted {
    let known = Mutex::new(None);
    Arc::new(move || {
        let pem = file.as_ref().map(|path| flag_file::read(flag, path)).transpose();
        let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((of, roots)) = &*known
            && pem.as_ref().map_or(true, |pem| pem == of)
        {
            return Ok(Arc::clone(roots));
        }
        let pem = pem?;
        match (with_system(flag, file.as_deref().zip(pem.as_deref())), &*known) {
            (Ok(roots), _) => {
                *known = Some((pem, Arc::clone(&roots)));
                Ok(roots)
            }
            (Err(_), Some((_, roots))) => Ok(Arc::clone(roots)),
            (Err(error), None) => Err(error),
        }
    })
}

/// Builds a root store from the system's CAs plus the CAs in `file`.
fn with_system(flag: &str, file: Option<(&Path, &[u8])>) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    // Unreadable system certificates are skipped. A handshake that needs one reports the error.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some((path, pem)) = file {
        let wrong = |reason: String| format!("{flag} {}: {reason}", path.display());
        roots.extend(tls::authorities(pem).map_err(wrong)?.roots.iter().cloned());
    }
    Ok(Arc::new(roots))
}
