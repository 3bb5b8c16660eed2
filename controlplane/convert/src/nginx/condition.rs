//! Converts the condition of an `if`.

use super::Converter;
use super::scope::Scope;
use crate::conditions::Condition;
use crate::encoded::{Unit, translate};
use crate::model::{PathChange, Piece};
use crate::path_set::{PathSet, escape};
use crate::received::first_argument;
use crate::regex::{anchored, for_host_header};
use crate::report::{Directive, Unsupported, unsupported};
use crate::{is_hostname, network};

/// The comparison of a variable in an `if`, without its negation.
struct Comparison<'a> {
    variable: &'a str,
    /// A regex for the whole values that pass.
    regex: String,
    /// The only value that passes, if the operator is `=`.
    value: Option<String>,
}

impl Converter<'_> {
    /// Converts the condition of the `if` in `step`, for requests whose path has been changed by
    /// `path`. If it matches the path against a regex, makes that regex's capture groups available
    /// in `inner`, the scope of the `if` block.
    pub(super) fn condition(
        &self,
        step: &Directive,
        (scope, path): (&Scope<'_>, &PathChange),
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
            [test @ ("-f" | "-e" | "!-f" | "!-e"), "$request_filename" | "$document_root$uri"] => {
                let exists = match path {
                    // The target of a rewrite is expected to exist.
                    PathChange::Constant(_) => Condition::Constant(true),
                    _ => Condition::FileExists { or_directory: test.ends_with('e') },
                };
                return Ok(exists.negated_if(test.starts_with('!')));
            }
            // A switch such as a maintenance page, which is normally absent.
            [test @ ("-f" | "-e"), file] if !file.replace("$document_root", "").contains('$') => {
                self.report.error(step, format!("{test} {file} is taken as false"));
                return Ok(Condition::Constant(false));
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
        let condition =
            self.compare(Comparison { variable, regex, value }, (scope, path), inner)?;
        Ok(condition.negated_if(operator.starts_with('!')))
    }

    fn compare(
        &self,
        Comparison { variable, regex, value }: Comparison<'_>,
        (scope, path): (&Scope<'_>, &PathChange),
        inner: &mut Scope<'_>,
    ) -> Result<Condition, Unsupported> {
        let name = variable.trim_matches(['$', '{', '}']);
        let values = PathSet::pattern(regex.clone());
        let constant = |text: &str| Ok(Condition::Constant(values.clone()?.contains(text)));
        let inexact = || unsupported(format!("a route cannot test {variable} in this way"));
        match name {
            _ if scope.variables.contains_key(name) => {}
            "request_uri" => {
                // Captures come from the path, so they cannot have a part of the query.
                let has_query =
                    regex.contains(r"\?") || regex.replace("?:", "").contains(['=', '&']);
                inner.captures = (!has_query).then(|| regex.clone());
                return Condition::has_header(":path", regex);
            }
            "args" | "query_string" if !scope.variables.contains_key("args") => {
                return Condition::has_header(":query", regex);
            }
            "binary_remote_addr" | "proxy_add_x_forwarded_for" => return inexact(),
            _ => {}
        }
        match &scope.text(variable)?.0[..] {
            [] => constant(""),
            [Piece::Literal(text)] => constant(text),
            [Piece::Path] => {
                let regex = translate(&regex, Unit::Byte)?;
                inner.captures = Some(regex.clone());
                Condition::path_after(path, &regex)
            }
            [Piece::Variable(name)] => match (name.split_once(':').unwrap_or((name, "")), value) {
                (("scheme", _), _) => constant(if scope.is_tls { "https" } else { "http" }),
                (("method", _), _) => Condition::method(regex),
                (("host", _), value) => match scope.host.filter(|host| !host.starts_with('*')) {
                    Some(host) => constant(host),
                    None if value.is_some_and(|it| is_own_site(scope, &it)) => {
                        Ok(Condition::Constant(false))
                    }
                    None => Condition::header("host", for_host_header(&regex)),
                },
                // These directives run before a location can replace the address.
                (("client.address", _), Some(address)) if !address.contains('/') => {
                    Ok(Condition::Client(vec![network(&address)?], self.trust(&scope.of_server())?))
                }
                (("header", header), _) => header_condition(scope, header, &regex),
                (("query", parameter), Some(value))
                    if !value.is_empty()
                        && !value.contains('&')
                        && !scope.variables.contains_key("args") =>
                {
                    Condition::has_header(":query", first_argument(parameter, &value))
                }
                _ => inexact(),
            },
            _ => inexact(),
        }
    }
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
