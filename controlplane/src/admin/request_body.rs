//! Asks for room while the body of a request arrives, and for the copies that handling it makes.

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use base::room::{self, Need, STEP_BYTES};
use documents::resources::MAX_FILE;
use http_body_util::BodyExt;
use jobs::{MAX_TASK_REQUEST_BYTES, reserve_request};

use super::jobs::rejection;
use super::routes;

/// Size limit of a request other than for jobs. JSON escaping inflates files, and it may carry several.
pub(super) const MAX_CONTROL_BYTES: usize = 2 * MAX_FILE as usize;
/// The copies of such a body until its handler asks for room: unescaped, and parsed.
const CONTROL_COPIES: usize = 2;
const NO_ROOM: &str = "the node has no memory left for a request of this size; `corelane status --budgets` shows its use";

/// Rejects a long request with 429 if the node has no room for it. A short one always passes, so that
/// the tasks of a full node can be deleted.
pub(super) async fn ask_for_room(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();

    let bytes = match receive(body, MAX_TASK_REQUEST_BYTES).await {
        Ok(Some(bytes)) => bytes,
        Ok(None) => {
            jobs::TASK_MEMORY.count_refusal(None, None);
            return no_room();
        }
        Err(error) => {
            let message = format!("Failed to buffer the request body: {error}");
            return rejection(StatusCode::BAD_REQUEST, message);
        }
    };

    // The handler rejects an oversized body without copying it.
    let request_bytes = if bytes.len() > MAX_TASK_REQUEST_BYTES { 0 } else { bytes.len() };
    let Some(_reservation) = reserve_request(request_bytes) else { return no_room() };

    next.run(Request::from_parts(head, Body::from(bytes))).await
}

/// Like [`ask_for_room`], for a change of the control state. Its rejection is final, as that of
/// documents which do not fit.
pub(super) async fn ask_for_control_room(request: Request, next: Next) -> Response {
    let (head, body) = request.into_parts();
    let fits = |len: usize| {
        !(STEP_BYTES..=MAX_CONTROL_BYTES).contains(&len)
            || room::has(Need::Work, CONTROL_COPIES * len)
    };

    let refused = match receive(body, MAX_CONTROL_BYTES).await {
        Ok(Some(bytes)) if fits(bytes.len()) => {
            return next.run(Request::from_parts(head, Body::from(bytes))).await;
        }
        Ok(_) => routes::rejection(StatusCode::CONFLICT, NO_ROOM.into()),
        Err(error) => routes::rejection(StatusCode::BAD_REQUEST, format!("the body: {error}")),
    };
    routes::error_response(&refused)
}

/// Reads a body until it ends or exceeds the limit, which the handler reports. `None` if it does not fit.
async fn receive(mut body: Body, max_bytes: usize) -> Result<Option<Vec<u8>>, axum::Error> {
    let mut kept = Some(Vec::new());
    let mut len = 0;

    // The rest of a rejected body is read, too, so that the client gets the response and no reset.
    while len <= max_bytes
        && let Some(frame) = body.frame().await
    {
        let Ok(data) = frame?.into_data() else { continue };
        len += data.len();

        kept.take_if(|_| len >= STEP_BYTES && !room::has(Need::Work, len));
        if let Some(kept) = &mut kept {
            kept.extend_from_slice(&data);
        }
    }
    Ok(kept)
}

fn no_room() -> Response {
    rejection(StatusCode::TOO_MANY_REQUESTS, NO_ROOM.into())
}
