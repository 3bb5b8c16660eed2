//! Parses a Caddyfile, and expands environment variables, snippets and `import`.

use std::collections::HashMap;
use std::path::Path;
use std::rc::Rc;

use crate::includes::{self, MAX_DEPTH, MAX_DIRECTIVES};
use crate::report::{Directive, Line, Report, SyntaxError};

/// Parses a Caddyfile. An unnamed block gets an empty name. An `import` that cannot be resolved
/// stays in the result.
pub(super) fn parse(
    path: &Path,
    text: &str,
    report: &Report,
) -> Result<Vec<Directive>, SyntaxError> {
    Importer { report, snippets: HashMap::new(), directives: 0 }.expand(directives(path, text)?, 0)
}

/// Replaces `{$NAME}` and `{$NAME:default}`. An unset variable without a default stays, so that it is reported.
fn with_environment(text: &str) -> String {
    let mut parts = text.split("{$");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let replaced = part.split_once('}').and_then(|(variable, rest)| {
            let (name, default) =
                variable.split_once(':').map_or((variable, None), |(name, it)| (name, Some(it)));
            Some(std::env::var(name).ok().or(default.map(String::from))? + rest)
        });
        out += &replaced.unwrap_or_else(|| format!("{{${part}"));
    }
    out
}

struct Word {
    text: String,
    is_quoted: bool,
    line: usize,
    starts_line: bool,
}

fn words(file: &Rc<Path>, text: &str) -> Result<Vec<Word>, SyntaxError> {
    let (mut all, mut rest, mut line, mut starts_line) = (Vec::new(), text, 1, true);
    while let Some(first) = rest.chars().next() {
        let error =
            |text: &str| SyntaxError(Line { file: file.clone(), number: line }, text.into());
        let (len, word) = match first {
            '\\' if rest.starts_with("\\\n") => (2, None),
            '#' => (rest.find('\n').unwrap_or(rest.len()), None),
            '"' | '`' => quoted(rest, first)
                .map(|(len, it)| (len, Some((it, true))))
                .ok_or_else(|| error("the quote is not closed"))?,
            '<' if rest.starts_with("<<") => heredoc(rest)
                .map(|(len, it)| (len, Some((it, true))))
                .ok_or_else(|| error("the heredoc is not closed"))?,
            _ if first.is_whitespace() => {
                starts_line |= first == '\n';
                (first.len_utf8(), None)
            }
            _ => {
                let len = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (len, Some((rest[..len].to_owned(), false)))
            }
        };
        if let Some((text, is_quoted)) = word {
            all.push(Word { text, is_quoted, line, starts_line: std::mem::take(&mut starts_line) });
        }
        line += rest[..len].matches('\n').count();
        rest = &rest[len..];
    }
    Ok(all)
}

/// The length and the value of the quoted word at the start of `text`.
fn quoted(text: &str, quote: char) -> Option<(usize, String)> {
    let (mut value, mut chars) = (String::new(), text.char_indices().skip(1));
    loop {
        match chars.next()? {
            (at, c) if c == quote => return Some((at + 1, value)),
            (_, '\\') if quote == '"' => match chars.next()?.1 {
                '"' => value.push('"'),
                other => value.extend(['\\', other]),
            },
            (_, c) => value.push(c),
        }
    }
}

/// Parses the heredoc at the start of `text`. Returns its length in `text`, and its value with the
/// closing marker's indentation removed from each line.
fn heredoc(text: &str) -> Option<(usize, String)> {
    let mut lines = text.split('\n');
    let opening = lines.next()?;
    let (marker, mut body, mut len) = (opening[2..].trim(), Vec::<&str>::new(), opening.len() + 1);
    for line in lines {
        let indent = &line[..line.len() - line.trim_start().len()];
        if line.split_whitespace().next() == Some(marker) {
            let body: Vec<_> =
                body.iter().map(|it| it.strip_prefix(indent).unwrap_or(it)).collect();
            return Some((len + indent.len() + marker.len(), body.join("\n")));
        }
        body.push(line);
        len += line.len() + 1;
    }
    None
}

fn directives(path: &Path, text: &str) -> Result<Vec<Directive>, SyntaxError> {
    let file: Rc<Path> = path.into();
    // The directives of the file, and those of each open block.
    let mut levels: Vec<Vec<Directive>> = vec![Vec::new()];
    let (mut is_open, mut last_line) = (false, 1);
    for Word { text, is_quoted, line, starts_line } in words(&file, &with_environment(text))? {
        last_line = line;
        let (line, depth) = (Line { file: file.clone(), number: line }, levels.len());
        let level = &mut levels[depth - 1];
        // A list of addresses continues after a comma.
        let has_comma =
            |it: &Directive| depth == 1 && it.args.last().unwrap_or(&it.name).ends_with(',');
        let current = level.last_mut().filter(|it| is_open && (!starts_line || has_comma(it)));
        match (if is_quoted { "" } else { text.as_str() }, current) {
            ("{", _) if depth > MAX_DEPTH => {
                return Err(SyntaxError(line, "too many nested blocks".into()));
            }
            ("{", current) => {
                if current.is_none() {
                    level.push(Directive {
                        line,
                        name: String::new(),
                        args: Vec::new(),
                        block: Vec::new(),
                    });
                }
                levels.push(Vec::new());
                is_open = false;
            }
            ("}", _) => {
                let block = levels.pop().unwrap_or_default();
                let parent = levels.last_mut().and_then(|level| level.last_mut());
                parent.ok_or_else(|| SyntaxError(line, "unexpected }".into()))?.block = block;
                is_open = false;
            }
            (_, Some(current)) => current.args.push(text),
            (_, None) => {
                level.push(Directive { line, name: text, args: Vec::new(), block: Vec::new() });
                is_open = true;
            }
        }
    }
    let unclosed =
        |_| SyntaxError(Line { file, number: last_line }, "the file ends before a }".into());
    <[_; 1]>::try_from(levels).map(|[all]| all).map_err(unclosed)
}

struct Importer<'a> {
    report: &'a Report,
    snippets: HashMap<String, Vec<Directive>>,
    directives: usize,
}

impl Importer<'_> {
    fn expand(&mut self, all: Vec<Directive>, depth: usize) -> Result<Vec<Directive>, SyntaxError> {
        let mut expanded = Vec::new();
        for mut directive in all {
            self.directives += 1;
            if depth > MAX_DEPTH || self.directives > MAX_DIRECTIVES {
                return Err(SyntaxError(directive.line, "too many nested imports".into()));
            }
            let is_unset = directive.name.starts_with("{$") && directive.name.ends_with('}');
            if is_unset && directive.args.is_empty() && directive.block.is_empty() {
                self.report.note(&directive, "the variable is not set, so the line is empty");
                continue;
            }
            if let Some(name) = directive.name.strip_circumfix('(', ')') {
                self.snippets.insert(name.into(), directive.block);
            } else if let Some(mut imported) = self.imported(&directive)? {
                imported.iter_mut().for_each(|it| fill_in(it, &directive.args[1..]));
                expanded.extend(self.expand(imported, depth + 1)?);
            } else {
                directive.block = self.expand(std::mem::take(&mut directive.block), depth + 1)?;
                expanded.push(directive);
            }
        }
        Ok(expanded)
    }

    /// Returns the directives that an `import` expands to.
    fn imported(&self, directive: &Directive) -> Result<Option<Vec<Directive>>, SyntaxError> {
        let Some(name) = directive.args.first().filter(|_| directive.name == "import") else {
            return Ok(None);
        };
        if let Some(snippet) = self.snippets.get(name) {
            return Ok(Some(snippet.clone()));
        }
        let path = directive.line.file.parent().unwrap_or(Path::new("")).join(name);
        let mut all = Vec::new();
        let files = if includes::is_pattern(name) {
            includes::files_for(&path, directive, self.report)
        } else {
            Some(vec![path])
        };
        let Some(files) = files else { return Ok(None) };
        for file in files {
            let Ok(text) = includes::read(&file) else { return Ok(None) };
            all.extend(directives(&file, &text)?);
        }
        Ok(Some(all))
    }
}

/// Replaces the placeholders for the arguments of an `import`.
fn fill_in(directive: &mut Directive, args: &[String]) {
    let all = |word: String| if word == "{args[:]}" { args.to_vec() } else { vec![word] };
    directive.args = std::mem::take(&mut directive.args).into_iter().flat_map(all).collect();
    for word in directive.args.iter_mut().chain([&mut directive.name]) {
        for (n, value) in args.iter().enumerate() {
            *word = word
                .replace(&format!("{{args[{n}]}}"), value)
                .replace(&format!("{{args.{n}}}"), value);
        }
    }
    directive.block.iter_mut().for_each(|child| fill_in(child, args));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snippets_quotes_and_heredocs() {
        let text = "(s) {\n\tx {args[0]} \"{\" `a \"b\"`\n}\na.com,\n b.com {\n\timport s {$UNSET_IN_TESTS:1} # c\n\
                    \ty <<END\n\t\tone\n\t\t two\n\t\tEND 200\n}\n";
        let all = parse(Path::new("a"), text, &Report::default()).unwrap();
        assert_eq!((all.len(), &*all[0].name, all[0].args()), (1, "a.com,", vec!["b.com"]));
        assert_eq!(all[0].block[0].args(), ["1", "{", "a \"b\""]);
        assert_eq!(
            (all[0].block[1].line.number, all[0].block[1].args()),
            (7, vec!["one\n two", "200"])
        );
        for text in ["a {\n", "}", "a \"b", "(s) {\nimport s\n}\nimport s"] {
            assert!(parse(Path::new("a"), text, &Report::default()).is_err(), "{text}");
        }
    }
}
