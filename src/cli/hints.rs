//! Adds advice to usage errors that come from the habits of other programs.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Replaces clap's guess of a similar spelling with advice, for the arguments that have some.
/// `words` is the command line without the program.
pub(super) fn add(mut error: Error, words: &[String]) -> Error {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => return error,
    };
    let Some(ContextValue::String(argument)) = error.get(context) else { return error };
    if let Some(advice) = advice(argument, words) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        let tips = ContextValue::StyledStrs(vec![StyledStr::from(advice)]);
        error.insert(ContextKind::Suggested, tips);
    }
    error
}

fn advice(argument: &str, words: &[String]) -> Option<&'static str> {
    let before: Vec<&str> =
        words.iter().map(String::as_str).take_while(|word| !word.starts_with(argument)).collect();
    let is_node = before.first().is_none_or(|first| *first == "serve" || first.starts_with('-'));
    Some(match argument {
        "-v" | "version" if before.is_empty() => "`corelane --version` prints the version",
        "-p" | "--port" | "--bind" if is_node => {
            "a node takes addresses, as in `--resp 0.0.0.0:6380` or `--http 0.0.0.0:80`; \
             `corelane redis-server` takes the flags of Redis"
        }
        "-n" | "--namespace" if matches!(before[..], [] | ["job" | "cluster"]) => {
            "-n follows a command that names documents, as in `corelane job ls -n ops`"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use crate::cli::args;

    fn message(line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(String::from).collect();
        let error = args::command().try_get_matches_from(&words).unwrap_err();
        super::add(error, &words[1..]).to_string()
    }

    #[test]
    fn habits_get_advice() {
        for (line, expect) in [
            ("corelane -v", "--version"),
            ("corelane version", "--version"),
            ("corelane --port 6380", "--resp 0.0.0.0:6380"),
            ("corelane serve --shards 1 --bind=0.0.0.0", "--resp 0.0.0.0:6380"),
            ("corelane -n ops get all", "job ls -n ops"),
            ("corelane job -n ops ls", "job ls -n ops"),
            ("corelane --prin", "'--print'"),
        ] {
            let text = message(line);
            assert_eq!(text.matches("tip: ").count(), 1, "{text}");
            assert!(text.contains(expect), "{text}");
        }
    }

    #[test]
    fn other_commands_get_no_advice_for_a_node() {
        assert!(!message("corelane status --port 9902").contains("--resp"));
        assert!(!message("corelane status -n ops").contains("job ls"));
    }
}
