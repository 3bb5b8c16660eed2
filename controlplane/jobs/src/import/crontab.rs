//! Converts crontabs, in the format of crontab(5) of Debian and cronie.

use serde_json::{Map, Value, json};

use super::naming::{INTERPRETERS, STARTERS, name};
use super::{ImportOptions, Imported, document, fault};

/// Names of the default time zone.
const UTC: [&str; 2] = ["UTC", "Etc/UTC"];

/// The crontab variables in effect at a line.
struct Settings {
    shell: String,
    time_zone: Option<String>,
    /// cronie's `RANDOM_DELAY`, in minutes.
    delay: Option<u16>,
    env: Map<String, Value>,
}

pub(super) fn import(text: &str, options: &ImportOptions) -> Imported {
    let mut imported = Imported::default();
    let has_users = options.has_users || names_users(text);
    let time_zone = options.time_zone.clone();
    let mut settings =
        Settings { shell: "/bin/sh".into(), time_zone, delay: None, env: Map::new() };
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Some((name, value)) = variable(line) {
            match name {
                "SHELL" => settings.shell = value.into(),
                "CRON_TZ" => settings.time_zone = Some(value.into()),
                "RANDOM_DELAY" => settings.delay = value.parse().ok().filter(|delay| *delay > 0),
                "MAILTO" if value.is_empty() => {}
                "MAILTO" | "MAILFROM" => imported.notes.push(format!(
                    "line {number}: {name}: nothing is mailed; `corelane job logs` has the output"
                )),
                _ => _ = settings.env.insert(name.into(), value.into()),
            }
            continue;
        }
        let (line, is_detached) = attached(line);
        match job(&line, &settings, has_users) {
            Ok(job) => {
                if is_detached {
                    imported.notes.push(format!(
                        "line {number}: without the & at its end: a job ends what its command leaves behind"
                    ));
                }
                if let Some(user) = possible_user(argument(&job)).filter(|_| !has_users) {
                    imported.notes.push(format!(
                        "line {number}: is '{user}' the user of the command? Then use --users"
                    ));
                }
                imported.jobs.push(job);
            }
            Err(reason) => imported.errors.push(format!("line {number}: {reason}")),
        }
    }
    if !imported.jobs.is_empty() {
        imported.hints.push(placement_note(has_users));
    }
    imported
}

/// Guesses whether the crontab has a user field, as /etc/crontab does.
fn names_users(text: &str) -> bool {
    const USERS: [&str; 3] = ["root", "www-data", "nobody"];
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let lines = lines.filter(|line| !line.is_empty() && variable(line).is_none());
    let commands = lines.filter_map(|line| split(line, fields(line))).map(|(_, rest)| rest);
    let words = commands.map(|rest| split(rest, 1).unwrap_or((rest, "")));
    let words: Vec<(&str, &str)> = words.collect();
    let begins_command =
        |rest: &str| rest.starts_with(|c: char| c.is_alphabetic() || "/.[({!$~".contains(c));
    words.iter().any(|(user, _)| USERS.contains(user))
        && words.iter().all(|(user, rest)| !user.contains('/') && begins_command(rest))
}

/// The first word of a crontab command, if it looks like a user name followed by a program.
fn possible_user(command: &str) -> Option<&str> {
    const TOOLS: [&str; 24] = [
        "cat",
        "cd",
        "chmod",
        "cp",
        "df",
        "du",
        "env",
        "exec",
        "find",
        "fstrim",
        "gzip",
        "logrotate",
        "ls",
        "mkdir",
        "mv",
        "rm",
        "rsync",
        "run-parts",
        "source",
        "sudo",
        "tar",
        "test",
        "touch",
        "umount",
    ];
    let is_program = |word: &str| {
        [&TOOLS[..], &STARTERS, &INTERPRETERS].iter().any(|known| known.contains(&word))
    };
    let mut words = command.split_whitespace();
    let (first, second) = (words.next()?, words.next().unwrap_or_default());
    let is_name =
        first.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_.".contains(c))
            && !first.starts_with('.');
    let precedes_program = second.starts_with(['/', '[', '('])
        || second.starts_with("~/")
        || second.starts_with("./")
        || second.starts_with("$HOME/")
        || is_program(second);
    (first == "root" || is_name && !is_program(first) && precedes_program).then_some(first)
}

/// Strips a trailing `&` from a crontab line's command, and returns whether there was one. The
/// command ends at the first `%` that is not escaped.
fn attached(line: &str) -> (String, bool) {
    let input = line.match_indices('%').find(|(at, _)| !line[..*at].ends_with('\\'));
    let (command, input) = line.split_at(input.map_or(line.len(), |(at, _)| at));
    match command.trim_end().strip_suffix('&') {
        Some(rest) if !rest.ends_with(['&', '\\', '>', '<']) => {
            (format!("{}{input}", rest.trim_end()), true)
        }
        _ => (line.into(), false),
    }
}

/// Whether a command has an `&` that puts a part of it in the background. In a POSIX shell `&>` does, too.
fn has_background(command: &str) -> bool {
    let (mut quote, mut previous, mut letters) = (None, ' ', command.chars().peekable());
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\\', None | Some('"')) => _ = letters.next(),
            ('\'' | '"', None) => quote = Some(letter),
            (_, Some(open)) if letter == open => quote = None,
            ('&', None) if !"&><|".contains(previous) && letters.peek() != Some(&'&') => {
                return true;
            }
            _ => {}
        }
        previous = letter;
    }
    false
}

/// Whether `word`, the first word of a crontab command, looks like a sixth schedule field rather
/// than a program.
fn is_field(word: &str) -> bool {
    const DAYS: [&str; 7] = ["MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN"];
    let rest = DAYS.iter().fold(word.to_ascii_uppercase(), |word, day| word.replace(day, "0"));
    rest.starts_with(|c: char| c.is_ascii_digit() || "*?".contains(c))
        && rest.chars().all(|c| c.is_ascii_digit() || "*?/,-#L".contains(c))
}

/// The number of schedule fields in a line.
fn fields(line: &str) -> usize {
    if line.starts_with('@') { 1 } else { 5 }
}

/// A note on where and as which user the jobs run. Cron uses its own machine and the crontab's
/// owner.
fn placement_note(has_users: bool) -> &'static str {
    match has_users {
        true => {
            "in a cluster, the commands run on any node with --worker; `nodeSelector` selects some. Only \
             nodes that run as root can run commands as other users"
        }
        false => {
            "the commands run as the user of the node, in a cluster on any node with --worker; `user` and \
             `nodeSelector` of a job change this"
        }
    }
}

/// Parses `NAME = value`. Both sides may be quoted.
fn variable(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let bare = |text: &'static [char; 2], part: &str| -> (usize, usize) {
        let begin = part.len() - part.trim_start().len();
        let inner = part.trim();
        let is_quoted =
            inner.len() > 1 && text.iter().any(|q| inner.starts_with(*q) && inner.ends_with(*q));
        let quote = usize::from(is_quoted);
        (begin + quote, begin + inner.len() - quote)
    };
    const QUOTES: &[char; 2] = &['"', '\''];
    let ((a, b), (c, d)) = (bare(QUOTES, name), bare(QUOTES, value));
    let (name, value) = (&name[a..b], &value[c..d]);
    let good = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_name = name.chars().all(good) && name.starts_with(|c: char| !c.is_ascii_digit());
    (is_name && !name.is_empty()).then_some((name, value))
}

/// The script that the job passes to its shell.
fn argument(job: &Value) -> &str {
    job["spec"]["command"]["argv"][2].as_str().unwrap_or_default()
}

fn job(line: &str, settings: &Settings, has_user: bool) -> Result<Value, String> {
    // In cronie, a minus keeps the line out of the system's log.
    let quiet =
        line.strip_prefix('-').filter(|rest| rest.starts_with(['*', '@']) || is_digit(rest));
    let line = quiet.unwrap_or(line);
    if line.starts_with("@reboot") {
        return Err("@reboot: a job has no such schedule; a systemd unit can run it".into());
    }
    let (schedule, rest) = split(line, fields(line)).ok_or("expected five fields and a command")?;
    if let Some(reason) = fault(schedule) {
        return Err(reason);
    }
    if rest.split_whitespace().next().is_some_and(is_field) {
        return Err("expected five fields, without seconds or a year; the schedule of a ScheduledJob can have seconds".into());
    }
    let (user, command) = match has_user {
        true => split(rest, 1).map(|(user, rest)| (Some(user), rest)),
        false => Some((None, rest)),
    }
    .ok_or("expected a user and a command")?;
    let mut spec = json!({
        "schedule": schedule.split_whitespace().collect::<Vec<_>>().join(" "),
        "command": {"argv": [settings.shell, "-c", script(command)]},
    });
    if let Some(zone) = settings.time_zone.as_ref().filter(|zone| !UTC.contains(&zone.as_str())) {
        spec["timeZone"] = zone.as_str().into();
    }
    if let Some(delay) = settings.delay {
        spec["jitter"] = format!("{delay}m").into();
    }
    if let Some(user) = user {
        spec["command"]["user"] = user.into();
    }
    // Where cron starts a command, too.
    if let Some(home) = settings.env.get("HOME").filter(|home| is_path(home)) {
        spec["command"]["directory"] = home.clone();
    }
    if !settings.env.is_empty() {
        spec["command"]["env"] = settings.env.clone().into();
    }
    Ok(document(&name(user, command), spec))
}

/// Splits `text` after its first `words` words.
fn split(text: &str, words: usize) -> Option<(&str, &str)> {
    let mut rest = text;
    for _ in 0..words {
        rest = rest.trim_start();
        rest = &rest[rest.find(char::is_whitespace)?..];
    }
    let words = text[..text.len() - rest.len()].trim();
    Some((words, rest.trim())).filter(|(_, rest)| !rest.is_empty())
}

/// Converts a cron command to a shell script. Text after the first `%` is standard input, where
/// each further `%` is a newline. `\%` is a literal percent sign.
fn script(command: &str) -> String {
    let (mut parts, mut letters) = (vec![String::new()], command.chars().peekable());
    while let Some(letter) = letters.next() {
        match (letter, letters.peek(), parts.last_mut()) {
            ('\\', Some('%'), Some(part)) => part.extend(letters.next()),
            ('%', ..) => parts.push(String::new()),
            (_, _, Some(part)) => part.push(letter),
            _ => {}
        }
    }
    if has_background(&parts[0]) {
        // A job kills leftover background processes, and cron does not.
        parts[0].insert_str(0, "trap wait EXIT; ");
    }
    match &parts[..] {
        [command, input @ ..] if !input.is_empty() => {
            // After a comment, the bracket would be part of it.
            let end = if command.contains('#') { "\n" } else { "; " };
            let input = input.join("\n");
            format!("{{ {command}{end}}} <<'END-OF-INPUT'\n{input}\nEND-OF-INPUT\n")
        }
        _ => parts.concat(),
    }
}

pub(super) fn is_digit(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
}

fn is_path(value: &Value) -> bool {
    value.as_str().is_some_and(|path| path.starts_with('/'))
}
