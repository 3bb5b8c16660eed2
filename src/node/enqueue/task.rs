//! Verifies a request that an Enqueue filter has submitted, and turns it into a task.

use jiff::Timestamp;
use jobs::{InvalidTask, NewTask};
use proxy::ProxyError;
use proxy::enqueue::Submission;
use routing::config::enqueue::IdSource;

use super::id::{json_field, task_id};

/// The `type` of the request with which Slack tests an endpoint.
const URL_VERIFICATION: &str = "url_verification";
/// The field of the form with which Slack tests the certificate of a command's endpoint.
const SSL_CHECK: &str = "ssl_check=1";

/// The meaning of a valid submission.
pub(super) enum Verified {
    Task(NewTask),
    /// The sender tests the endpoint, and expects this text as the response.
    Challenge(String),
}

/// Checks a submission. An error is the one that its client gets.
pub(super) fn verify(submission: Submission) -> Result<Verified, ProxyError> {
    if !submission.is_authentic() {
        return Err(ProxyError::BadSignature);
    }

    let Submission { plan, consumer, id, headers, parameters, body, .. } = submission;
    let settings = &plan.settings;
    let body = String::from_utf8(body).map_err(|_| ProxyError::BodyNotText)?;

    if settings.is_for_slack()
        && let Some(text) = slack_challenge(&body)
    {
        return Ok(Verified::Challenge(text));
    }

    let id = settings.id.as_ref().map(|source| {
        let own = match source {
            IdSource::Template(_) => String::from_utf8(id).ok(),
            IdSource::JsonField(path) => json_field(&body, path),
        };
        own.and_then(|own| task_id(&consumer, &own)).ok_or(ProxyError::BadTaskId)
    });
    let delay = (settings.delay_ms > 0).then(|| format!("{}ms", settings.delay_ms));
    let mut task = NewTask { id: id.transpose()?, body: Some(body), delay, ..NewTask::default() };

    let text = |value: Vec<u8>| String::from_utf8(value).map_err(|_| ProxyError::BadTaskValue);
    for (name, value) in settings.headers.iter().zip(headers) {
        task.headers.extend(value.map(text).transpose()?.map(|value| (name.clone(), value)));
    }
    for ((name, _), value) in settings.parameters.iter().zip(parameters) {
        task.parameters.insert(name.clone(), text(value)?);
    }

    match task.check(Timestamp::now()) {
        Ok(_) => Ok(Verified::Task(task)),
        Err(InvalidTask::HeadersTooLarge) => Err(ProxyError::TaskHeadersTooLarge),
        Err(_) => Err(ProxyError::BadTaskValue),
    }
}

fn slack_challenge(body: &str) -> Option<String> {
    // A JSON body can have this text in a user's message.
    if !body.trim_start().starts_with('{') && body.split('&').any(|field| field == SSL_CHECK) {
        return Some(String::new());
    }

    let field = |name: &str| json_field(body, &[name.into()]);

    // The search spares ordinary events a further pass of the parser.
    let is_test = body.contains(URL_VERIFICATION) && field("type")? == URL_VERIFICATION;
    is_test.then(|| field("challenge")).flatten()
}
