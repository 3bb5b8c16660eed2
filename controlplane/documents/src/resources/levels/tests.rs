//! Compares the schemas with `released.txt`, which lists what earlier releases accept.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::json;

use super::*;
use crate::resources::KINDS;
use crate::resources::schema::FieldType;

/// Each kind, field and value, as in `Keyspace.spec.eviction=noeviction`, with its level.
type Levels = BTreeMap<String, u32>;

fn values_of(field_type: &FieldType) -> Vec<&'static str> {
    match field_type {
        FieldType::OneOf { supported, .. } => supported.to_vec(),
        FieldType::List { of, .. } => values_of(of),
        FieldType::Either(one, other) => [values_of(one), values_of(other)].concat(),
        _ => Vec::new(),
    }
}

fn list_fields(levels: &mut Levels, parent: &str, parent_level: u32, fields: &[Field]) {
    let is_supported = |field: &&Field| !matches!(field.field_type, FieldType::Unsupported { .. });

    for field in fields.iter().filter(is_supported) {
        let path = format!("{parent}.{}", field.name);
        let level = parent_level.max(field.since);

        let values = values_of(&field.field_type);
        for value in &values {
            levels.insert(format!("{path}={value}"), level);
        }
        // Fields may share a list of newer values, of which each accepts only some.
        let applies = |it: &&NewerValue| values.is_empty() || values.contains(&it.name);
        for value in field.newer.iter().filter(applies) {
            levels.insert(format!("{path}={}", value.name), level.max(value.since));
        }

        list_fields(levels, &path, level, field.field_type.fields());
        levels.insert(path, level);
    }
}

fn current_levels() -> Levels {
    let mut levels = Levels::new();

    for kind in KINDS {
        levels.insert(kind.name.into(), kind.since);
        list_fields(&mut levels, kind.name, kind.since, kind.fields);
    }
    levels
}

/// Reads `released.txt`. After [`LEVEL`] was raised, `CORELANE_UPDATE=1` adds the level before it.
fn released_levels(current: &Levels) -> Levels {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/resources/levels/released.txt");
    let parse = |line: &str| {
        let (level, name) = line.split_once(' ').unwrap();
        (name.to_owned(), level.parse().unwrap())
    };
    let mut released: Levels = std::fs::read_to_string(&path).unwrap().lines().map(parse).collect();

    if std::env::var_os("CORELANE_UPDATE").is_some() {
        let first_missing = released.values().max().map_or(0, |level| level + 1);
        let added = current.iter().filter(|(_, level)| (first_missing..LEVEL).contains(*level));
        released.extend(added.map(|(name, level)| (name.clone(), *level)));

        let lines: Vec<_> = released.iter().map(|(name, it)| format!("{it} {name}\n")).collect();
        std::fs::write(&path, lines.concat()).unwrap();
    }
    released
}

fn mistakes(current: &Levels, released: &Levels) -> Vec<String> {
    let check = |(name, level): (&String, &u32)| match released.get(name) {
        Some(old) if old != level => Some(format!("{name} was released at level {old}")),
        None if *level != LEVEL => Some(format!("{name} is new, and needs the level {LEVEL}")),
        _ => None,
    };
    let removed = released.keys().filter(|name| !current.contains_key(*name));

    let mut mistakes: Vec<_> = current.iter().filter_map(check).collect();
    mistakes.extend(removed.map(|name| format!("{name} was released, and must stay")));
    mistakes
}

#[test]
fn new_kinds_fields_and_values_have_the_level_of_this_release() {
    let current = current_levels();

    let mistakes = mistakes(&current, &released_levels(&current));

    let advice = "mark a field with `.since(N)`, and a value with `.with_newer(..)`";
    assert!(mistakes.is_empty(), "{}\n{advice}", mistakes.join("\n"));
}

#[test]
fn a_forgotten_or_changed_level_is_a_mistake() {
    let released = Levels::from([("A".into(), 0), ("A.gone".into(), 0), ("A.old".into(), 2)]);
    let current = [("A", 0), ("A.old", 3), ("A.marked", LEVEL), ("A.unmarked", 0)];

    let found = mistakes(&current.map(|(name, level)| (name.into(), level)).into(), &released);

    let names: Vec<_> = found.iter().filter_map(|text| text.split(' ').next()).collect();
    assert_eq!(names, ["A.old", "A.unmarked", "A.gone"]);
}

#[track_caller]
fn check(kind: &str, spec: &Value, level: u32) {
    let part = newest_part(kind, &json!({"spec": spec}));
    assert_eq!(part.map_or(0, |it| it.level), level, "{spec}");
}

#[test]
fn levels_of_memory_settings() {
    for (spec, level) in [
        (json!({"eviction": "allkeys-adaptive"}), 6),
        (json!({"eviction": "allkeys-lfu"}), 0),
        (json!({"settings": {"maxmemory-policy": "Volatile-Adaptive"}}), 6),
        (json!({"settings": {"MaxMemory-Clients": "5%"}}), 6),
        (json!({"settings": {"maxmemory-clients": 1024}}), 6),
        (json!({"settings": {"maxmemory-clients": 0}}), 4),
        (json!({"settings": {"maxmemory-clients": "0", "timeout": 5}}), 4),
    ] {
        check("Keyspace", &spec, level);
    }
}

#[test]
fn levels_of_rules() {
    let remove = |name: &str| json!({"filters": [{"requestHeaderModifier": {"remove": [name]}}]});
    let pattern =
        |it: &str| json!({"matches": [{"path": {"type": "RegularExpression", "value": it}}]});
    let headers = |a: &str, b: &str| json!({"matches": [{"headers": [{"name": a}, {"name": b}]}]});
    let template = |it: &str| json!([{"headerTemplate": {"request": [{"value": it}]}}]);

    for (rule, level) in [
        (remove("X-Request-Id"), 2),
        (remove("X-Debug"), 0),
        (pattern("/{id}"), 2),
        (pattern("/[0-9]+"), 0),
        (headers("a", "A"), 2),
        (headers("a", "b"), 0),
        (headers("a", ":path"), 5),
        (json!({"filters": template("${host}")}), 3),
        (json!({"filters": template("${claim:sub}")}), 4),
        (json!({"backendRefs": [{"filters": []}]}), 0),
        (json!({"backendRefs": [{"filters": [{"type": "CORS"}]}]}), 3),
        (json!({"backendRefs": [{"filters": template("${var:a}")}]}), 6),
    ] {
        check("HTTPRoute", &json!({"rules": [rule]}), level);
    }
}

#[test]
fn levels_of_limits() {
    for (limit, level) in [
        (json!({"rate": 1, "key": ["path"], "cost": 2}), 0),
        (json!({"key": ["path", "query:page"]}), 1),
        (json!({"overrides": [{"values": [""]}]}), 2),
        (json!({"overrides": [{"rate": 0}]}), 4),
        (json!({"key": ["claim:sub"]}), 4),
        (json!({"cost": {"byMethod": {}}}), 4),
        (json!({"chargeAfter": {"jsonField": "a"}}), 4),
        (json!({"chargeAfter": {"jsonField": "a + b"}}), 6),
        (json!({"chargeAfter": {"jsonField": ["a"]}}), 6),
    ] {
        check("RateLimitPolicy", &json!({"limits": [limit]}), level);
    }
}

#[test]
fn levels_of_jobs() {
    for (spec, level) in [
        (json!({"schedule": "@daily", "command": {"env": {"pool": "x"}}}), 0),
        (json!({"dependsOn": ["a"]}), 0),
        (json!({"dependsOn": []}), 1),
        (json!({"command": {"env": {"schedule": "x"}}}), 1),
        (json!({"schedule": "@daily", "http": {"headersFrom": []}}), 1),
        (json!({"notify": [{"headersFrom": []}]}), 4),
        (json!({"notify": [{"events": ["Failed", "Succeeded"]}]}), 4),
        (json!({"queue": {"rate": 5}, "maxTasks": 9}), 6),
    ] {
        check("ScheduledJob", &spec, level);
    }
}

#[test]
fn the_newest_part_is_named() {
    let name = |kind, spec| newest_part(kind, &json!({"spec": spec})).unwrap().to_string();

    assert_eq!(name("JobPool", json!({"slots": 1})), "the kind JobPool");
    assert_eq!(
        name("Keyspace", json!({"cluster": {"standbyOf": "west"}})),
        "spec.cluster.standbyOf of the kind Keyspace"
    );
    assert_eq!(
        name("HTTPFilter", json!({"type": "Lua"})),
        "'Lua' in spec.type of the kind HTTPFilter"
    );
}
