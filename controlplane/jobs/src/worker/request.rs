//! Runs the attempt of an HTTP job.

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use documents::schedule::{HttpSpec, Target};
use hyper::Request;
use hyper::body::Bytes;
use net::http_client::{HttpError, is_shortage};
use net::http_pool::{BodyError, Origin, Resend, SendError};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::memory_share::{Allowance, SHORT_BODY_BYTES};
use super::output::Output;
use super::own_listeners::NoListener;
use super::{Context, shortage};
use crate::job_state::lock;
use crate::protocol::{Assignment, AttemptResult, HTTP_TIMEOUT};
use crate::state::Ending;

/// The time after the head of a response from which `job logs` shows its unfinished body.
const PUBLISH_DELAY: Duration = Duration::from_millis(100);

/// Why an attempt got no complete response. `server` is an address or a name.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    NoListener(#[from] NoListener),
    #[error("{server}: {cause}")]
    Invalid { server: String, cause: hyper::http::Error },
    #[error("{server}: {cause}")]
    Send { server: String, cause: HttpError },
    #[error("{server}: {cause}")]
    Body { server: String, cause: BodyError },
}

/// Sends an HTTP job's request and reads the response.
pub(super) async fn run(
    assignment: &Assignment,
    http: &HttpSpec,
    context: &Context,
    stopped: oneshot::Receiver<()>,
    output: &mut Output,
    allowance: &mut Allowance,
) -> AttemptResult {
    let limit = assignment.timeout.unwrap_or(HTTP_TIMEOUT);
    tokio::select! {
        result = exchange_within(limit, assignment, http, context, output, allowance) => result,
        _ = stopped => AttemptResult::new(assignment.token, Ending::Cancelled, ""),
    }
}

/// Makes the exchange. The wait for a local port or a descriptor does not count towards `limit`.
async fn exchange_within(
    limit: Duration,
    assignment: &Assignment,
    http: &HttpSpec,
    context: &Context,
    output: &mut Output,
    allowance: &mut Allowance,
) -> AttemptResult {
    let failure = |ending, detail: String| AttemptResult::new(assignment.token, ending, detail);
    loop {
        match timeout(limit, exchange(assignment, http, context, output, allowance)).await {
            Ok(Ok(result)) => return result,
            Ok(Err(RequestError::Send { cause: HttpError::Exhausted(error), .. })) => {
                shortage::wait(&error).await;
                // The output files of waiting attempts could take all descriptors, so this one ends.
                if is_shortage(&error) {
                    let result = failure(Ending::Unknown, error.to_string());
                    return AttemptResult { is_declined: true, ..result };
                }
            }
            Ok(Err(error)) => return failure(Ending::Failed, error.to_string()),
            Err(_) => return failure(Ending::TimedOut, format!("longer than {limit:?}")),
        }
    }
}

async fn exchange(
    assignment: &Assignment,
    http: &HttpSpec,
    context: &Context,
    output: &mut Output,
    allowance: &mut Allowance,
) -> Result<AttemptResult, RequestError> {
    let origin = origin(http, context)?;
    let server = |peer: Option<SocketAddr>| {
        let own = || Some(SocketAddr::new(origin.host.parse().ok()?, origin.port));
        peer.or_else(own).map_or_else(|| origin.host.clone(), |address| address.to_string())
    };

    let request = || {
        request(assignment, http)
            .map_err(|cause| RequestError::Invalid { server: server(None), cause })
    };
    let resend = if assignment.may_resend { Resend::Once } else { Resend::Never };
    let mut sent = context.client.send(&origin, request()?, resend).await;

    // A handler on `localhost` may listen only on IPv6.
    if sent.as_ref().is_err_and(is_refused) && http.url.host().eq_ignore_ascii_case("localhost") {
        let origin = Origin { host: Ipv6Addr::LOCALHOST.to_string(), ..origin.clone() };
        let second = context.client.send(&origin, request()?, resend).await;
        if !second.as_ref().is_err_and(|error| error.peer.is_none()) {
            sent = second;
        }
    }

    let mut response = match sent {
        Ok(response) => response,
        Err(SendError { peer, cause }) => {
            return Err(RequestError::Send { server: server(peer), cause });
        }
    };

    let status = response.head.status;
    let retry_after = assignment.task.as_ref().and_then(|_| response.retry_after());
    output.write(format!("{:?} {status}\n", response.head.version).as_bytes());

    let peer = response.peer;
    let incomplete = |cause| RequestError::Body { server: server(peer), cause };
    let mut publish = pin!(sleep(PUBLISH_DELAY));
    let mut is_published = false;
    let mut body_bytes = 0;
    let mut left_out = 0;
    loop {
        tokio::select! {
            chunk = response.chunk() => {
                let Some(chunk) = chunk.map_err(incomplete)? else { break };

                body_bytes += chunk.len();
                let is_stored = body_bytes <= SHORT_BODY_BYTES
                    || left_out == 0 && allowance.extend(chunk.len()).await && output.has_room().await;

                if is_stored { output.write(&chunk) } else { left_out += chunk.len() }
            }
            () = &mut publish, if !is_published => {
                output.publish();
                is_published = true;
            }
        }
    }

    if left_out > 0 {
        output.note_lack_of_memory(left_out);
    }

    let ending = if status.is_success() { Ending::Succeeded } else { Ending::Failed };
    Ok(AttemptResult {
        retry_after,
        status: (ending == Ending::Failed).then_some(status.as_u16()),
        ..AttemptResult::new(assignment.token, ending, format!("answered {status}"))
    })
}

fn is_refused(error: &SendError) -> bool {
    matches!(&error.cause, HttpError::Io(cause) if cause.kind() == ErrorKind::ConnectionRefused)
}

fn origin(http: &HttpSpec, context: &Context) -> Result<Origin, NoListener> {
    let of_address = |address: SocketAddr| (address.ip().to_string(), address.port());
    let (host, port) = match &http.url.target {
        Target::Name(name, port) => (name.clone(), *port),
        Target::Address(address) => of_address(*address),
        Target::OwnPort(port) => of_address(lock(&context.own_listeners).address(*port)?),
    };

    Ok(Origin { host, port, tls_name: http.url.is_tls.then(|| http.url.host().to_owned()) })
}

fn request(assignment: &Assignment, http: &HttpSpec) -> Result<Request<Bytes>, hyper::http::Error> {
    let mut request = Request::builder()
        .method(http.method.as_str())
        .uri(&http.url.path)
        .header("host", &http.url.authority)
        .header("corelane-job", &*assignment.job)
        .header("corelane-scheduled", assignment.scheduled.to_string())
        .header("corelane-fencing-token", assignment.token.0)
        .header("corelane-attempt", assignment.attempt);
    // Values from users are passed as bytes, since `http` takes only ASCII as a string.
    if let Some(date) = &assignment.date {
        request = request.header("corelane-scheduled-date", date.as_bytes());
    }
    if let Some(part) = &assignment.part {
        request = request.header("corelane-item", part.item.as_bytes());
    }
    if let Some(task) = &assignment.task {
        request = request.header("corelane-task-id", task.id.as_bytes());
        if let Some(name) = &task.name {
            request = request.header("corelane-task-name", name.as_bytes());
        }
    }
    for (name, value) in http.headers.iter().chain(&assignment.secrets.headers) {
        request = request.header(name, value.as_bytes());
    }
    let body = assignment.task_body().map_or(&*http.body, |body| body);
    request.body(Bytes::copy_from_slice(body.as_bytes()))
}
