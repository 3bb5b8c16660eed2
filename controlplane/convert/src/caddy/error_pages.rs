//! Converts `handle_errors`.

use super::directives::{State, split_matcher};
use crate::model::{ErrorPage, Page};
use crate::report::{Directive, Unsupported, unsupported};

/// The statuses of the errors that Caddy and Corelane produce themselves.
const OWN_ERRORS: [u16; 7] = [403, 404, 413, 500, 502, 503, 504];

/// Converts a `handle_errors` that serves a file or a text for each status.
pub(super) fn error_pages(
    block: &Directive,
    site: &State<'_>,
) -> Result<Vec<ErrorPage>, Unsupported> {
    let is_listed = |status: &u16| {
        block.args.is_empty()
            || block
                .args
                .iter()
                .any(|it| *it == status.to_string() || *it == format!("{}xx", status / 100))
    };
    let listed =
        block.args.iter().filter_map(|it| it.parse().ok()).filter(|it| !OWN_ERRORS.contains(it));
    let mut pages: Vec<ErrorPage> = Vec::new();
    for status in OWN_ERRORS.into_iter().filter(is_listed).chain(listed) {
        let mut page = PageSearch { status, root: None, path: None, content: None, site };
        page.root = site
            .address
            .block
            .children("root")
            .find(|it| split_matcher(it).0 == "*")
            .and_then(|it| it.args.last().cloned());
        page.search(block, block)?;
        match (page.content, pages.last_mut()) {
            (Some(content), Some(last)) if last.content == content => last.statuses.push(status),
            (Some(content), _) => pages.push(ErrorPage { statuses: vec![status], content }),
            (None, _) => {}
        }
    }
    Ok(pages)
}

/// State of the search for one status's error page in a `handle_errors` block.
struct PageSearch<'a> {
    status: u16,
    site: &'a State<'a>,
    root: Option<String>,
    path: Option<String>,
    content: Option<Page>,
}

impl PageSearch<'_> {
    fn search(&mut self, errors: &Directive, block: &Directive) -> Result<(), Unsupported> {
        let status = self.status.to_string();
        let with_status = |text: &str| {
            text.replace("{err.status_code}", &status).replace("{http.error.status_code}", &status)
        };
        let mut all: Vec<_> = block.block.iter().filter(|it| !it.name.starts_with('@')).collect();
        all.sort_by_key(|it| {
            (
                ["root", "rewrite", "handle", "respond"]
                    .iter()
                    .position(|name| *name == it.name)
                    .unwrap_or(4),
                split_matcher(it).0 == "*",
            )
        });
        for directive in all {
            let (token, args) = split_matcher(directive);
            if self.content.is_some() || token != "*" && !self.holds(errors, token)? {
                continue;
            }
            match (&*directive.name, &args[..]) {
                ("root", [root]) => self.root = Some((*root).into()),
                ("rewrite", [path]) => {
                    self.path = self.path.take().or(Some(self.site.constant(&with_status(path))?))
                }
                ("handle", []) => self.search(errors, directive)?,
                ("respond", [body] | [body, _]) if body.len() != 3 => {
                    let text =
                        with_status(body).replace("{err.status_text}", "{http.error.status_text}");
                    let phrase = String::from_utf8_lossy(http_codec::reason_phrase(self.status));
                    self.content = Some(Page::Body(
                        self.site.constant(&text.replace("{http.error.status_text}", &phrase))?,
                    ));
                }
                ("file_server", []) => {
                    let root = self.site.constant(self.root.as_deref().unwrap_or("."))?;
                    self.content = self.path.as_ref().map(|path| {
                        Page::File(format!(
                            "{}/{}",
                            root.trim_end_matches('/'),
                            path.trim_start_matches('/')
                        ))
                    });
                }
                (name, _) => {
                    return unsupported(format!(
                        "{name} in line {} gives no file or fixed text",
                        directive.line.number
                    ));
                }
            }
        }
        Ok(())
    }

    /// Evaluates a matcher that compares the status, as in `{err.status_code} in [404, 410]`.
    fn holds(&self, errors: &Directive, token: &str) -> Result<bool, Unsupported> {
        let words = errors
            .children(token)
            .flat_map(|it| it.args.iter().chain(it.block.iter().flat_map(|it| &it.args)));
        let expression =
            words.filter(|it| *it != "expression").cloned().collect::<Vec<_>>().join(" ");
        let expression =
            expression.replace("{err.status_code}", "").replace("{http.error.status_code}", "");
        let comparison = |text: &str| {
            let (operator, numbers) = text.trim().split_once(' ')?;
            let numbers: Vec<u16> = numbers
                .split(',')
                .map(|it| it.trim_matches([' ', '[', ']']).parse().ok())
                .collect::<Option<_>>()?;
            let (status, first) = (self.status, *numbers.first()?);
            let results = [
                ("==", status == first),
                ("in", numbers.contains(&status)),
                (">=", status >= first),
                ("<=", status <= first),
                ("<", status < first),
                (">", status > first),
            ];
            results.into_iter().find(|(it, _)| *it == operator).map(|(_, holds)| holds)
        };
        let all = |text: &str| {
            text.split("&&").try_fold(true, |holds, it| Some(comparison(it)? && holds))
        };
        let holds = expression.split("||").try_fold(false, |holds, it| Some(all(it)? || holds));
        holds.ok_or_else(|| Unsupported(format!("{token} must compare the status")))
    }
}
