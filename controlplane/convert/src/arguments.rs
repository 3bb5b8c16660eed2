//! Reports the arguments of converted directives that are ignored, or that no test compares with
//! the original server.

use super::report::{Directive, Report};

/// The arguments that some directives accept. Each list has patterns for [`is_in`].
pub(super) struct Arguments {
    pub(super) directives: &'static str,
    /// The number of leading arguments that are plain values, such as the address of `listen`.
    pub(super) values: usize,
    /// Keywords that a file in `tests/convert` uses. With `*`, the directive's conversion itself
    /// checks all other arguments.
    pub(super) compared: &'static str,
    /// Keywords that are converted, but that no test compares.
    pub(super) uncompared: &'static str,
    /// Keywords that are left out, because they only tune the server.
    pub(super) tuning: &'static str,
}

impl Arguments {
    pub(super) const fn new(
        directives: &'static str,
        values: usize,
        compared: &'static str,
    ) -> Self {
        Self { directives, values, compared, uncompared: "", tuning: "" }
    }

    pub(super) const fn uncompared(self, uncompared: &'static str) -> Self {
        Self { uncompared, ..self }
    }

    pub(super) const fn tuning(self, tuning: &'static str) -> Self {
        Self { tuning, ..self }
    }
}

/// Whether `word` matches one of the blank-separated patterns in `list`, in which `*` stands for
/// any text.
pub(super) fn is_in(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => word.starts_with(start) && word.ends_with(end),
        None => pattern == word,
    })
}

/// Reports each of the `args` of `directive` that `table` does not list as compared.
pub(super) fn audit(table: &[Arguments], directive: &Directive, args: &[&str], report: &Report) {
    let Some(known) = table.iter().find(|it| is_in(it.directives, &directive.name)) else { return };
    for argument in args.iter().skip(known.values) {
        let name = argument.escape_debug();
        if is_in(known.tuning, argument) {
            report.note(directive, format!("{name} is left out, since it only tunes the server"));
        } else if is_in(known.uncompared, argument) {
            report.note(directive, format!("{name} is converted, but no test compares it"));
        } else if !is_in(known.compared, argument) {
            report.error(directive, format!("the argument {name} has no counterpart"));
        }
    }
}

/// The directives in the configurations that the tests run in the original server.
#[cfg(test)]
pub(super) struct Compared(Vec<Vec<String>>);

#[cfg(test)]
impl Compared {
    /// Reads the files in `tests/convert` that have this extension.
    pub(super) fn read(extension: &str) -> Self {
        let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/convert");
        let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let files = files.filter(|path| path.extension().is_some_and(|it| it == extension));
        let text: String = files.map(|path| std::fs::read_to_string(path).unwrap()).collect();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let directives = lines.flat_map(|line| line.split(r"\n")).flat_map(|line| {
            line.split(';')
                .flat_map(|it| it.split(" {"))
                .map(|it| it.trim_start_matches([' ', '}']))
        });
        Self(directives.map(|it| it.split_whitespace().map(String::from).collect()).collect())
    }

    pub(super) fn has_word(&self, word: &str) -> bool {
        self.0.iter().flatten().any(|it| it == word)
    }

    /// Each `DIRECTIVE KEYWORD` that `table` calls compared, but that no file has.
    pub(super) fn missing(&self, table: &[Arguments]) -> Vec<String> {
        let mut missing = Vec::new();
        for Arguments { directives, compared, .. } in table {
            for name in directives.split_whitespace() {
                let uses = self.0.iter().filter_map(|words| words.split_first());
                let args: Vec<_> = uses.filter(|it| it.0 == name).flat_map(|it| it.1).collect();
                let keywords = compared.split_whitespace().filter(|it| *it != "*");
                let unused = keywords.filter(|keyword| !args.iter().any(|it| is_in(keyword, it)));
                missing.extend(unused.map(|keyword| format!("{name} {keyword}")));
            }
        }
        missing
    }
}
