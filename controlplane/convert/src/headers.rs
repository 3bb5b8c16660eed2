//! Adds header changes to an action, omitting changes that Corelane makes by default.

use documents::resources::model::FRAMING_HEADERS;
use routing::config::header_rules::{Case, HeaderAction, HeaderRule};

use super::model::{HeaderChange, Headers};
use super::report::{Unsupported, unsupported};
use super::text::{Choice, Input, Part, Template, Text, Variable, When};

/// Headers that hold only the client's address by default, unless a trusted proxy has sent them.
pub(super) const ADDRESS_HEADERS: [&str; 2] = ["x-forwarded-for", "x-real-ip"];

pub(super) fn check_name(name: &str) -> Result<(), Unsupported> {
    let is_token = !name.is_empty()
        && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"!#$%&'+-.^_`|~".contains(&it));
    if is_token { Ok(()) } else { unsupported(format!("{name} is no name of a header")) }
}

/// The value of a choice that depends on no condition.
pub(super) fn only_value(choice: &Choice) -> Option<&Template> {
    match &choice[..] {
        [(when, Text { template, source: None })] if when.is_empty() => Some(template),
        _ => None,
    }
}

/// A rule for the `statuses`, or for all responses if there are none.
pub(super) fn rule(
    name: &str,
    action: HeaderAction,
    statuses: &[u16],
    choice: Choice,
) -> HeaderRule {
    let case = |(mut when, text): (Vec<When>, Text)| {
        // The groups are those of the last condition.
        when.retain(|it| Some(it) != text.source.as_ref());
        when.extend(text.source);
        Case { when, value: text.template }
    };
    let cases = choice.into_iter().map(case).collect();
    HeaderRule { name: name.into(), action, statuses: statuses.into(), cases }
}

/// Whether a request has the header `name` with this value without any filter.
fn is_default(name: &str, value: &Template) -> bool {
    let variable = match name {
        "x-forwarded-host" => Variable::Header("host".into()),
        "x-forwarded-proto" => Variable::Scheme,
        _ if name.starts_with("x-forwarded-") || name == "x-real-ip" => return false,
        _ => Variable::Header(name.into()),
    };
    value.0 == [Part::Variable(variable)]
}

/// Checks that a filter can change a response header. `false` if there is no need to.
fn is_editable(name: &str) -> Result<bool, Unsupported> {
    check_name(name)?;
    match &*name.to_ascii_lowercase() {
        // The proxy writes the right value.
        "content-length" | "connection" => Ok(false),
        lower if FRAMING_HEADERS.contains(&lower) || lower == "via" => {
            unsupported(format!("the proxy itself writes {lower}"))
        }
        _ => Ok(true),
    }
}

impl Headers {
    fn forget(&mut self, name: &str) {
        self.changes.retain(|it| !it.name().eq_ignore_ascii_case(name));
        self.rules.retain(|it| !it.name.eq_ignore_ascii_case(name));
    }

    /// Sets a request header, or removes it if its value is empty.
    pub(super) fn set_in_request(
        &mut self,
        name: &str,
        value: Result<Choice, Unsupported>,
    ) -> Result<(), Unsupported> {
        let lower = name.to_ascii_lowercase();
        // Upgrades and keep-alive need no configuration.
        if lower != "host" && FRAMING_HEADERS.contains(&&*lower) {
            return Ok(());
        }
        check_name(name)?;
        if value.is_err() {
            self.hide_from_backend(name);
        }
        let choice = value?;
        let mut conditions = choice.iter().flat_map(|(when, text)| when.iter().chain(&text.source));
        if conditions.any(|it| matches!(it.input, Input::ResponseHeader(_))) {
            return unsupported("a request header cannot depend on the response");
        }
        if lower == "host" && only_value(&choice).is_none() {
            return unsupported("Host cannot depend on conditions");
        }
        self.forget(name);
        match only_value(&choice) {
            Some(value) if is_default(&lower, value) => {}
            Some(value) if value.0.is_empty() && lower != "host" => {
                self.changes.push(HeaderChange::Remove(name.into()));
            }
            Some(value) => self.changes.push(HeaderChange::Set(name.into(), value.clone())),
            None => self.rules.push(rule(name, HeaderAction::Set, &[], choice)),
        }
        Ok(())
    }

    /// Removes the client's header `name`, which the backend trusts. The proxy's own headers stay.
    pub(super) fn hide_from_backend(&mut self, name: &str) {
        let lower = name.to_ascii_lowercase();
        let is_own = lower == "host" || lower == "x-real-ip" || lower.starts_with("x-forwarded-");

        if !is_own && !FRAMING_HEADERS.contains(&&*lower) && check_name(name).is_ok() {
            self.changes.push(HeaderChange::Remove(name.into()));
        }
    }

    /// Changes a header of all responses.
    pub(super) fn change_response(&mut self, change: HeaderChange) -> Result<(), Unsupported> {
        match &change {
            _ if !is_editable(change.name())? => return Ok(()),
            HeaderChange::Add(_, value) if value.0.is_empty() => return Ok(()),
            HeaderChange::Add(..) => {}
            _ => self.forget(change.name()),
        }
        self.changes.push(change);
        Ok(())
    }

    /// Changes a response header depending on conditions.
    pub(super) fn add_response_rule(&mut self, rule: HeaderRule) -> Result<(), Unsupported> {
        let is_empty = rule.action != HeaderAction::Replace
            && rule.cases.iter().all(|case| case.value.0.is_empty());
        if is_editable(&rule.name)? && !is_empty && !rule.cases.is_empty() {
            self.rules.push(rule);
        }
        Ok(())
    }
}

impl HeaderChange {
    pub(super) fn name(&self) -> &str {
        let (Self::Set(name, _) | Self::Add(name, _) | Self::Remove(name)) = self;
        name
    }

    pub(super) fn value(&self) -> Option<&Template> {
        if let Self::Set(_, value) | Self::Add(_, value) = self { Some(value) } else { None }
    }
}
