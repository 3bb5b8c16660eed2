//! The fields of a rate limit that depend on the request: `when`, `cost` and `chargeAfter`.

use routing::config::input::{Key, Limit};
use routing::config::limits::{Condition, JsonSum, LateCharge, Plan};
use routing::config::route_path;

use super::ModelReader;
use super::filters::is_true;
use super::policy::key_named;
use crate::resources::formats::LIMIT_KEY;
use crate::resources::tree::{Entry, Node, Value, shortened};

/// Maximum number of alternatives in `chargeAfter.jsonField`. Each of their fields scans the body.
const MAX_JSON_ALTERNATIVES: usize = 8;

/// Reads `when`, `cost` and `chargeAfter` of the limit at `node`. `namespace` is the namespace of
/// the limit's policy.
pub(super) fn read(path: &str, node: &Node, namespace: &str, reader: &mut ModelReader<'_>) -> Plan {
    let field = json_field(path, node, reader);

    let path = format!("{path}.when");
    let conditions = value_map(&path, node.get("when"), reader).into_iter();
    let conditions = conditions.filter_map(|(entry, values)| {
        let read = condition(&entry.key, values, namespace);
        read.map_err(|it| reader.error(entry.at, format!("{path}.{}: {it}", shortened(&entry.key))))
            .ok()
    });
    let conditions = conditions.collect();

    let text = |field: &str| node.get("chargeAfter")?.get(field)?.text();
    let default_charge = node.get("chargeAfter").and_then(|it| reader.number(it, "default"));
    Plan {
        conditions,
        method_costs: method_costs(node).collect(),
        late_charge: field.or(text("header").map(|name| LateCharge::Header(name.into()))),
        default_late_charge: default_charge.map(|tokens| tokens.value),
        is_before_authentication: is_true(node, "beforeAuthentication"),
        exempts_preflights: false,
    }
}

/// Reads `chargeAfter.jsonField` of the limit at `node`: one sum of fields, or a list of them.
fn json_field(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<LateCharge> {
    let field = node.get("chargeAfter")?.get("jsonField")?;
    if field.items().len() > MAX_JSON_ALTERNATIVES {
        let text = format!(
            "{path}.chargeAfter.jsonField: expected at most {MAX_JSON_ALTERNATIVES} alternatives"
        );
        reader.error(field.at, text);
    }

    let texts = field.text().into_iter().chain(field.items().iter().filter_map(Node::text));
    let mut sums: Vec<JsonSum> = texts.map(JsonSum::parse).collect();

    // Documents of earlier releases have no lists or sums, and may name a member with " + " in it.
    if let Some(text) = field.text().filter(|text| text.contains(" + ")) {
        sums.push(JsonSum { paths: vec![text.split('.').map(String::from).collect()] });
    }
    (!sums.is_empty()).then_some(LateCharge::JsonField(sums))
}

/// Rejects `beforeAuthentication` in the limit at `node` if the limit needs the result of
/// authentication.
pub(super) fn check_order(path: &str, node: &Node, limit: &Limit, reader: &mut ModelReader<'_>) {
    if let Some(field) = node.get("beforeAuthentication")
        && limit.options.plan.is_before_authentication
        && limit.uses_identity()
    {
        let text = format!(
            "{path}.beforeAuthentication: consumers and claims are only known after authentication"
        );
        reader.error(field.at, text);
    }
}

/// The cost of a request whose method is not listed in `cost.byMethod`.
pub(super) fn default_cost(node: &Node) -> u32 {
    let cost = node.get("cost").map(|cost| cost.get("default").unwrap_or(cost));
    cost.and_then(tokens).unwrap_or(node.get("chargeAfter").is_none().into())
}

/// The entries of `cost.byMethod`.
pub(super) fn method_costs(node: &Node) -> impl Iterator<Item = (String, u32)> {
    let costs = node.get("cost").and_then(|cost| cost.get("byMethod"));
    let entries = costs.map_or(&[][..], Node::entries).iter();
    entries.filter_map(|entry| Some((entry.key.clone(), tokens(&entry.value)?)))
}

fn tokens(node: &Node) -> Option<u32> {
    node.whole()?.try_into().ok()
}

/// Reads a map of names to a value or a list of values. Numbers and booleans count as their text.
pub(super) fn value_map<'n>(
    path: &str,
    node: Option<&'n Node>,
    reader: &mut ModelReader<'_>,
) -> Vec<(&'n Entry, Vec<String>)> {
    let Some(node) = node else { return Vec::new() };
    if node.entries().is_empty() {
        reader.error(
            node.at,
            format!("{path}: expected a map with at least one name and its values"),
        );
    }
    let scalar = |node: &Node| match &node.value {
        Value::Text(text) | Value::Number(text) => Some(text.clone()),
        Value::Bool(value) => Some(value.to_string()),
        Value::Null | Value::List(_) | Value::Map(_) => None,
    };
    let read = |entry: &'n Entry| {
        let values: Option<Vec<_>> = match entry.value.items() {
            [] => scalar(&entry.value).map(|value| vec![value]),
            items => items.iter().map(scalar).collect(),
        };
        if values.is_none() {
            let (name, found) = (shortened(&entry.key), entry.value.described());
            reader.error(
                entry.at,
                format!("{path}.{name}: expected a value or a list of values, not {found}"),
            );
        }
        Some((entry, values?))
    };
    node.entries().iter().filter_map(read).collect()
}

fn condition(name: &str, values: Vec<String>, namespace: &str) -> Result<Condition, String> {
    let name = if matches!(name, "consumer" | "consumers") { "client.consumer" } else { name };
    if !(LIMIT_KEY.accepts)(name) {
        return Err(format!("unknown name; expected consumer, {}", LIMIT_KEY.expect));
    }
    let Some(key) = key_named(name) else {
        return values
            .iter()
            .map(|it| it.parse())
            .collect::<Result<_, _>>()
            .map(Condition::Address);
    };
    let normalize = |value: String| match key {
        Key::Path => route_path(&value).map(Into::into).map_err(|error| error.to_string()),
        Key::Route if !value.contains('/') => Ok(format!("{namespace}/{value}")),
        Key::Method => Ok(value.to_ascii_uppercase()),
        _ => Ok(value),
    };
    let values = values.into_iter().map(normalize).collect::<Result<_, _>>()?;
    Ok(Condition::OneOf(key, values))
}
