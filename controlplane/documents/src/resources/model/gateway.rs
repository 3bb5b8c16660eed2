//! The parsed form of a Gateway document.

use std::path::PathBuf;

use routing::config::Protocol;

use super::{Id, ModelReader, Spanned, named};
use crate::resources::tree::Node;

/// A Gateway: a set of listeners.
#[derive(Clone, Debug)]
pub struct Gateway {
    /// The Gateway's namespace and name.
    pub id: Id,
    /// The listeners, in document order.
    pub listeners: Vec<GatewayListener>,
    /// Whether the Gateway's listeners are valid, so that references to them from other documents
    /// can be checked.
    pub is_target: bool,
}

/// One listener of a Gateway.
#[derive(Clone, Debug)]
pub struct GatewayListener {
    /// The listener's name, unique within the Gateway.
    pub name: String,
    /// Port to listen on.
    pub port: Spanned<u16>,
    /// The listener's application protocol, HTTP or TCP. It runs inside TLS if the listener has a
    /// certificate.
    pub protocol: Protocol,
    /// Hostname to match; `None` for any.
    pub hostname: Option<String>,
    /// Server certificate, if the listener terminates TLS.
    pub certificate: Option<CertificateRef>,
    /// Whether the listener routes by the server name without terminating TLS.
    pub is_passthrough: bool,
    /// Name of the ConfigMap with the client CAs, if clients need a certificate.
    pub clients: Option<Spanned<String>>,
    /// Whether routes of other namespaces may attach.
    pub all_namespaces: bool,
}

/// A listener's reference to a TLS Secret, or to certificate files.
#[derive(Clone, Debug)]
pub struct CertificateRef {
    /// The path of this reference's field in the Gateway document, for error messages.
    pub path: String,
    /// Namespace of the Secret; `None` for the Gateway's own.
    pub namespace: Option<String>,
    /// The name of the TLS Secret, or the path in `certFile` if the reference is to files.
    pub name: Spanned<String>,
    /// The certificate and key files, if the reference has a `certFile`.
    pub files: Option<CertificateFiles>,
}

/// The `certFile` and `keyFile` of a listener. Each node reads them itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CertificateFiles {
    /// The certificate chain in PEM.
    pub certificate: PathBuf,
    /// The private key in PEM.
    pub key: PathBuf,
}

fn is_passthrough(listener: &Node) -> bool {
    listener.get("tls").and_then(|tls| tls.get("mode")?.text()) == Some("Passthrough")
}

/// The certificate of a listener with TLS.
fn certificate(n: usize, listener: &Node, reader: &mut ModelReader<'_>) -> Option<CertificateRef> {
    let path = format!("spec.listeners[{n}].tls");
    let protocol = listener.get("protocol").and_then(Node::text);
    let tls = match (protocol, listener.get("tls")) {
        (Some("TLS"), Some(_)) if is_passthrough(listener) => return None,
        (Some("HTTPS"), Some(tls)) if is_passthrough(listener) => {
            reader.error(tls.at, format!("{path}.mode: Passthrough needs protocol: TLS"));
            return None;
        }
        (Some("HTTPS" | "TLS"), Some(tls)) if tls.get("certificateRefs").is_none() => {
            if !super::is_misspelt(tls, "certificateRefs") {
                reader.error(
                    tls.at,
                    format!("{path}.certificateRefs is required with mode: Terminate"),
                );
            }
            return None;
        }
        (Some("HTTPS" | "TLS"), Some(tls)) => tls,
        (Some(protocol @ ("HTTPS" | "TLS")), None) => {
            reader.error(listener.at, format!("{path} is required with protocol: {protocol}"));
            return None;
        }
        (Some("TCP"), Some(tls)) => {
            let text = "protocol: TCP forwards the bytes unchanged; use protocol: TLS";
            reader.error(tls.at, format!("{path}: {text}"));
            return None;
        }
        (_, Some(tls)) => {
            let text = "protocol: HTTP does not use TLS; use protocol: HTTPS";
            reader.error(tls.at, format!("{path}: {text}"));
            return None;
        }
        (_, None) => return None,
    };
    let references = tls.get("certificateRefs").map_or(&[][..], Node::items);
    if let [_, second, ..] = references {
        let text =
            format!("{path}.certificateRefs[1]: one certificate for each listener; add another");
        reader.error(second.at, text + " listener with its hostname");
    }
    let first = references.first()?;
    let path = format!("{path}.certificateRefs[0]");
    match (first.get("certFile"), first.get("keyFile")) {
        (None, None) => {}
        (Some(_), Some(key)) => {
            let (name, key) = (reader.text(first, "certFile")?, key.text()?.into());
            let files = Some(CertificateFiles { certificate: (&name.value).into(), key });
            return Some(CertificateRef { path, namespace: None, name, files });
        }
        _ => reader.error(first.at, format!("{path}: expected both certFile and keyFile")),
    }
    let name = reader.text(first, "name")?;
    let namespace = reader.text(first, "namespace").map(|namespace| namespace.value);
    Some(CertificateRef { path: format!("{path}.name"), namespace, name, files: None })
}

/// Reads the name of the ConfigMap with the CAs that verify client certificates. `path` is the
/// field path of `validation`, for error messages.
fn client_authority(
    path: &str,
    validation: Option<&Node>,
    reader: &mut ModelReader<'_>,
) -> Option<Spanned<String>> {
    let references = validation?.get("caCertificateRefs")?;
    if let [_, second, ..] = references.items() {
        let text = format!("{path}.caCertificateRefs[1]: one ConfigMap, which may have several");
        reader.error(second.at, text);
    }
    reader.text(references.items().first()?, "name")
}

/// A Gateway's `spec.tls.frontend`: the names of the ConfigMaps with the CAs that verify client
/// certificates, as a default and per port.
#[derive(Default)]
struct FrontendTls {
    default: Option<Spanned<String>>,
    per_port: Vec<(u16, Option<Spanned<String>>)>,
}

impl FrontendTls {
    fn read(document: &Node, reader: &mut ModelReader<'_>) -> Option<Self> {
        let frontend = document.get("spec")?.get("tls")?.get("frontend")?;
        let validation = frontend.get("default").and_then(|it| it.get("validation"));
        let default = client_authority("spec.tls.frontend.default.validation", validation, reader);
        let items = frontend.get("perPort").map_or(&[][..], Node::items).iter().enumerate();
        let numbers =
            items.clone().filter_map(|(n, it)| Some((n, it, it.get("port")?.whole()?.to_string())));
        reader.ensure_unique("spec.tls.frontend.perPort", "port", numbers);
        let per_port = items.filter_map(|(n, item)| {
            let path = format!("spec.tls.frontend.perPort[{n}].tls.validation");
            let authority = client_authority(&path, item.get("tls")?.get("validation"), reader);
            Some((reader.port(item, "port")?.value, authority))
        });
        Some(Self { default, per_port: per_port.collect() })
    }

    fn of_listener(&self, listener: &Node, reader: &ModelReader<'_>) -> Option<Spanned<String>> {
        listener.get("protocol")?.text().filter(|protocol| *protocol == "HTTPS")?;
        let port = reader.port(listener, "port")?.value;
        let own = self.per_port.iter().find(|(number, _)| *number == port);
        own.map_or(&self.default, |(_, authority)| authority).clone()
    }
}

fn protocol(listener: &Node) -> Protocol {
    match listener.get("protocol").and_then(Node::text) {
        Some("TCP" | "TLS") => Protocol::Tcp,
        _ => Protocol::Http,
    }
}

pub(super) fn read(id: Id, document: &Node, reader: &mut ModelReader<'_>) -> Gateway {
    let listeners = document.get("spec").and_then(|spec| spec.get("listeners"));
    let listeners = listeners.map_or(&[][..], Node::items);
    reader.ensure_unique("spec.listeners", "name", named(listeners, "name"));
    let listener = |node: &Node| {
        let from = node.get("allowedRoutes")?.get("namespaces")?.get("from")?.text();
        Some(from == Some("All"))
    };
    for (n, node) in listeners.iter().enumerate() {
        let kinds = node.get("allowedRoutes").and_then(|allowed| allowed.get("kinds"));
        let kinds: Vec<_> = kinds.map_or(&[][..], Node::items).iter().collect();
        let own = if protocol(node) == Protocol::Tcp { "TCPRoute" } else { "HTTPRoute" };
        let is_own = |kind: &&Node| {
            let kind = kind.get("kind").and_then(Node::text);
            kind == Some(own)
                || matches!(
                    (own, kind),
                    ("HTTPRoute", Some("GRPCRoute")) | ("TCPRoute", Some("TLSRoute"))
                )
        };
        if let (Some(first), false) = (kinds.first(), kinds.iter().any(is_own)) {
            let path = format!("spec.listeners[{n}].allowedRoutes.kinds");
            reader.error(first.at, format!("{path}: expected {own}, which its protocol takes"));
        }
        let is_plain_tcp = node.get("protocol").and_then(Node::text) == Some("TCP");
        if let Some(hostname) = node.get("hostname").filter(|_| is_plain_tcp) {
            reader.error(hostname.at, format!("spec.listeners[{n}].hostname: TCP has no names"));
        }
    }
    let frontend = FrontendTls::read(document, reader).unwrap_or_default();
    let listeners = listeners.iter().enumerate().filter_map(|(n, node)| {
        let certificate = certificate(n, node, reader);
        let path = format!("spec.listeners[{n}].tls.frontendValidation");
        let validation = node.get("tls").and_then(|tls| tls.get("frontendValidation"));
        let clients = client_authority(&path, validation, reader)
            .or_else(|| frontend.of_listener(node, reader));
        Some(GatewayListener {
            is_passthrough: is_passthrough(node),
            certificate,
            clients,
            protocol: protocol(node),
            name: reader.text(node, "name")?.value,
            port: reader.port(node, "port")?,
            hostname: reader.text(node, "hostname").map(|hostname| hostname.value),
            all_namespaces: listener(node).unwrap_or(false),
        })
    });
    Gateway { id, listeners: listeners.collect(), is_target: true }
}
