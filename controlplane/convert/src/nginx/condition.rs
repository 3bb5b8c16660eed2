//! Converts the condition of an `if`.

use documents::nginx;

use super::Converter;
use super::maps::source_input;
use super::scope::Scope;
use crate::conditions::Condition;
use crate::encoded::{Unit, translate};
use crate::file_root::FileRoot;
use crate::path_set::{PathSet, escape};
use crate::received::{first_argument, first_argument_matching};
use crate::regex::{anchored, for_host_header};
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{Found, TryFiles};
use crate::text::{Input, PATH, Part, QUERY, REQUEST_URI, Text, Variable, found_in, input};
use crate::{absolute, is_hostname, network};

/// The comparison of a variable in an `if`, without its negation.
struct Comparison<'a> {
    variable: &'a str,
    /// A regex for the whole values that pass.
    regex: String,
    /// The only value that passes, if the operator is `=`.
    value: Option<String>,
}

impl Converter<'_> {
    /// Converts the condition of the `if` in `step`. The groups of its regex become available in
    /// `inner`, the scope of the `if` block.
    pub(super) fn condition(
        &self,
        step: &Directive,
        scope: &Scope<'_>,
        inner: &mut Scope<'_>,
    ) -> Result<Condition, Unsupported> {
        let mut words = step.args();
        if let Some(first) = words.first_mut() {
            *first = first.strip_prefix('(').unwrap_or(first);
        }
        match words.pop().and_then(|last| last.strip_suffix(')')) {
            Some("") => {}
            last => words.extend(last),
        }
        let words = words.strip_prefix(&[""]).unwrap_or(&words);
        let (variable, operator, value) = match *words {
            [test @ ("-f" | "-d" | "-e" | "!-f" | "!-d" | "!-e"), file] => {
                return Ok(self.file_exists(scope, test, file)?.negated_if(test.starts_with('!')));
            }
            [variable] => (variable, "!~", "^0?$"),
            [variable, operator] if variable.starts_with('$') => (variable, operator, ""),
            [variable, operator, value] => (variable, operator, value),
            _ => return unsupported("the condition has no counterpart"),
        };
        let (regex, value) = match operator.trim_start_matches('!') {
            "=" => scope.constant(value).map(|value| (escape(&value), Some(value)))?,
            "~" | "~*" => (anchored(value, operator.ends_with('*')), None),
            _ => return unsupported(format!("the operator {operator} has no counterpart")),
        };
        let mut with_groups = inner.clone();
        let condition =
            self.compare(Comparison { variable, regex, value }, scope, &mut with_groups)?;
        if operator.starts_with('~') {
            *inner = with_groups;
        }
        Ok(condition.negated_if(operator.starts_with('!')))
    }

    fn file_exists(
        &self,
        scope: &Scope<'_>,
        test: &str,
        file: &str,
    ) -> Result<Condition, Unsupported> {
        let endings: &[&str] = match test.trim_start_matches('!') {
            "-f" => &[""],
            "-d" => &["/"],
            _ => &["", "/"],
        };
        let below = |name: &str| {
            file.strip_prefix(&format!("${name}")).or(file.strip_prefix(&format!("${{{name}}}")))
        };
        let (root, path) =
            match (scope.constant(file), below("request_filename"), below("document_root")) {
                // The root is the file itself, which may then have any name.
                (Ok(file), ..) => {
                    let dir = absolute(self.dir, &file);
                    (
                        FileRoot { dir, strip_prefix: "/file".into(), link_targets: Vec::new() },
                        Text::literal("/file"),
                    )
                }
                (_, own, other) => match (self.root(scope)?, own, other) {
                    (Some((root, None)), Some(rest), _) => {
                        (root, scope.text(&format!("${{uri}}{rest}"))?)
                    }
                    (Some((root, None)), _, Some(rest)) => {
                        (FileRoot { strip_prefix: String::new(), ..root }, scope.text(rest)?)
                    }
                    _ => return unsupported(format!("{file} is not below a root")),
                },
            };
        let paths = endings.iter().map(|end| Text::joined([path.clone(), Text::literal(end)]));
        let test = TryFiles::new(root, paths.collect::<Result<_, _>>()?)?;
        Ok(Condition::FileExists(TryFiles { found: Found::Continue, ..test }))
    }

    fn compare(
        &self,
        Comparison { variable, regex, value }: Comparison<'_>,
        scope: &Scope<'_>,
        inner: &mut Scope<'_>,
    ) -> Result<Condition, Unsupported> {
        let name = variable.trim_matches(['$', '{', '}']);
        let inexact = || unsupported(format!("a route cannot test {variable} in this way"));
        let text = match nginx::variable(name).filter(|_| !scope.variables.contains_key(name)) {
            Some(header @ Variable::Header(_)) => Text::of([Part::Variable(header)]),
            _ if matches!(name, "binary_remote_addr" | "proxy_add_x_forwarded_for") => {
                return inexact();
            }
            _ => scope.text_for_site(variable)?,
        };
        if let Some(text) = text.constant() {
            return inner.match_constant(&format!("^(?:{regex})$"), text).map(Condition::Constant);
        }
        let source = source_input(&text)?;
        inner.capture(source.clone(), &regex);
        match (text.parts(), value) {
            ([PATH], _) => {
                let regex = translate(&regex, Unit::Byte)?;
                inner.capture(input(PATH), &regex);
                PathSet::pattern(regex).map(Condition::path)
            }
            // A filter takes expressions whose automaton is too large for a route.
            ([REQUEST_URI], _) => Condition::has_header(":path", regex.clone())
                .or_else(|_| found_in(source, format!("^(?:{regex})$")).map(Condition::Filter)),
            ([QUERY], _) => Condition::has_header(":query", regex),
            ([Part::Variable(Variable::Method)], _) => Condition::method(regex),
            ([Part::Variable(Variable::Host)], Some(host)) if is_own_site(scope, &host) => {
                Ok(Condition::Constant(false))
            }
            ([Part::Variable(Variable::Host)], _) => {
                Condition::header("host", for_host_header(&regex))
            }
            // These directives run before a location can replace the address.
            ([Part::Variable(Variable::ClientAddress)], Some(address))
                if !address.contains('/') =>
            {
                Ok(Condition::Client(vec![network(&address)?], self.trust(&scope.of_server())?))
            }
            ([Part::Variable(Variable::Header(header))], _) => {
                header_condition(scope, header, &regex)
            }
            ([Part::Variable(Variable::QueryParameter(parameter))], value) => {
                let unless = |regex| {
                    Ok(Condition::has_header(":query", first_argument_matching(parameter, regex))?
                        .negated_if(true))
                };
                match value {
                    Some(value) if value.is_empty() => unless("[^&]+"),
                    Some(value) if !value.contains('&') => {
                        Condition::has_header(":query", first_argument(parameter, &value))
                    }
                    None if regex == "0?" => unless("[^&0][^&]*|0[^&]+"),
                    _ => inexact(),
                }
            }
            (parts, _)
                if parts.iter().any(is_inexact) || matches!(source, Input::ResponseHeader(_)) =>
            {
                inexact()
            }
            _ => found_in(source, format!("^(?:{regex})$")).map(Condition::Filter),
        }
    }
}

/// Whether a condition would see another value of this part than nginx, in another encoding or from
/// another proxy.
fn is_inexact(part: &Part) -> bool {
    matches!(*part, PATH | Part::Variable(Variable::ClientAddress | Variable::QueryParameter(_)))
}

/// Whether `host` is a name of the server, so that its requests have rules of their own.
fn is_own_site(scope: &Scope<'_>, host: &str) -> bool {
    is_hostname(host) && scope.server().children("server_name").any(|it| it.args().contains(&host))
}

/// Converts a comparison of `$http_NAME`, which can also stand for a header with underscores.
fn header_condition(scope: &Scope<'_>, name: &str, regex: &str) -> Result<Condition, Unsupported> {
    let with_dashes = Condition::header(name, regex.into())?;
    if !scope.is_on("underscores_in_headers") || !name.contains('-') {
        return Ok(with_dashes);
    }
    let both = vec![with_dashes, Condition::header(&name.replace('-', "_"), regex.into())?];
    let matches_missing = PathSet::pattern(regex.into())?.contains("");
    Ok(if matches_missing { Condition::All(both) } else { Condition::any(both) })
}
