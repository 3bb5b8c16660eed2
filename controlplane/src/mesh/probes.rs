//! Probes and lifecycle hooks that a sidecar runs in place of the kubelet.
//!
//! The kubelet has no identity, and its TCP connections end at the sidecar. The webhook therefore
//! points such probes at `/probes/ID` on the admin port. IDs are random, so that other pods cannot
//! trigger a hook. Only the outcome is returned, never the program's response.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, Path, State};
use axum::serve::IncomingStream;
use hyper::header::{HOST, LOCATION};
use hyper::{HeaderMap, Request, StatusCode, Uri};
use net::http_client::{Connection, HttpError};
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

/// The environment variable with the [`ProbeTable`] of a sidecar, in JSON.
pub const PROBES_VARIABLE: &str = "CORELANE_PROBES";
/// Maximum number of redirects that a probe follows, the same as in the kubelet.
const MAX_REDIRECTS: usize = 10;

/// The probes of a pod by their IDs.
pub type ProbeTable = BTreeMap<String, ProbeTarget>;

/// Runs a pod's probes on behalf of the kubelet. Holds their original targets and TLS settings.
#[derive(Debug)]
pub struct Prober {
    /// The probes by their IDs.
    pub table: ProbeTable,
    /// The TLS settings of HTTPS probes. Like the kubelet's, they must accept any certificate.
    pub tls: Arc<ClientConfig>,
}

/// The original target of a probe or hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProbeTarget {
    /// The application port that the probe or hook connects to.
    pub port: u16,
    /// Path and query of a GET request; `None` for a TCP probe.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Whether the request uses TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_https: bool,
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Transport(#[from] HttpError),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error("the program has responded with {0}")]
    Status(StatusCode),
    #[error("more than {MAX_REDIRECTS} redirects")]
    Redirects,
}

/// The local address of the kubelet's connection to the admin port, from which the sidecar learns
/// the pod's IP address.
#[derive(Clone, Copy)]
pub(super) struct LocalAddress(Option<SocketAddr>);

impl Connected<IncomingStream<'_, TcpListener>> for LocalAddress {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        Self(stream.io().local_addr().ok())
    }
}

/// Handles `GET /probes/ID`. The kubelet's timeout closes the connection, which cancels the probe.
pub(super) async fn respond(
    State(prober): State<Arc<Prober>>,
    ConnectInfo(LocalAddress(local)): ConnectInfo<LocalAddress>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> (StatusCode, String) {
    let Some((target, local)) = prober.table.get(&id).zip(local) else {
        return (StatusCode::NOT_FOUND, "no such probe\n".into());
    };
    match target.clone().run(local, headers, &prober.tls).await {
        Ok(()) => (StatusCode::OK, "ok\n".into()),
        Err(ProbeError::Status(status)) => (status, format!("port {}: {status}\n", target.port)),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("port {}: {error}\n", target.port)),
    }
}

impl ProbeTarget {
    /// Runs the probe. `headers` come from the kubelet's request and include the probe's
    /// `httpHeaders`.
    async fn run(
        mut self,
        local: SocketAddr,
        mut headers: HeaderMap,
        tls: &Arc<ClientConfig>,
    ) -> Result<(), ProbeError> {
        let (ip, admin) = (local.ip().to_canonical(), local.to_string());
        let host = ip.to_string();
        let custom_host = headers.remove(HOST).filter(|host| host != &admin);
        for _ in 0..=MAX_REDIRECTS {
            let address = SocketAddr::new(ip, self.port);
            let connection = Connection::open(address).await?.with_title_case();
            let Some(path) = &self.path else { return Ok(()) };
            let request = match &custom_host {
                Some(host) => Request::get(path).header(HOST, host),
                None => Request::get(path).header(HOST, address.to_string()),
            };
            let mut request = request.body(Default::default())?;
            request.headers_mut().extend(headers.clone());
            let tls = self.is_https.then(|| (tls.clone(), &*host));
            let response = connection.send(tls, request).await?;
            let status = response.status();
            if status.as_u16() >= 400 {
                return Err(ProbeError::Status(status));
            }
            let location = response.headers().get(LOCATION).filter(|_| status.is_redirection());
            match location.and_then(|it| self.redirected(it.to_str().ok()?, &host)) {
                Some(next) => self = next,
                None => return Ok(()),
            }
        }
        Err(ProbeError::Redirects)
    }

    /// The target of a redirect within the pod. The kubelet counts other redirects as a success.
    fn redirected(&self, location: &str, host: &str) -> Option<Self> {
        if !location.starts_with("http://") && !location.starts_with("https://") {
            let base = self.path.as_deref()?.split('?').next()?;
            let path = match location.as_bytes() {
                [b'/', b'/', ..] => return None,
                [b'/', ..] => location.into(),
                _ => format!("{}/{location}", base.rsplit_once('/')?.0),
            };
            return Some(Self { path: Some(path), ..*self });
        }
        let uri: Uri = location.parse().ok()?;
        let is_https = uri.scheme_str() == Some("https");
        (uri.host()?.trim_matches(['[', ']']) == host).then(|| Self {
            port: uri.port_u16().unwrap_or(if is_https { 443 } else { 80 }),
            path: Some(uri.path_and_query().map_or("/", |it| it.as_str()).into()),
            is_https,
        })
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;
    use rustls::RootCertStore;

    use super::*;
    use net::http_client::tls_builder;

    #[test]
    fn a_probe_has_the_outcome_that_the_kubelet_would_get() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let check_headers = async move |headers: HeaderMap| {
                let is_expected = headers[HOST] == address.to_string() && headers["x-key"] == "1";
                if is_expected { StatusCode::OK } else { StatusCode::BAD_REQUEST }
            };
            let program = Router::new()
                .route("/ok", get(check_headers))
                .route("/to-ok", get(async || Redirect::to("ok")))
                .route("/to-missing", get(async || Redirect::to("/missing")))
                .route("/away", get(async || Redirect::to("http://example.invalid/")))
                .route("/loop", get(async || Redirect::to("/loop")));
            tokio::spawn(axum::serve(listener, program).into_future());
            // A socket that is bound but does not listen keeps its port closed.
            let closed = tokio::net::TcpSocket::new_v4().unwrap();
            closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let admin = SocketAddr::from(([127, 0, 0, 1], 15_020));
            let tls = Arc::new(tls_builder(Arc::new(RootCertStore::empty())).with_no_client_auth());
            let mut headers = HeaderMap::new();
            headers.insert(HOST, admin.to_string().parse().unwrap());
            headers.insert("x-key", "1".parse().unwrap());
            for (port, path, passes) in [
                (address.port(), None, true),
                (closed.local_addr().unwrap().port(), None, false),
                (address.port(), Some("/ok"), true),
                (address.port(), Some("/missing"), false),
                (address.port(), Some("/to-ok"), true),
                (address.port(), Some("/to-missing"), false),
                (address.port(), Some("/away"), true),
                (address.port(), Some("/loop"), false),
            ] {
                let target = ProbeTarget { port, path: path.map(String::from), is_https: false };
                let outcome = target.run(admin, headers.clone(), &tls).await;
                assert_eq!(outcome.is_ok(), passes, "{path:?}: {outcome:?}");
            }
        });
    }
}
