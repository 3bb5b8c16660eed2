//! Resolves the certificate references of Gateway listeners to Secrets.
//!
//! Reports broken references. The certificates themselves are validated by the code that serves
//! them.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use routing::config::Protocol;
use routing::config::access::ClientAuthId;

use crate::resources::model::{
    CertificateFiles, Gateway, GatewayListener, Id, Model, ReferenceGrant, Secret,
};
use crate::resources::{Diagnostic, DocumentIndex, SourceLocation};

/// Server certificate and client CAs of a TLS listener.
#[derive(Clone)]
pub struct ListenerCertificate {
    /// Port of the listener.
    pub port: u16,
    /// The protocol inside TLS.
    pub protocol: Protocol,
    /// SNI hostname; `None` for the default certificate.
    pub hostname: Option<String>,
    /// Certificate chain in PEM.
    pub certificate: Vec<u8>,
    /// Private key in PEM.
    pub key: Vec<u8>,
    /// Where the certificate and key come from.
    pub source: CertificateSource,
    /// Source location of the Secret, or of `certFile`.
    pub location: SourceLocation,
    /// Client CAs in PEM and their source location, if clients need a certificate.
    pub clients: Option<(String, SourceLocation)>,
}

/// The client certificate settings of one server name, which replace those of its port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostClientAuth {
    /// Port of the listener.
    pub port: u16,
    /// The server name, which may begin with `*.`. The most specific one applies.
    pub hostname: String,
    /// `None` exempts the name from the settings of a wildcard.
    pub ca: Option<ClientCa>,
}

/// The CAs that verify the clients of one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCa {
    /// The ID that the host's rules require of a connection.
    pub id: ClientAuthId,
    /// The CA certificates in PEM.
    pub pem: String,
    /// Whether clients without a certificate are admitted, too.
    pub is_optional: bool,
    /// Maximum number of intermediate certificates in a client's chain, if there is one.
    pub max_intermediates: Option<u8>,
}

/// The source of a listener's certificate and key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSource {
    /// The Secret with this name.
    Secret(Id),
    /// Files on the node. The certificate and key are empty until the node has read them.
    Files {
        /// The certificate and key paths given in the Gateway.
        paths: CertificateFiles,
        /// Why the node could not read the files.
        error: Option<String>,
    },
}

/// Displays the name of the Secret, or the path of the certificate.
impl fmt::Display for CertificateSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret(id) => id.fmt(f),
            Self::Files { paths, .. } => paths.certificate.display().fmt(f),
        }
    }
}

impl fmt::Debug for ListenerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ListenerCertificate({}, {:?}, ***)", self.port, self.hostname)
    }
}

/// Certificates of all listeners, in file order.
pub(crate) fn certificates(
    model: &Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> Vec<ListenerCertificate> {
    let mut all = Vec::new();
    let mut ports: HashMap<u16, Option<String>> = HashMap::new();
    let secrets: HashMap<&Id, &Secret> = model.secrets.iter().map(|it| (&it.id, &**it)).collect();

    for gateway in &model.gateways {
        for listener in &gateway.listeners {
            let Some(reference) = &listener.certificate else { continue };
            let own = &gateway.id.namespace;
            let namespace = reference.namespace.as_ref().unwrap_or(own).clone();
            let id = Id { namespace, name: reference.name.value.clone() };
            let secret = secrets.get(&id).copied();
            let fault = |text: String| {
                Diagnostic::new(&reference.name.location, format!("{}: {text}", reference.path))
            };
            let is_granted = || {
                let allows =
                    |it: &Arc<ReferenceGrant>| it.allows(("Gateway", own), ("Secret", &id));
                model.grants.iter().any(allows)
            };
            if id.namespace != *own && !is_granted() {
                // An unparsable grant might allow the reference.
                if model.grants.len() == known.count("ReferenceGrant") {
                    faults.push(fault(format!(
                        "no ReferenceGrant of namespace {} lets a Gateway of {own} refer to Secret {}",
                        id.namespace, id.name
                    )));
                }
                continue;
            }
            let Ok(clients) = clients(gateway, listener, model, known, faults) else { continue };
            let pem = clients.as_ref().map(|(pem, _)| pem.clone());
            if *ports.entry(listener.port.value).or_insert_with(|| pem.clone()) != pem {
                let text = format!(
                    "port {} has another listener with another frontendValidation: the same for all, or \
                     none",
                    listener.port.value
                );
                faults.push(Diagnostic::new(&listener.port.location, text));
                continue;
            }
            let ((certificate, key), source, location) = match (reference.files.clone(), secret) {
                (Some(paths), _) => {
                    let source = CertificateSource::Files { paths, error: None };
                    ((Vec::new(), Vec::new()), source, &reference.name.location)
                }
                (None, Some(Secret { pair: Some(pair), location, .. })) => {
                    (pair.clone(), CertificateSource::Secret(id), location)
                }
                (None, Some(_)) => {
                    faults.push(fault(format!("Secret {id} is not of type kubernetes.io/tls")));
                    continue;
                }
                // The Secret exists but is invalid, which is already reported.
                (None, None) if known.has("Secret", &id) => continue,
                (None, None) => {
                    let hint = known.hint("Secret", &id);
                    faults.push(fault(format!("there is no Secret {id}{hint}")));
                    continue;
                }
            };
            all.push(ListenerCertificate {
                port: listener.port.value,
                protocol: listener.protocol,
                hostname: listener.hostname.clone(),
                certificate,
                key,
                source,
                location: location.clone(),
                clients,
            });
        }
    }
    all
}

/// Resolves the client CAs of a listener, if it requires client certificates. `Err` means that the
/// error is already reported.
fn clients(
    gateway: &Gateway,
    listener: &GatewayListener,
    model: &Model,
    known: &DocumentIndex,
    faults: &mut Vec<Diagnostic>,
) -> Result<Option<(String, SourceLocation)>, ()> {
    let Some(name) = &listener.clients else { return Ok(None) };
    let id = Id { name: name.value.clone(), ..gateway.id.clone() };
    let text = match model.config_maps.iter().find(|map| map.id == id) {
        Some(map) => match &map.authorities {
            Some(pem) => return Ok(Some((pem.clone(), map.location.clone()))),
            None => format!("ConfigMap {id} has no ca.crt"),
        },
        None if known.has("ConfigMap", &id) => return Err(()),
        None => format!("there is no ConfigMap {id}{}", known.hint("ConfigMap", &id)),
    };
    let text = format!("listener {}: frontendValidation: {text}", listener.name);
    faults.push(Diagnostic::new(&name.location, text));
    Err(())
}
