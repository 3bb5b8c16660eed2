//! Adds header changes to an action, omitting changes that Corelane makes by default.

use documents::resources::model::FRAMING_HEADERS;

use super::model::{Action, HeaderChange, Piece, Text};
use super::report::{Unsupported, unsupported};

/// Headers that Corelane sets by default, each with the template variable that holds its value.
/// The [`ADDRESS_HEADERS`] are not among them.
const DEFAULTS: [(&str, &str); 2] =
    [("x-forwarded-host", "header:host"), ("x-forwarded-proto", "scheme")];
/// Headers that hold only the client's address by default, unless a trusted proxy has sent them.
pub(super) const ADDRESS_HEADERS: [&str; 2] = ["x-forwarded-for", "x-real-ip"];

fn check(name: &str, value: &Text) -> Result<(), Unsupported> {
    let is_token = !name.is_empty()
        && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"!#$%&'+-.^_`|~".contains(&it));
    match value.0.strip_suffix(&[Piece::Query]).unwrap_or(&value.0) {
        _ if !is_token => unsupported(format!("{name} is no name of a header")),
        pieces if pieces.iter().any(|it| matches!(it, Piece::Capture(_) | Piece::Query)) => {
            unsupported("a header cannot have the groups of a regular expression")
        }
        _ => Ok(()),
    }
}

/// Sets a request header, or removes it if its value is empty.
pub(super) fn request_header(
    action: &mut Action,
    name: &str,
    value: Result<Text, Unsupported>,
) -> Result<(), Unsupported> {
    let lower = name.to_ascii_lowercase();
    // Upgrades and keep-alive need no configuration.
    if lower != "host" && FRAMING_HEADERS.contains(&&*lower) {
        return Ok(());
    }
    let value = value?;
    check(name, &value)?;
    let is_default = value.is(&format!("header:{lower}"))
        && !lower.starts_with("x-forwarded-")
        && lower != "x-real-ip"
        || DEFAULTS.iter().any(|(header, variable)| *header == lower && value.is(variable));
    action.request_headers.retain(|it| !it.name().eq_ignore_ascii_case(name));
    match value.constant() {
        _ if is_default => {}
        Some("") if lower != "host" => {
            action.request_headers.push(HeaderChange::Remove(name.into()))
        }
        _ => action.request_headers.push(HeaderChange::Set(name.into(), value)),
    }
    Ok(())
}

pub(super) fn response_header(
    action: &mut Action,
    change: HeaderChange,
) -> Result<(), Unsupported> {
    let name = change.name().to_ascii_lowercase();
    match &change {
        HeaderChange::Set(_, value) | HeaderChange::Add(_, value) => check(&name, value)?,
        HeaderChange::Remove(_) => check(&name, &Text::default())?,
    }
    match &change {
        // The proxy writes the right value, and adds no Via to a response.
        _ if name == "content-length" || name == "connection" => return Ok(()),
        _ if FRAMING_HEADERS.contains(&&*name) || name == "via" => {
            return unsupported(format!("the proxy itself writes {name}"));
        }
        HeaderChange::Add(_, value) if value.constant() == Some("") => return Ok(()),
        HeaderChange::Add(..) => {}
        _ => action.response_headers.retain(|it| !it.name().eq_ignore_ascii_case(&name)),
    }
    action.response_headers.push(change);
    Ok(())
}

impl HeaderChange {
    pub(super) fn name(&self) -> &str {
        let (Self::Set(name, _) | Self::Add(name, _) | Self::Remove(name)) = self;
        name
    }
}
