//! The JSON body of a notification.

use serde_json::{Value, json};

use super::{Incident, Notification};
use crate::schedule::JobEvent;

pub(super) fn payload(notification: &Notification) -> Value {
    let incident = &notification.incident;
    json!({
        "id": notification.id.to_string(),
        "event": incident.event,
        "job": incident.job,
        "run": incident.run,
        "item": incident.item,
        "scheduled": incident.scheduled.to_string(),
        "state": incident.ending,
        "cause": incident.cause,
        "output": incident.output,
        "text": chat_text(incident),
    })
}

/// The message that Slack-style receivers show.
fn chat_text(incident: &Incident) -> String {
    let Incident { event, job, run, item, cause, output, .. } = incident;
    let verb = match event {
        JobEvent::Failed => "failed",
        JobEvent::Overdue => "is overdue",
        JobEvent::Recovered => "has recovered",
    };
    let item = item.as_ref().map(|item| format!(", item {item}")).unwrap_or_default();
    let run = run.map(|run| format!(" (run {}{item})", run.0)).unwrap_or_default();
    let mut text = format!("Job {job} {verb}{run}: {cause}");
    if *event == JobEvent::Failed && !output.trim().is_empty() {
        // Backticks in the output would end the code block.
        text += &format!("\n```\n{}\n```", output.trim_end().replace('`', "'"));
    }
    // Slack reads these characters as links and mentions.
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::RunId;

    #[test]
    fn output_stays_text_in_a_chat() {
        let incident = Incident {
            event: JobEvent::Failed,
            job: "ops/backup".into(),
            run: Some(RunId(7)),
            item: None,
            scheduled: jiff::Timestamp::UNIX_EPOCH,
            ending: None,
            cause: "exit status 1".into(),
            output: "``` <!channel> & co\n".into(),
        };
        assert_eq!(
            chat_text(&incident),
            "Job ops/backup failed (run 7): exit status 1\n```\n''' &lt;!channel&gt; &amp; co\n```"
        );
    }
}
