//! Adds advice to usage errors that come from the habits of other programs.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Replaces clap's guess of a similar spelling with advice, for the arguments that have some.
pub(super) fn add(mut error: Error) -> Error {
    let context = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => return error,
    };
    let Some(ContextValue::String(argument)) = error.get(context) else { return error };
    if let Some(advice) = advice(argument) {
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        let tips = ContextValue::StyledStrs(vec![StyledStr::from(advice)]);
        error.insert(ContextKind::Suggested, tips);
    }
    error
}

fn advice(argument: &str) -> Option<&'static str> {
    Some(match argument {
        "-v" | "version" => "`corelane --version` prints the version",
        "-p" | "--port" | "--bind" => {
            "a node takes addresses, as in `--resp 0.0.0.0:6380` or `--http 0.0.0.0:80`; \
             `corelane redis-server` takes the flags of Redis"
        }
        "-n" | "--namespace" => {
            "-n follows a command that names documents, as in `corelane job ls -n ops`"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use crate::cli::args;

    #[test]
    fn habits_get_advice() {
        for (line, expect) in [
            ("corelane -v", "--version"),
            ("corelane version", "--version"),
            ("corelane --port 6380", "--resp 0.0.0.0:6380"),
            ("corelane -n ops get all", "job ls -n ops"),
            ("corelane job -n ops ls", "job ls -n ops"),
            ("corelane --prin", "'--print'"),
        ] {
            let error = args::command().try_get_matches_from(line.split(' ')).unwrap_err();
            let text = super::add(error).to_string();
            assert_eq!(text.matches("tip: ").count(), 1, "{text}");
            assert!(text.contains(expect), "{text}");
        }
    }
}
