//! Certificates from `--tls-cert` and `--tls-key`. Each pair is read separately, so that a broken
//! pair does not block the renewal of others.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use driver::tls::{self, Certificates, Identity, InnerProtocol, ServerOptions, Tickets};

use crate::node::config::flag_file::{self, WatchedFiles};
use crate::node::options::ServeOptions;

/// The paths of a `--tls-cert` certificate and its `--tls-key`. For the first certificate, also the
/// path of `--tls-client-ca`.
#[derive(Clone)]
pub(super) struct Files {
    certificate: PathBuf,
    key: PathBuf,
    clients: Option<PathBuf>,
}

/// The bytes read from a certificate's [`Files`]: the certificate, its key and any client CAs.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct FileContents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    clients: Option<Vec<u8>>,
}

/// A certificate's files and their contents at the last poll.
pub(super) struct WatchedCertificate {
    pub(super) files: Files,
    pub(super) watched: WatchedFiles<FileContents>,
}

/// The client CAs, as PEM and parsed.
type Authorities = (Vec<u8>, Arc<tls::ClientAuthorities>);

/// The certificates and client CAs from the `--tls-*` flags.
#[derive(Clone)]
pub(super) struct NodeCertificate {
    /// The certificates in the order of the flags; the first is the default. An entry is `None` if
    /// its certificate has not been valid since startup.
    identities: Vec<Option<Identity>>,
    /// The client CAs, if clients must present a certificate.
    clients: Option<Authorities>,
    /// TLS session ticket keys for HTTP clients. They change with the client CAs, because
    /// resumption skips client verification.
    http: Tickets,
    resp: Tickets,
}

/// Reads the files of the `--tls-*` flags, if any.
///
/// # Errors
/// Returns a one-line message that says which file is wrong, and why.
pub(super) fn open(
    options: &ServeOptions,
) -> Result<(Vec<WatchedCertificate>, Option<NodeCertificate>), String> {
    let (certificates, keys) = (&options.tls_cert, &options.tls_key);
    if certificates.len() != keys.len() {
        return Err(format!(
            "--tls-cert is given {} times and --tls-key {} times; give one key for each certificate, in the same \
             order",
            certificates.len(),
            keys.len()
        ));
    }
    let (mut files, mut node, mut left_out) = (Vec::new(), None, Vec::new());
    for (place, (certificate, key)) in certificates.iter().zip(keys).enumerate() {
        let clients = options.tls_client_ca.clone().filter(|_| place == 0);
        let named = Files { certificate: certificate.clone(), key: key.clone(), clients };
        let contents = named.read()?;
        let mut watched = WatchedFiles::new(Ok(contents.clone()));
        let is_out_of_date = || {
            Identity::from_pem(&contents.certificate, &contents.key)
                .is_err_and(|error| error.is_about_time())
        };
        let identity = match named.identity(&contents, place) {
            Ok(identity) => Some(identity),
            Err(reason) if is_out_of_date() => {
                watched.try_again();
                left_out.push(reason);
                None
            }
            Err(reason) => return Err(reason),
        };
        node = Some(named.with_identity(identity, &contents, place, node.as_ref())?);
        files.push(WatchedCertificate { files: named, watched });
    }
    // An expired certificate must not take the other names down. Its file is tried again and reported.
    match left_out.first() {
        Some(reason) if left_out.len() == files.len() => Err(reason.clone()),
        _ => Ok((files, node)),
    }
}

impl Files {
    /// The certificate's path, for log messages.
    pub(super) fn path(&self) -> &Path {
        &self.certificate
    }

    pub(super) fn read(&self) -> Result<FileContents, String> {
        let read = flag_file::read;
        let clients = self.clients.as_ref().map(|path| read("--tls-client-ca", path));
        Ok(FileContents {
            certificate: read("--tls-cert", &self.certificate)?,
            key: read("--tls-key", &self.key)?,
            clients: clients.transpose()?,
        })
    }

    /// Parses the certificate and key in `contents`. Returns the node's certificates `before`, with
    /// the one at index `place` replaced by the parsed one.
    pub(super) fn understand(
        &self,
        contents: &FileContents,
        place: usize,
        before: Option<&NodeCertificate>,
    ) -> Result<NodeCertificate, String> {
        self.with_identity(Some(self.identity(contents, place)?), contents, place, before)
    }

    fn identity(&self, contents: &FileContents, place: usize) -> Result<Identity, String> {
        let identity = Identity::from_pem(&contents.certificate, &contents.key);
        let identity = identity.map_err(|error| match error.in_key() {
            true => format!("--tls-key {}: {error}", self.key.display()),
            false => format!("--tls-cert {}: {error}", self.certificate.display()),
        })?;
        if place > 0 && !identity.has_dns_name() {
            return Err(format!(
                "--tls-cert {}: the certificate has no DNS name (subjectAltName), by which clients \
                 select one of several",
                self.certificate.display()
            ));
        }
        Ok(identity)
    }

    fn with_identity(
        &self,
        identity: Option<Identity>,
        contents: &FileContents,
        place: usize,
        before: Option<&NodeCertificate>,
    ) -> Result<NodeCertificate, String> {
        let mut node = match before {
            Some(before) if place > 0 || before.has_clients(contents) => before.clone(),
            _ => NodeCertificate {
                identities: before.map_or_else(Vec::new, |before| before.identities.clone()),
                clients: self.authorities(contents)?,
                http: Tickets::new()?,
                resp: Tickets::new()?,
            },
        };
        match node.identities.get_mut(place) {
            Some(old) => *old = identity,
            None => node.identities.push(identity),
        }
        Ok(node)
    }

    fn authorities(&self, contents: &FileContents) -> Result<Option<Authorities>, String> {
        let clients = contents.clients.as_ref().map(|pem| {
            let path = self.clients.as_deref().unwrap_or(Path::new(""));
            let roots = tls::ClientAuthorities::from_pem(pem);
            let roots =
                roots.map_err(|reason| format!("--tls-client-ca {}: {reason}", path.display()));
            roots.map(|roots| (pem.clone(), roots))
        });
        clients.transpose()
    }
}

impl NodeCertificate {
    /// Returns the expiry time of the `--tls-cert` certificate at index `place`; 0 if it is not in
    /// use.
    pub(super) fn expiry(&self, place: usize) -> u64 {
        self.identities[place].as_ref().map_or(0, |identity| identity.chain_expiry())
    }

    /// When the first CA of `--tls-client-ca` expires.
    pub(super) fn client_ca_expiry(&self) -> Option<u64> {
        self.clients.as_ref().map(|(_, authorities)| authorities.expiry())
    }

    fn has_clients(&self, contents: &FileContents) -> bool {
        self.clients.as_ref().map(|(pem, _)| pem) == contents.clients.as_ref()
    }

    pub(super) fn certificates(&self) -> Certificates {
        Certificates::by_own_names(self.identities.iter().flatten())
    }

    /// Builds the TLS configuration that offers `certificates` to HTTP clients.
    pub(super) fn http(
        &self,
        certificates: Certificates,
    ) -> Result<Arc<tls::ServerConfigs>, String> {
        self.config(certificates, InnerProtocol::Http, self.http.clone(), false)
    }

    /// The TLS configuration for Redis clients.
    pub(super) fn resp(&self) -> Result<Arc<tls::ServerConfigs>, String> {
        self.config(self.certificates(), InnerProtocol::Redis, self.resp.clone(), false)
    }

    /// The TLS configuration of the admin port. Client certificates are optional, since a token
    /// also authenticates.
    pub(super) fn admin(&self) -> Result<Arc<tls::ServerConfig>, String> {
        let configs =
            self.config(self.certificates(), InnerProtocol::Http, Tickets::new()?, true)?;
        // The admin server speaks no HTTP/2.
        let mut config = tls::ServerConfig::clone(configs.any());
        config.alpn_protocols.retain(|protocol| protocol != b"h2");
        Ok(Arc::new(config))
    }

    fn config(
        &self,
        certificates: Certificates,
        within: InnerProtocol,
        tickets: Tickets,
        is_client_auth_optional: bool,
    ) -> Result<Arc<tls::ServerConfigs>, String> {
        tls::server_config(ServerOptions {
            certificates,
            clients: self.clients.as_ref().map(|(_, roots)| roots.clone()),
            is_client_auth_optional,
            within,
            tickets,
        })
    }
}
