//! A try that is an HTTP request.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::Place;
use super::output::Output;
use crate::jobs::protocol::Task;
use crate::jobs::state::Ending;
use crate::schedule::{HttpSpec, Target};

/// How long a server may take to accept a connection, all of its addresses together, and then to
/// agree on TLS.
const CONNECT: Duration = Duration::from_secs(5);
/// How long the whole exchange may take where the job does not say.
const LIMIT: Duration = Duration::from_secs(60);

/// Whom requests with TLS trust; or why nobody.
pub type Trusted = Arc<dyn Fn() -> Result<Arc<RootCertStore>, String> + Send + Sync>;

/// Sends it and reads the answer; how that ended, and what there is to say.
pub(super) async fn run(
    task: &Task,
    http: &HttpSpec,
    place: &Place,
    stopped: oneshot::Receiver<()>,
    output: &mut Output,
) -> (Ending, String) {
    let limit = task.timeout.unwrap_or(LIMIT);
    tokio::select! {
        answered = timeout(limit, exchange(task, http, place, output)) => match answered {
            Ok(Ok(answer)) => answer,
            Ok(Err(why)) => (Ending::Failed, why),
            Err(_) => (Ending::TimedOut, format!("longer than {limit:?}")),
        },
        _ = stopped => (Ending::Cancelled, String::new()),
    }
}

async fn exchange(
    task: &Task,
    http: &HttpSpec,
    place: &Place,
    output: &mut Output,
) -> Result<(Ending, String), String> {
    let stream = within("connection", connect(&http.url.target, place)).await?;
    let server = stream.peer_addr().map_or_else(|error| error.to_string(), |at| at.to_string());
    let answered = if http.url.is_secured {
        let stream = within("agreement on TLS", secure(stream, http.url.host(), place)).await;
        match stream {
            Ok(stream) => talk(stream, task, http, output).await,
            Err(why) => Err(why),
        }
    } else {
        talk(stream, task, http, output).await
    };
    answered.map_err(|why| format!("{server}: {why}"))
}

async fn within<T>(what: &str, done: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let late = |_| format!("no {what} within {CONNECT:?}");
    timeout(CONNECT, done).await.map_err(late)?
}

async fn connect(target: &Target, place: &Place) -> Result<TcpStream, String> {
    let failed = |to: &dyn Display, why: &dyn Display| format!("{to}: {why}");
    match target {
        Target::Name(name, port) => {
            let connected = TcpStream::connect((name.as_str(), *port)).await;
            connected.map_err(|error| failed(name, &error))
        }
        Target::Address(address) => {
            TcpStream::connect(address).await.map_err(|error| failed(address, &error))
        }
        Target::OwnPort(port) => {
            let address = own_port(*port, place)?;
            TcpStream::connect(address).await.map_err(|error| failed(&address, &error))
        }
    }
}

async fn secure(
    stream: TcpStream,
    host: &str,
    place: &Place,
) -> Result<impl AsyncRead + AsyncWrite + Unpin + Send + 'static, String> {
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let client = client.map_err(|error| error.to_string())?;
    let client = client.with_root_certificates((place.trusted)()?).with_no_client_auth();
    let connected = TlsConnector::from(Arc::new(client)).connect(name, stream).await;
    connected.map_err(|error| error.to_string())
}

/// Asks, and keeps what is answered.
async fn talk(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    task: &Task,
    http: &HttpSpec,
    output: &mut Output,
) -> Result<(Ending, String), String> {
    let text = |error: hyper::Error| error.to_string();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(text)?;
    let request = request(task, http).map_err(|error| error.to_string())?;
    let talk = async {
        let answer = sender.send_request(request).await.map_err(text)?;
        let status = answer.status();
        output.write(format!("{:?} {status}\n", answer.version()).as_bytes());
        let mut body = answer.into_body();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(text)?;
            frame.data_ref().into_iter().for_each(|data| output.write(data));
        }
        let ending = if status.is_success() { Ending::Succeeded } else { Ending::Failed };
        Ok((ending, format!("answered {status}")))
    };
    let mut talk = std::pin::pin!(talk);
    tokio::select! {
        answer = &mut talk => answer,
        // It ends before the answer has been read where that is short.
        _ = connection => talk.await,
    }
}

fn request(task: &Task, http: &HttpSpec) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
    let mut request = Request::builder()
        .method(http.method.as_str())
        .uri(&http.url.path)
        .header("host", &http.url.authority)
        .header("user-agent", concat!("corelane/", env!("CARGO_PKG_VERSION")))
        .header("corelane-job", &*task.job)
        .header("corelane-scheduled", task.scheduled.to_string())
        .header("corelane-fencing-token", task.token.0);
    if let Some(part) = &task.part {
        request = request.header("corelane-item", &part.item);
    }
    for (name, value) in &http.headers {
        request = request.header(name, value);
    }
    request.body(Full::new(Bytes::from(http.body.clone())))
}

fn own_port(port: Option<u16>, place: &Place) -> Result<SocketAddr, String> {
    let own = place.own_http.ok_or(
        "this node has no HTTP port of its own (--http), whose routes a name needs; `direct: true` \
         calls its server instead",
    )?;
    let ip = match own.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    Ok(SocketAddr::new(ip, port.unwrap_or(own.port())))
}
