//! Runs the attempt of an HTTP job.

use std::fmt::Display;
use std::net::SocketAddr;

use documents::schedule::{HttpSpec, Target};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use net::http_client::{Connection, tls_builder};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Context;
use super::output::Output;
use crate::notifications::retry_after;
use crate::protocol::{Assignment, AttemptResult, HTTP_TIMEOUT};
use crate::state::Ending;

/// Sends an HTTP job's request and reads the response.
pub(super) async fn run(
    assignment: &Assignment,
    http: &HttpSpec,
    context: &Context,
    stopped: oneshot::Receiver<()>,
    output: &mut Output,
) -> AttemptResult {
    let limit = assignment.timeout.unwrap_or(HTTP_TIMEOUT);
    let (ending, detail) = tokio::select! {
        answered = timeout(limit, exchange(assignment, http, context, output)) => match answered {
            Ok(Ok(result)) => return result,
            Ok(Err(reason)) => (Ending::Failed, reason),
            Err(_) => (Ending::TimedOut, format!("longer than {limit:?}")),
        },
        _ = stopped => (Ending::Cancelled, String::new()),
    };
    AttemptResult::new(assignment.token, ending, detail)
}

async fn exchange(
    assignment: &Assignment,
    http: &HttpSpec,
    context: &Context,
    output: &mut Output,
) -> Result<AttemptResult, String> {
    let connection = connect(&http.url.target, http.url.is_tls, context).await?;
    let server = match connection.is_tunnel() {
        true => http.url.authority.clone(),
        false => connection.peer().map_or_else(|error| error.to_string(), |at| at.to_string()),
    };
    let failed = |reason: &dyn Display| format!("{server}: {reason}");
    let roots =
        http.url.is_tls.then(&*context.trusted).transpose().map_err(|reason| failed(&reason))?;
    let tls = roots.map(|roots| (tls_builder(roots).with_no_client_auth().into(), http.url.host()));
    let request = request(assignment, http).map_err(|error| failed(&error))?;
    let response = connection.send(tls, request).await.map_err(|error| failed(&error))?;
    let status = response.status();
    let retry_after = assignment
        .task
        .as_ref()
        .and_then(|_| retry_after(response.headers(), jiff::Timestamp::now()));
    output.write(format!("{:?} {status}\n", response.version()).as_bytes());
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| failed(&error))?;
        frame.data_ref().into_iter().for_each(|data| output.write(data));
    }
    let ending = if status.is_success() { Ending::Succeeded } else { Ending::Failed };
    Ok(AttemptResult {
        retry_after,
        ..AttemptResult::new(assignment.token, ending, format!("answered {status}"))
    })
}

async fn connect(target: &Target, is_tls: bool, context: &Context) -> Result<Connection, String> {
    let address = match target {
        Target::Name(name, port) => {
            let connected = Connection::open_url(name, *port, is_tls).await;
            return connected.map_err(|error| format!("{name}: {error}"));
        }
        Target::Address(address) => {
            let connected =
                Connection::open_url(&address.ip().to_string(), address.port(), is_tls).await;
            return connected.map_err(|error| format!("{address}: {error}"));
        }
        Target::OwnPort(port) => own_port(*port, context)?,
    };
    Connection::open(address).await.map_err(|error| format!("{address}: {error}"))
}

fn request(
    assignment: &Assignment,
    http: &HttpSpec,
) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
    let mut request = Request::builder()
        .method(http.method.as_str())
        .uri(&http.url.path)
        .header("host", &http.url.authority)
        .header("user-agent", concat!("corelane/", env!("CARGO_PKG_VERSION")))
        .header("corelane-job", &*assignment.job)
        .header("corelane-scheduled", assignment.scheduled.to_string())
        .header("corelane-fencing-token", assignment.token.0);
    if let Some(part) = &assignment.part {
        request = request.header("corelane-item", &part.item);
    }
    if let Some(task) = &assignment.task {
        request = request.header("corelane-task-id", &task.id);
    }
    for (name, value) in http.headers.iter().chain(&assignment.secrets.headers) {
        request = request.header(name, value);
    }
    let body = assignment.task_body().map_or(&*http.body, |body| body);
    request.body(Full::new(Bytes::copy_from_slice(body.as_bytes())))
}

fn own_port(port: Option<u16>, context: &Context) -> Result<SocketAddr, String> {
    crate::job_state::lock(&context.own_listeners).address(port).map_err(|error| error.to_string())
}
