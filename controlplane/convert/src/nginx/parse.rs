//! Reads an nginx configuration, and follows `include`.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use documents::nginx;

use crate::includes::{self, MAX_DEPTH, MAX_DIRECTIVES};
use crate::report::{Directive, Line, Report, SyntaxError};

/// Parses a configuration. An `include` whose file cannot be read stays in the result.
pub(super) fn parse(
    path: &Path,
    text: &str,
    report: &Report,
) -> Result<Vec<Directive>, SyntaxError> {
    let dir = path.parent().unwrap_or(Path::new(""));
    Includer { dir, report, is_whole: false, directives: 0 }.file(path, text, 0)
}

struct Includer<'a> {
    /// The directory of the main nginx configuration file.
    dir: &'a Path,
    report: &'a Report,
    /// Whether the main file has an `http` block, so that `dir` is nginx's own.
    is_whole: bool,
    directives: usize,
}

impl Includer<'_> {
    fn file(
        &mut self,
        path: &Path,
        text: &str,
        depth: usize,
    ) -> Result<Vec<Directive>, SyntaxError> {
        let (file, parsed) = (Rc::from(path), nginx::parse(text));
        self.is_whole |= depth == 0 && parsed.directives.iter().any(|it| it.name == "http");
        match parsed.errors.first() {
            Some(&(number, error)) => Err(SyntaxError(Line { file, number }, error.to_string())),
            None => self.block(&file, parsed.directives, depth),
        }
    }

    fn block(
        &mut self,
        file: &Rc<Path>,
        parsed: Vec<nginx::Directive>,
        depth: usize,
    ) -> Result<Vec<Directive>, SyntaxError> {
        let mut all = Vec::new();
        for nginx::Directive { line, name, args, block } in parsed {
            let line = Line { file: file.clone(), number: line };
            self.directives += 1;
            if depth > MAX_DEPTH || self.directives > MAX_DIRECTIVES {
                return Err(SyntaxError(line, nginx::SyntaxError::TooDeep.to_string()));
            }
            let directive =
                Directive { line, name, args, block: self.block(file, block, depth + 1)? };
            match directive.name == "include" {
                true => {
                    all.extend(self.include(&directive, depth)?.unwrap_or_else(|| vec![directive]))
                }
                false => all.push(directive),
            }
        }
        Ok(all)
    }

    fn include(
        &mut self,
        directive: &Directive,
        depth: usize,
    ) -> Result<Option<Vec<Directive>>, SyntaxError> {
        let name = directive.first();
        // The main file may be a site in a subdirectory of nginx's configuration.
        let dirs = [self.dir.to_owned(), self.dir.join(".."), PathBuf::from("/etc/nginx")];
        let mut paths = dirs.iter().map(|dir| dir.join(name));
        let files = match includes::is_pattern(name) {
            true if self.is_whole || name.starts_with('/') => {
                includes::files_for(&self.dir.join(name), directive, self.report)
            }
            // Without the main configuration, a missing directory may just be somewhere else.
            true => paths
                .find(|pattern| includes::has_directory(pattern))
                .and_then(|pattern| includes::files_for(&pattern, directive, self.report)),
            false => paths.find(|path| path.is_file()).map(|path| vec![path]),
        };
        let Some(files) = files else { return Ok(None) };
        let mut all = Vec::new();
        for file in files {
            let Ok(text) = includes::read(&file) else { return Ok(None) };
            all.extend(self.file(&file, &text, depth + 1)?);
        }
        Ok(Some(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_errors() {
        let parse = |text: &str| parse(Path::new("a"), text, &Report::default());
        let all = parse("# x\nset $a \"b;\\\"\" ${c}d\\.e '';\nif (x){ y; }").unwrap();
        assert_eq!((all[0].line.number, all[0].args()), (2, vec!["$a", "b;\"", r"${c}d\.e", ""]));
        assert_eq!(all[1].block[0].name, "y");
        for (text, error) in [
            ("a {\nb }", "a:2: the directive does not end with ;"),
            ("a { b;\n", "a:2: the file ends before a }"),
            ("a 'b;\n", "a:1: the quote is not closed"),
            (&"a {".repeat(100), "a:1: too many nested blocks or includes"),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), error);
        }
    }
}
