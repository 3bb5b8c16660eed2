//! The requests and limits of injected containers, chosen so that a pod keeps its QoS class.

use serde_json::{Value, json};

use crate::objects::items;

/// The resource names, each with the amount that a sidecar gets in a pod of QoS class Guaranteed if
/// the sidecar template sets no limit.
const RESOURCES: [(&str, &str); 2] = [("cpu", "250m"), ("memory", "128Mi")];
const BOUNDS: [&str; 2] = ["requests", "limits"];

/// The sidecar's resource requests and limits, as overridden by pod annotations.
#[derive(Debug, Default)]
pub(super) struct Overrides<'a> {
    pub(super) cpu: Bounds<'a>,
    pub(super) memory: Bounds<'a>,
}

/// The request and the limit of one resource.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bounds<'a> {
    pub(super) request: Option<&'a str>,
    pub(super) limit: Option<&'a str>,
}

/// The `resources` of the injected containers for a pod with this `spec`.
pub(super) fn sidecar_resources(template: &Value, spec: &Value, own: &Overrides<'_>) -> Value {
    let containers = || {
        items(&spec["containers"]).chain(items(&spec["initContainers"])).map(|it| &it["resources"])
    };
    let has_budget = has_any(&spec["resources"], &BOUNDS);
    let is_guaranteed = !has_budget && containers().all(is_guaranteed);
    let is_best_effort = !containers().any(|it| has_any(it, &BOUNDS));
    // The containers of a pod with its own `resources` share those.
    let needs_none = has_budget || is_best_effort && !has_any(template, &["limits"]);
    let mut resources = if needs_none { json!({}) } else { template.clone() };
    for ((name, default), mut bounds) in RESOURCES.into_iter().zip([own.cpu, own.memory]) {
        if is_guaranteed {
            let configured = match &template["limits"][name] {
                Value::Null if amount(&template["requests"][name]) <= quantity(default) => {
                    default.into()
                }
                Value::Null => template["requests"][name].clone(),
                limit => limit.clone(),
            };
            BOUNDS.iter().for_each(|bound| resources[bound][name] = configured.clone());
            (bounds.request, bounds.limit) =
                (bounds.request.or(bounds.limit), bounds.limit.or(bounds.request));
        }
        for (bound, value) in BOUNDS.into_iter().zip([bounds.request, bounds.limit]) {
            value.into_iter().for_each(|value| resources[bound][name] = value.into());
        }
        // An annotation moves the template's other bound if the API server would reject the pair.
        let [request, limit] = BOUNDS.map(|bound| amount(&resources[bound][name]));
        match (limit.is_some() && request > limit, bounds.request, bounds.limit) {
            (true, Some(request), None) => resources["limits"][name] = request.into(),
            (true, None, Some(limit)) => resources["requests"][name] = limit.into(),
            _ => {}
        }
    }
    resources
}

fn has_any(resources: &Value, bounds: &[&str]) -> bool {
    let has = |bound| RESOURCES.iter().any(|(name, _)| amount(&resources[bound][name]).is_some());
    bounds.iter().any(has)
}

fn is_guaranteed(resources: &Value) -> bool {
    RESOURCES.iter().all(|(name, _)| {
        let [request, limit] = BOUNDS.map(|bound| amount(&resources[bound][name]));
        limit.is_some() && request.or(limit) == limit
    })
}

/// Parses a Kubernetes resource quantity into thousandths. Returns `None` for zero, which
/// Kubernetes treats as unset when it determines the QoS class.
fn amount(value: &Value) -> Option<u128> {
    let parsed = value.as_str().map_or_else(|| quantity(&value.to_string()), quantity);
    parsed.filter(|amount| *amount > 0)
}

/// Parses a Kubernetes quantity, such as `100m`, `64Mi` or `1e3`, into thousandths.
pub(super) fn quantity(text: &str) -> Option<u128> {
    let end = text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len());
    let (number, suffix) = (text[..end].parse::<f64>().ok()?, &text[end..]);
    let power = |suffixes: &[&str]| suffixes.iter().position(|it| *it == suffix).map(|n| n as i32);
    let binary = power(&["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]).map(|n| 1024_f64.powi(n));
    let decimal = power(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]).map(|n| 3 * (n - 3));
    let exponent = decimal.or_else(|| suffix.strip_prefix(['e', 'E'])?.parse().ok());
    let factor = binary.or(exponent.map(|exponent| 10_f64.powi(exponent)))?;
    Some((number * factor * 1e3).round() as u128)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(cpu: &str, memory: &str) -> Value {
        let amounts = json!({"cpu": cpu, "memory": memory});
        json!({"requests": amounts, "limits": amounts})
    }

    fn pod(resources: &Value) -> Value {
        json!({"containers": [{"resources": resources}]})
    }

    #[test]
    fn a_pod_keeps_its_qos_class() {
        let template = json!({"requests": {"cpu": "10m", "memory": "32Mi"}});
        let limited = json!({"limits": {"cpu": 1, "memory": "64Mi"}});
        let other_units = json!({
            "requests": {"cpu": "1000m", "memory": "1073741824"},
            "limits": {"cpu": "1", "memory": "1Gi"},
        });
        let with_budget =
            json!({"resources": both("1", "1Gi"), "containers": [{"resources": both("1", "1Gi")}]});
        for (template, spec, expected) in [
            (&template, pod(&other_units), both("250m", "128Mi")),
            (
                &limited,
                pod(&other_units),
                json!({"requests": limited["limits"], "limits": limited["limits"]}),
            ),
            (&template, pod(&template), template.clone()),
            (&template, pod(&json!({})), json!({})),
            (&limited, pod(&json!({})), limited.clone()),
            (&template, with_budget, json!({})),
        ] {
            assert_eq!(
                sidecar_resources(template, &spec, &Overrides::default()),
                expected,
                "{spec}"
            );
        }
    }

    #[test]
    fn annotations_replace_the_template() {
        let template = both("100m", "64Mi");
        let own = Overrides {
            cpu: Bounds { request: Some("2"), limit: None },
            memory: Bounds { request: None, limit: Some("32Mi") },
        };
        for spec in [pod(&both("1", "1Gi")), pod(&json!({"requests": {"cpu": "1"}}))] {
            assert_eq!(sidecar_resources(&template, &spec, &own), both("2", "32Mi"), "{spec}");
        }
    }

    #[test]
    fn quantities_are_parsed() {
        let parsed = ["100m", "0.5", "1Ki", "2k", "1e3", "", "1x", "-1", "Mi"].map(quantity);
        assert_eq!(parsed[..5], [100, 500, 1_024_000, 2_000_000, 1_000_000].map(Some));
        assert_eq!(parsed[5..], [None; 4]);
    }
}
