//! Names for the jobs of a crontab, whose lines have none.

use super::crontab::is_digit;

/// Wrapper programs, which start another program named in their arguments.
pub(super) const STARTERS: [&str; 8] =
    ["chronic", "flock", "ionice", "nice", "nohup", "setsid", "time", "timeout"];
/// Interpreters, which run a script named in their arguments.
pub(super) const INTERPRETERS: [&str; 8] =
    ["bash", "node", "perl", "php", "python", "python3", "ruby", "sh"];
/// Shell keywords that precede a command.
const KEYWORDS: [&str; 4] = ["do", "else", "then", "!"];

/// The program that a simple command runs, skipping wrappers as in `nice -n 10 backup`.
fn first_program(command: &str) -> Option<&str> {
    let mut words =
        command.split_whitespace().filter(|word| !word.contains('=') && !KEYWORDS.contains(word));
    let mut program = words.next()?;
    loop {
        let name = program.rsplit('/').next().unwrap_or_default();
        if !STARTERS.contains(&name) && !INTERPRETERS.contains(&name) {
            return Some(program);
        }
        let mut rest = words.by_ref().filter(|word| !word.starts_with('-') && !is_digit(word));
        // The first argument of `flock` is the lock file.
        let Some(next) = rest.nth(usize::from(name == "flock")) else { return Some(program) };
        program = next;
    }
}

/// The main program of a shell command.
fn program(command: &str) -> &str {
    /// Commands that only prepare the environment or test a condition.
    const BEFORE: [&str; 15] = [
        ".", "[", "[[", "cd", "command", "env", "exec", "export", "if", "set", "sleep", "source",
        "sudo", "test", "umask",
    ];
    let parts = command.split(['&', '|', ';', '{', '(']);
    let mut words = parts.filter_map(first_program);
    let any = command.split_whitespace().next().unwrap_or_default();
    words.find(|word| !BEFORE.contains(word)).unwrap_or(any)
}

/// Builds a job name from the program's name and a checksum of user and command, so that jobs of
/// different crontabs do not replace each other. The schedule is left out, so that a job keeps its
/// name when it is imported again with another schedule.
pub(super) fn name(user: Option<&str>, command: &str) -> String {
    let name = program_name(command);
    if name == command && user.is_none_or(|user| user == "root") {
        return name;
    }
    let checksum = crc32c::crc32c(format!("{}\n{command}", user.unwrap_or_default()).as_bytes());
    format!("{name}-{checksum:08x}")
}

fn program_name(command: &str) -> String {
    let program = program(command);
    let program = program.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let program = program.split(['.', '%']).next().unwrap_or_default();
    let good = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let name: String = program.chars().take(50).map(good).collect();
    let name = name.trim_matches('-');
    if name.is_empty() { "job".into() } else { name.into() }
}
