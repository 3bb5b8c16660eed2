//! Redirects probes and lifecycle hooks that cannot pass through a sidecar to its admin port.

use controlplane::mesh::{ADMIN_PORT, PortRanges, ProbeTable, ProbeTarget};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::{Value, json};

use super::inject::InjectError;
use crate::objects::{items, port_number, text};

const PROBES: [&str; 3] = ["/startupProbe", "/readinessProbe", "/livenessProbe"];
const HOOKS: [&str; 2] = ["/lifecycle/postStart", "/lifecycle/preStop"];
/// The characters that the kubelet percent-encodes in the path of an HTTP probe.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// Rewrites the probes of one pod.
pub(super) struct ProbeRewriter<'a> {
    /// Whether plain HTTP probes are rewritten, too. Otherwise the sidecar exempts their paths from
    /// its policies.
    pub(super) includes_http: bool,
    pub(super) skipped_ports: &'a PortRanges,
    /// The original targets of the rewritten probes.
    pub(super) table: ProbeTable,
}

impl ProbeRewriter<'_> {
    pub(super) fn rewrite(&mut self, container: &mut Value) -> Result<(), InjectError> {
        let ports = container["ports"].clone();
        for pointer in PROBES.into_iter().chain(HOOKS) {
            let Some(handler) = container.pointer_mut(pointer) else { continue };
            let Some(target) = self.target(handler, &ports, HOOKS.contains(&pointer)) else {
                continue;
            };
            let id = random_id()?;
            let mut request = json!({"path": format!("/probes/{id}"), "port": ADMIN_PORT});
            if let Some(headers) = handler["httpGet"].get("httpHeaders") {
                request["httpHeaders"] = headers.clone();
            }
            handler.as_object_mut().and_then(|fields| fields.remove("tcpSocket"));
            handler["httpGet"] = request;
            self.table.insert(id, target);
        }
        Ok(())
    }

    /// The original target of a probe or lifecycle hook, or `None` if it need not be redirected to
    /// the sidecar's admin port.
    fn target(&self, handler: &Value, ports: &Value, is_hook: bool) -> Option<ProbeTarget> {
        let (http, is_https) = (handler.get("httpGet"), handler["httpGet"]["scheme"] == "HTTPS");
        let action = match http {
            Some(request) => (is_hook || is_https || self.includes_http).then_some(request),
            None => handler.get("tcpSocket").filter(|_| !is_hook),
        }?;
        let named = || items(ports).find(|it| it["name"] == action["port"]);
        let port = port_number(&action["port"])
            .or_else(|| port_number(&named()?["containerPort"]))
            .or_else(|| text(&action["port"]).parse().ok())?;
        let path = http.map(|request| {
            let path = text(&request["path"]).split('#').next().unwrap_or_default();
            format!("/{}", utf8_percent_encode(path.strip_prefix('/').unwrap_or(path), ESCAPED))
        });
        let is_intercepted = text(&action["host"]).is_empty()
            && port != ADMIN_PORT
            && !self.skipped_ports.contains(port);
        is_intercepted.then_some(ProbeTarget { port, path, is_https })
    }
}

fn random_id() -> Result<String, InjectError> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| InjectError::Random)?;
    Ok(hex::encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The original targets of the container's rewritten probes.
    fn rewritten(container: &mut Value, includes_http: bool) -> Vec<ProbeTarget> {
        let skipped_ports = &"25".parse().unwrap();
        let mut rewriter = ProbeRewriter { includes_http, skipped_ports, table: ProbeTable::new() };
        rewriter.rewrite(container).unwrap();
        let requests = PROBES.iter().chain(&HOOKS).filter_map(|it| container.pointer(it));
        let ids = requests.filter_map(|it| text(&it["httpGet"]["path"]).strip_prefix("/probes/"));
        ids.map(|id| rewriter.table[id].clone()).collect()
    }

    fn target(port: u16, path: Option<&str>, is_https: bool) -> ProbeTarget {
        ProbeTarget { port, path: path.map(String::from), is_https }
    }

    #[test]
    fn probes_that_cannot_pass_the_sidecar_are_rewritten() {
        let headers = json!([{"name": "X-Key", "value": "1"}]);
        let mut container = json!({
            "ports": [{"name": "db", "containerPort": 5432}],
            "startupProbe": {"tcpSocket": {"port": "db"}, "periodSeconds": 1},
            "readinessProbe": {"httpGet": {"port": 80, "path": "/ready"}},
            "livenessProbe": {"httpGet": {"port": 443, "scheme": "HTTPS", "httpHeaders": headers}},
            "lifecycle": {"preStop": {"httpGet": {"port": 80, "path": "stop?in=1 s"}}},
        });
        let expected = [
            target(5432, None, false),
            target(443, Some("/"), true),
            target(80, Some("/stop?in=1%20s"), false),
        ];
        assert_eq!(rewritten(&mut container, false), expected);
        assert_eq!(container["startupProbe"]["periodSeconds"], 1);
        assert_eq!(container["startupProbe"].get("tcpSocket"), None);
        assert_eq!(container["livenessProbe"]["httpGet"]["httpHeaders"], headers);
        assert_eq!(container["livenessProbe"]["httpGet"].get("scheme"), None);
    }

    #[test]
    fn skipped_ports_and_other_hosts_are_left_alone() {
        let mut container = json!({
            "startupProbe": {"tcpSocket": {"port": 25}},
            "readinessProbe": {"httpGet": {"port": 80, "path": "/ready"}},
            "livenessProbe": {"tcpSocket": {"port": 80, "host": "db"}},
        });
        assert_eq!(rewritten(&mut container, true), [target(80, Some("/ready"), false)]);
    }
}
