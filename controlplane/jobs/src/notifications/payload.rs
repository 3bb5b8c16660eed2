//! The JSON body of a notification.

use documents::schedule::{JobEvent, MessageFormat};
use serde_json::{Value, json};

use super::{Incident, Notification};

/// Maximum length of a chat message. Discord rejects more than 2,000 UTF-16 code units, and a text
/// never has more UTF-16 code units than UTF-8 bytes.
const MAX_MESSAGE_BYTES: usize = 2_000;
/// Maximum length of a chat message's headline, which precedes the run's output.
const MAX_HEADLINE_BYTES: usize = 1_000;

/// Returns the replacement of a character that is special in a chat service.
type Escape = fn(char) -> Option<&'static str>;

pub(super) fn payload(notification: &Notification) -> Value {
    let incident = &notification.incident;
    // Without this, an `@everyone` in the output would notify a whole Discord server.
    let no_mentions = json!({"parse": []});
    match notification.options.format {
        MessageFormat::Json => with_details(
            incident,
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
                "text": slack_text(incident),
                "content": discord_text(incident),
                "allowed_mentions": no_mentions,
            }),
        ),
        MessageFormat::Slack => json!({"text": slack_text(incident)}),
        MessageFormat::Discord => {
            json!({"content": discord_text(incident), "allowed_mentions": no_mentions})
        }
        MessageFormat::Teams => adaptive_card(incident),
    }
}

fn with_details(incident: &Incident, mut body: Value) -> Value {
    if let (Value::Object(body), Value::Object(details)) = (&mut body, json!(incident.details)) {
        body.extend(details);
    }
    body
}

fn headline(incident: &Incident) -> String {
    let Incident { event, job, run, item, cause, .. } = incident;
    let verb = match event {
        JobEvent::Failed => "failed",
        JobEvent::Overdue => "is overdue",
        JobEvent::Recovered => "has recovered",
        JobEvent::Succeeded => "succeeded",
        JobEvent::NoSuccess => "has no recent success",
    };
    let item = item.as_ref().map(|item| format!(", item {item}")).unwrap_or_default();
    let run = run.map(|run| format!(" (run {}{item})", run.0)).unwrap_or_default();
    let mut line = format!("Job {job} {verb}{run}: {cause}");
    line.truncate(line.floor_char_boundary(MAX_HEADLINE_BYTES));
    line
}

/// The last `max_bytes` of the output of a failed run, if it has any.
fn shown_output(incident: &Incident, max_bytes: usize) -> Option<&str> {
    let output = incident.output.trim_end();
    let tail = &output[output.ceil_char_boundary(output.len().saturating_sub(max_bytes))..];
    (incident.event == JobEvent::Failed && !tail.is_empty()).then_some(tail)
}

/// Formats an incident as Markdown: the headline, and as much output as fits into
/// [`MAX_MESSAGE_BYTES`] after `escape` has replaced special characters.
fn markdown(incident: &Incident, escape: Escape) -> String {
    let headline = escape_within(headline(incident).chars(), escape, MAX_HEADLINE_BYTES).concat();
    let Some(output) = shown_output(incident, MAX_MESSAGE_BYTES) else { return headline };
    // Backticks in the output would end the code block.
    let output = output.replace('`', "'");
    let room = MAX_MESSAGE_BYTES - headline.len() - "\n```\n\n```".len();
    let tail: String =
        escape_within(output.chars().rev(), escape, room).into_iter().rev().collect();
    format!("{headline}\n```\n{tail}\n```")
}

/// Escapes each character, for as long as the results have at most `max_bytes` in all.
fn escape_within(
    text: impl Iterator<Item = char>,
    escape: Escape,
    max_bytes: usize,
) -> Vec<String> {
    let escaped = text.map(|it| escape(it).map_or_else(|| it.to_string(), str::to_owned));
    let fitting = escaped.scan(0, |bytes, it| {
        *bytes += it.len();
        (*bytes <= max_bytes).then_some(it)
    });
    fitting.collect()
}

/// The message for Slack, which reads `&`, `<` and `>` as links and mentions.
fn slack_text(incident: &Incident) -> String {
    markdown(incident, |character| match character {
        '&' => Some("&amp;"),
        '<' => Some("&lt;"),
        '>' => Some("&gt;"),
        _ => None,
    })
}

fn discord_text(incident: &Incident) -> String {
    markdown(incident, |_| None)
}

/// The message for a workflow of Microsoft Teams. Text runs are not parsed as Markdown.
fn adaptive_card(incident: &Incident) -> Value {
    let block = |text: &str, font: &str| json!({"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": text, "fontType": font}]});
    let mut body = vec![block(&headline(incident), "Default")];
    body.extend(shown_output(incident, MAX_MESSAGE_BYTES).map(|output| block(output, "Monospace")));
    let card = json!({"type": "AdaptiveCard", "version": "1.2", "body": body});
    let attachment =
        json!({"contentType": "application/vnd.microsoft.card.adaptive", "content": card});
    json!({"type": "message", "attachments": [attachment]})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RunId;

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
            details: Default::default(),
        };
        assert_eq!(
            slack_text(&incident),
            "Job ops/backup failed (run 7): exit status 1\n```\n''' &lt;!channel&gt; &amp; co\n```"
        );
        let long =
            Incident { output: "ä".repeat(3_000) + "end", cause: "ö".repeat(3_000), ..incident };
        let message = discord_text(&long);
        assert!(message.len() <= MAX_MESSAGE_BYTES && message.ends_with("äend\n```"), "{message}");
        let card = &adaptive_card(&long)["attachments"][0]["content"];
        assert_eq!(card["body"][0]["inlines"][0]["text"], headline(&long));
        let message =
            slack_text(&Incident { output: "<".repeat(3_000), cause: "&".repeat(900), ..long });
        assert!(
            message.len() <= MAX_MESSAGE_BYTES && message.contains("&amp;\n```\n&lt;"),
            "{message}"
        );
    }
}
