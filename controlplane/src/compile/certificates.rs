//! Certificates of Gateways' listeners: which Secret each means.
//!
//! Owns the errors of such references. Whether a certificate does is for who serves it to say.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use routing::config::Protocol;

use crate::resources::model::{Gateway, GatewayListener, Id, Model, ReferenceGrant, Secret};
use crate::resources::{Diagnostic, Known, SourceLocation};

/// What a listener with TLS offers.
#[derive(Clone)]
pub struct ListenerCertificate {
    /// Where it listens.
    pub port: u16,
    /// What is spoken there within TLS.
    pub protocol: Protocol,
    /// For which names; without one, for all others.
    pub hostname: Option<String>,
    /// The certificate and those that vouch for it, in PEM.
    pub certificate: Vec<u8>,
    /// Its key, in PEM.
    pub key: Vec<u8>,
    /// The Secret that has both.
    pub secret: Id,
    /// Where the Secret is written.
    pub location: SourceLocation,
    /// Those who vouch for clients, in PEM, where these need a certificate; and where that is written.
    pub clients: Option<(String, SourceLocation)>,
}

impl fmt::Debug for ListenerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ListenerCertificate({}, {:?}, ***)", self.port, self.hostname)
    }
}

/// Those of all listeners, in the order of the files.
pub(crate) fn certificates(
    model: &Model,
    known: &Known,
    faults: &mut Vec<Diagnostic>,
) -> Vec<ListenerCertificate> {
    let mut all = Vec::new();
    let mut ports: HashMap<u16, Option<String>> = HashMap::new();
    for gateway in &model.gateways {
        for listener in &gateway.listeners {
            let Some(reference) = &listener.certificate else { continue };
            let own = &gateway.id.namespace;
            let namespace = reference.namespace.as_ref().unwrap_or(own).clone();
            let id = Id { namespace, name: reference.name.value.clone() };
            let secret = model.secrets.iter().find(|secret| secret.id == id).map(|it| &**it);
            let mut wrong = |text: String| {
                let path = &reference.path;
                faults.push(Diagnostic::new(&reference.name.location, format!("{path}: {text}")));
            };
            let is_granted = || {
                let allows =
                    |it: &Arc<ReferenceGrant>| it.allows(("Gateway", own), ("Secret", &id));
                model.grants.iter().any(allows)
            };
            if id.namespace != *own && !is_granted() {
                // What a grant says that cannot be read, nobody knows.
                if model.grants.len() == known.count("ReferenceGrant") {
                    wrong(format!(
                        "no ReferenceGrant of namespace {} lets a Gateway of {own} refer to Secret {}",
                        id.namespace, id.name
                    ));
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
            let mut wrong = |text: String| {
                let path = &reference.path;
                faults.push(Diagnostic::new(&reference.name.location, format!("{path}: {text}")));
            };
            match secret {
                Some(Secret { pair: Some((certificate, key)), location, .. }) => {
                    all.push(ListenerCertificate {
                        port: listener.port.value,
                        protocol: listener.protocol,
                        hostname: listener.hostname.clone(),
                        certificate: certificate.clone(),
                        key: key.clone(),
                        secret: id,
                        location: location.clone(),
                        clients,
                    });
                }
                Some(_) => wrong(format!("Secret {id} is not of type kubernetes.io/tls")),
                // One that is wrong itself has been told.
                None if known.has("Secret", &id) => {}
                None => wrong(format!("there is no Secret {id}{}", known.hint("Secret", &id))),
            }
        }
    }
    all
}

/// Who vouches for the clients of a listener, if they need a certificate; an error has been told.
fn clients(
    gateway: &Gateway,
    listener: &GatewayListener,
    model: &Model,
    known: &Known,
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
