//! Finds the redirects in a snippet of nginx configuration. No other directive is served.

/// The annotations with snippets, in the order in which nginx runs them.
pub(super) const SNIPPETS: [&str; 2] = ["server-snippet", "configuration-snippet"];

/// A `return` directive that redirects without a condition, or for one exact path.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Return<'a> {
    /// The path of the enclosing `location =`, if any.
    pub(super) path: Option<&'a str>,
    pub(super) status: u32,
    pub(super) url: &'a str,
}

impl<'a> Return<'a> {
    /// Parses one of the [`statements`]. Returns `None` for anything but a redirect.
    pub(super) fn parse(statement: &'a str) -> Option<Self> {
        let words = statement.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
        let words: Vec<_> = words.collect();
        let (path, directive) = match words[..] {
            ["location", "=", path, "{", ref body @ .., "}"] => (Some(path), body),
            _ => (None, &words[..]),
        };
        let (status, url) = match *directive {
            ["return", status, url] => (status.parse().ok()?, url),
            ["return", url] if url.contains("://") => (302, url),
            _ => return None,
        };
        matches!(status, 301 | 302 | 303 | 307 | 308).then_some(Self { path, status, url })
    }
}

/// Splits a snippet into its top-level directives and blocks, without comment lines. Braces of blocks
/// become separate words, and the last semicolon of a directive or block is left out.
pub(super) fn statements(snippet: &str) -> Vec<String> {
    let lines = snippet.lines().filter(|line| !line.trim_start().starts_with('#'));
    // A comment after a directive could contain further ones. As one statement, they are no redirect.
    if lines
        .clone()
        .any(|line| line.split([' ', '\t', ';', '{', '}']).any(|it| it.starts_with('#')))
    {
        return vec![snippet.into()];
    }
    let (mut all, mut current) = (Vec::new(), String::new());
    let (mut depth, mut is_in_variable) = (0_usize, false);
    for symbol in lines.flat_map(|line| line.chars().chain(['\n'])) {
        match symbol {
            '{' if !current.ends_with('$') => {
                depth += 1;
                current += " { ";
            }
            '}' if !is_in_variable => {
                depth = depth.saturating_sub(1);
                current.truncate(current.trim_end().trim_end_matches(';').len());
                current += " } ";
            }
            ';' if depth == 0 => {}
            _ => current.push(symbol),
        }
        if depth == 0 && (symbol == ';' || symbol == '}' && !is_in_variable) {
            all.push(std::mem::take(&mut current));
        }
        is_in_variable = current.ends_with("${") || is_in_variable && symbol != '}';
    }
    all.push(current);
    all.retain(|statement| !statement.trim().is_empty());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unconditional_redirects_are_found() {
        let snippet = "# deny all;\nlocation = /dav {\n return 301 $scheme://${host}/x;\n}\n\
            if ($cookie_a = '') { return 302 /login; } location = /a { deny all; return 301 /b; }\
            return 403; return \"https://new.test\";";
        let statements = statements(snippet);
        let found: Vec<_> = statements.iter().map(|it| Return::parse(it)).collect();
        let expected = [
            Some(Return { path: Some("/dav"), status: 301, url: "$scheme://${host}/x" }),
            None,
            None,
            None,
            Some(Return { path: None, status: 302, url: "https://new.test" }),
        ];
        assert_eq!(found, expected);
        let commented = super::statements("expires 1h; # expires 2h; return 301 /old;");
        assert!(commented.iter().all(|it| Return::parse(it).is_none()));
    }
}
