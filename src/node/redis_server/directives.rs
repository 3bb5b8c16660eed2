//! Reads the directives of `corelane redis-server` from its files and its command line, in order.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use dataplane::storage::text_file;
use store::config_text;
use store::glob;

/// Maximum nesting of `include`.
const MAX_DEPTH: usize = 16;
/// Maximum number of files that a configuration may read.
const MAX_FILES: usize = 1_000;
/// Directives whose values the command line may give as one argument, as in `--save "60 1"`.
const LISTS: [&str; 4] = ["bind", "client-output-buffer-limit", "save", "user"];

/// Where a directive was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    File { name: String, line: usize },
    CommandLine,
}

/// A line of a configuration file, or a `--NAME VALUE...` of the command line.
#[derive(Clone, Debug)]
pub(super) struct Directive {
    /// The directive's name in lower case.
    pub(super) name: String,
    pub(super) args: Vec<Vec<u8>>,
    pub(super) origin: Origin,
}

impl Directive {
    /// Formats an error message with the directive's name and source location. Omits its value,
    /// which may be secret.
    pub(super) fn error(&self, reason: impl fmt::Display) -> String {
        let name = self.name.chars().take(64).collect::<String>().escape_debug().to_string();
        match &self.origin {
            Origin::File { name: file, line } => format!("{file}:{line}: {name}: {reason}"),
            Origin::CommandLine => format!("--{name}: {reason}"),
        }
    }

    /// The directive's argument. Fails unless there is exactly one.
    pub(super) fn value(&self) -> Result<&[u8], String> {
        match &self.args[..] {
            [value] => Ok(value),
            _ => Err(self.error("wrong number of arguments")),
        }
    }

    pub(super) fn path(&self) -> Result<&Path, String> {
        self.value().map(|value| Path::new(OsStr::from_bytes(value)))
    }

    /// All arguments, separated by spaces.
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.args.join(&b' ')).into_owned()
    }

    pub(super) fn is_yes(&self) -> Result<bool, String> {
        match &*self.value()?.to_ascii_lowercase() {
            b"yes" => Ok(true),
            b"no" => Ok(false),
            _ => Err(self.error("argument must be 'yes' or 'no'")),
        }
    }
}

/// All directives of a node, with `include` and `dir` resolved.
#[derive(Debug)]
pub(crate) struct Directives {
    pub(super) list: Vec<Directive>,
    /// The absolute path of the `dir` directive. As in Redis, relative paths are resolved against
    /// it.
    pub(super) dir: PathBuf,
    /// The absolute path of the configuration file, if there is one.
    pub(super) file: Option<PathBuf>,
    /// The configuration text that was read from standard input, if any.
    pub(super) stdin: Option<Vec<u8>>,
    files_read: usize,
}

impl Directives {
    /// Reads `[FILE] [-] [--NAME VALUE...]... [-]`, where `-` is standard input.
    ///
    /// # Errors
    /// One line that names the file and line, or the flag.
    pub(crate) fn read(mut args: &[OsString]) -> Result<Self, String> {
        let dir =
            std::env::current_dir().map_err(|error| format!("the working directory: {error}"))?;
        let mut this = Self { list: Vec::new(), dir, file: None, stdin: None, files_read: 0 };
        if let Some(file) = args.first().filter(|first| !first.as_bytes().starts_with(b"-")) {
            let (path, name) = (this.dir.join(file), file.display().to_string());
            let text = text_file::read(&path).map_err(|error| format!("{name}: {error}"))?;
            (this.file, args) = (Some(path), &args[1..]);
            this.add_text(&name, &text, 0)?;
        }
        let without_dash = match args {
            [dash, rest @ ..] | [rest @ .., dash] if dash == "-" => Some(rest),
            _ => None,
        };
        if without_dash.is_some() {
            let text = text_file::read_from(std::io::stdin());
            let text = text.map_err(|error| format!("standard input: {error}"))?;
            this.add_text("standard input", &text, 0)?;
            this.stdin = Some(text);
        }
        let flags = command_line(without_dash.unwrap_or(args))?;
        flags.into_iter().try_for_each(|directive| this.add(directive, 0))?;
        Ok(this)
    }

    fn add_text(&mut self, file: &str, text: &[u8], depth: usize) -> Result<(), String> {
        for (line, text) in config_text::lines(text) {
            let mut args =
                config_text::words(text).map_err(|error| format!("{file}:{line}: {error}"))?;
            let name = String::from_utf8_lossy(&args.remove(0)).to_lowercase();
            self.add(
                Directive { name, args, origin: Origin::File { name: file.into(), line } },
                depth,
            )?;
        }
        Ok(())
    }

    fn add(&mut self, mut directive: Directive, depth: usize) -> Result<(), String> {
        match (&*directive.name, &directive.args[..]) {
            ("include", _) => return self.include(&directive, depth + 1),
            ("dir", _) => {
                let dir = self.dir.join(directive.path()?);
                let found = dir.join(".").canonicalize();
                self.dir = found
                    .map_err(|error| directive.error(format!("{}: {error}", dir.display())))?;
                return Ok(());
            }
            (name, [only]) if LISTS.contains(&name) => {
                directive.args =
                    config_text::words(only).map_err(|error| directive.error(error))?;
            }
            _ => {}
        }
        self.list.push(directive);
        Ok(())
    }

    fn include(&mut self, directive: &Directive, depth: usize) -> Result<(), String> {
        for path in expand(&self.dir.join(directive.path()?)) {
            self.files_read += 1;
            if depth > MAX_DEPTH || self.files_read > MAX_FILES {
                let limits = format!("more than {MAX_DEPTH} levels or {MAX_FILES} files");
                return Err(directive.error(format!("{limits}; does a file include itself?")));
            }
            let name = path.display().to_string();
            let text = text_file::read(&path)
                .map_err(|error| directive.error(format!("{name}: {error}")))?;
            self.add_text(&name, &text, depth)?;
        }
        Ok(())
    }
}

/// The sorted paths that match `pattern`. A path without wildcards is returned even if it is missing.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let has_wildcard = |part: &OsStr| part.as_bytes().iter().any(|byte| b"*?[".contains(byte));
    let mut paths = vec![PathBuf::new()];
    for part in pattern {
        if !has_wildcard(part) {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let entries = paths.iter().flat_map(|dir| dir.read_dir().into_iter().flatten().flatten());
        let matches = |name: &[u8]| {
            (name[0] != b'.' || part.as_bytes()[0] == b'.')
                && glob::matches(part.as_bytes(), name, false)
        };
        paths =
            entries.filter(|it| matches(it.file_name().as_bytes())).map(|it| it.path()).collect();
    }
    paths.retain(|path| !has_wildcard(pattern.as_os_str()) || path.exists());
    paths.sort();
    paths
}

/// Splits the command line at each `--NAME`. The first value of a directive may begin with `--`.
fn command_line(args: &[OsString]) -> Result<Vec<Directive>, String> {
    let mut directives: Vec<Directive> = Vec::new();
    let mut needs_value = false;
    for arg in args {
        match (arg.as_bytes().strip_prefix(b"--").filter(|_| !needs_value), directives.last_mut()) {
            (Some(flag), _) => {
                let mut args = config_text::words(flag).unwrap_or_default();
                let name = if args.is_empty() { Vec::new() } else { args.remove(0) };
                let name = String::from_utf8_lossy(&name).to_lowercase();
                needs_value = args.is_empty() && !matches!(&*name, "save" | "sentinel");
                directives.push(Directive { name, args, origin: Origin::CommandLine });
            }
            (None, Some(directive)) => {
                directive.args.push(arg.clone().into_vec());
                needs_value = false;
            }
            (None, None) => {
                let usage = "usage: redis-server [FILE] [--DIRECTIVE VALUE...]";
                return Err(format!("unexpected argument '{}'; {usage}", arg.display()));
            }
        }
    }
    Ok(directives)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_split_as_in_redis() {
        let args =
            ["--Port 1", "--save", "--requirepass", "--x", "--save", "60 1", "--bind", "a", "b"];
        let read = Directives::read(&args.map(OsString::from)).unwrap();
        let lines = read.list.iter().map(|it| (&*it.name, it.args.len(), it.text()));
        let expected = [
            ("port", 1, "1"),
            ("save", 0, ""),
            ("requirepass", 1, "--x"),
            ("save", 2, "60 1"),
            ("bind", 2, "a b"),
        ];
        assert_eq!(
            Vec::from_iter(lines),
            expected.map(|(name, len, text)| (name, len, text.into()))
        );
    }
}
