//! Verifies a request that an Enqueue filter has submitted, and turns it into a task.

use jiff::Timestamp;
use jobs::{InvalidTask, NewTask};
use proxy::ProxyError;
use proxy::enqueue::Submission;
use routing::config::enqueue::IdSource;

use super::id::{json_field, task_id};

/// The task of a submission, or the error that its client gets.
pub(super) fn new_task(submission: Submission) -> Result<NewTask, ProxyError> {
    if !submission.is_authentic() {
        return Err(ProxyError::BadSignature);
    }

    let Submission { plan, consumer, id, headers, parameters, body, .. } = submission;
    let settings = &plan.settings;
    let body = String::from_utf8(body).map_err(|_| ProxyError::BodyNotText)?;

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
        Ok(_) => Ok(task),
        Err(InvalidTask::HeadersTooLarge) => Err(ProxyError::TaskHeadersTooLarge),
        Err(_) => Err(ProxyError::BadTaskValue),
    }
}
