//! The certificates of `--tls-cert`, and who vouches for clients by `--tls-client-ca`.
//!
//! Each pair of files is read for itself, so that a broken one keeps no other from being renewed.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dataplane::tls::{self, Certificates, Identity, InnerProtocol, ServerOptions, Tickets};

use crate::cli::args::ServeOptions;
use crate::node::flag_file::{self, WatchedFiles};

/// A certificate and its key; with the first one the file of `--tls-client-ca`, too.
#[derive(Clone)]
pub(super) struct Files {
    certificate: PathBuf,
    key: PathBuf,
    clients: Option<PathBuf>,
}

/// What is in the files.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct FileContents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    clients: Option<Vec<u8>>,
}

/// Files of a certificate, and what was in them last.
pub(super) struct WatchedCertificate {
    pub(super) files: Files,
    pub(super) watched: WatchedFiles<FileContents>,
}

/// Who vouches for clients, and the PEM that says so.
type Authorities = (Vec<u8>, Arc<tls::RootCertStore>);

/// What the flags stand for.
#[derive(Clone)]
pub(super) struct NodeCertificate {
    /// The certificates in the order of the flags; the first is the default. `None` for one that
    /// has not been valid since the start.
    identities: Vec<Option<Identity>>,
    /// Where clients need a certificate.
    clients: Option<Authorities>,
    /// A session says what has been checked of its client, so that these go with `clients`.
    http: Tickets,
    resp: Tickets,
}

/// Reads all files that the flags name, if they do.
///
/// # Errors
/// One line that says which file is wrong, and why.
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
            Err(why) if is_out_of_date() => {
                watched.try_again();
                left_out.push(why);
                None
            }
            Err(why) => return Err(why),
        };
        node = Some(named.with_identity(identity, &contents, place, node.as_ref())?);
        files.push(WatchedCertificate { files: named, watched });
    }
    // An expired certificate must not take the other names down. Its file is tried again and reported.
    match left_out.first() {
        Some(why) if left_out.len() == files.len() => Err(why.clone()),
        _ => Ok((files, node)),
    }
}

impl Files {
    /// The certificate's, as the log names it.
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

    /// Checks what has been read, and gives it its place. `before` is what is in use.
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
            let roots = tls::authorities(pem);
            let roots = roots.map_err(|why| format!("--tls-client-ca {}: {why}", path.display()));
            roots.map(|roots| (pem.clone(), roots))
        });
        clients.transpose()
    }
}

impl NodeCertificate {
    /// When the certificate of the flag at `place` expires; 0 if it is not in use.
    pub(super) fn expiry(&self, place: usize) -> u64 {
        self.identities[place].as_ref().map_or(0, |identity| identity.validity().not_after)
    }

    fn has_clients(&self, contents: &FileContents) -> bool {
        self.clients.as_ref().map(|(pem, _)| pem) == contents.clients.as_ref()
    }

    /// For clients of HTTP.
    pub(super) fn http(&self) -> Result<Arc<tls::ServerConfigs>, String> {
        self.config(InnerProtocol::Http, self.http.clone(), false)
    }

    /// For those of the Redis server.
    pub(super) fn resp(&self) -> Result<Arc<tls::ServerConfigs>, String> {
        self.config(InnerProtocol::Redis, self.resp.clone(), false)
    }

    /// On the admin port a certificate is one way to say who one is, and a token the other.
    pub(super) fn admin(&self) -> Result<Arc<tls::ServerConfig>, String> {
        let configs = self.config(InnerProtocol::Http, Tickets::new()?, true)?;
        // The admin server speaks no HTTP/2.
        let mut config = tls::ServerConfig::clone(configs.any());
        config.alpn_protocols.retain(|protocol| protocol != b"h2");
        Ok(Arc::new(config))
    }

    fn config(
        &self,
        within: InnerProtocol,
        tickets: Tickets,
        clients_may_have_none: bool,
    ) -> Result<Arc<tls::ServerConfigs>, String> {
        tls::server_config(ServerOptions {
            certificates: Certificates::by_own_names(self.identities.iter().flatten()),
            clients: self.clients.as_ref().map(|(_, roots)| roots.clone()),
            clients_may_have_none,
            within,
            tickets,
        })
    }
}
