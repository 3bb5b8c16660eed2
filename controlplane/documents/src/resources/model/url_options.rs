//! The fields of a `backendRef` that only a backend with a `url` has.

use super::ModelReader;
use super::filters::is_true;
use super::traffic_policy::connection_reuse;
use crate::resources::backend_url::{BackendUrl, Security};
use crate::resources::tree::Node;
use crate::resources::verification::{Fingerprint, Verification};

/// Applies the options of the `backendRef` at `path` to its `url`.
pub(super) fn read(path: &str, node: &Node, url: &mut BackendUrl, reader: &mut ModelReader<'_>) {
    url.reuse = connection_reuse(node.get("connectionReuse"));

    let Some(tls) = node.get("tls") else { return };
    if matches!(url.security, Security::Plain | Security::H2c) {
        return reader.error(tls.at, format!("{path}.tls: needs a url with https://"));
    }

    url.set_verification(verification(path, tls, reader));
}

fn verification(path: &str, tls: &Node, reader: &mut ModelReader<'_>) -> Verification {
    let pin = tls.get("certificateSHA256").and_then(Node::text);

    match (pin.map(str::parse::<Fingerprint>), is_true(tls, "insecureSkipVerify")) {
        (None, false) => {}
        (Some(Ok(fingerprint)), false) => return Verification::Pinned(fingerprint),
        (Some(Err(error)), false) => {
            reader.error(tls.at, format!("{path}.tls.certificateSHA256: {error}"));
        }
        (Some(_), true) => {
            reader.error(tls.at, format!("{path}.tls.insecureSkipVerify: not beside a pin"));
        }
        (None, true) => {
            let text = format!(
                "{path}.tls.insecureSkipVerify: anyone on the network path can pose as this \
                 backend; prefer certificateSHA256"
            );
            reader.warning(tls.at, text);
            return Verification::Skipped;
        }
    }

    Verification::Authorities
}

/// Reports these options in a `backendRef` that names a Service.
pub(super) fn reject(path: &str, node: &Node, reader: &mut ModelReader<'_>) {
    for (field, kind) in [("connectionReuse", "TrafficPolicy"), ("tls", "BackendTLSPolicy")] {
        if let Some(value) = node.get(field) {
            reader.error(value.at, format!("{path}.{field}: needs url; a Service has a {kind}"));
        }
    }
}
