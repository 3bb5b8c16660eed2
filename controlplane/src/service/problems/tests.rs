//! Tests of the thresholds of problems, and of their order.

use base::replica_map::ReplicaSet;
use serde_json::{Value, json};

use super::*;

const NOW: u64 = 2_000_000_000;

/// The problems of nodes with these status fields and health reports, as `kind subject [nodes]`.
fn problems(nodes: &[(Value, Value)]) -> Vec<String> {
    let mut seen = Observations { now: NOW, ..Observations::default() };
    for (number, (fields, health)) in (1..).zip(nodes) {
        let mut status = json!({"name": format!("{number}"), "role": "voter", "serves": 0});
        fields.as_object().unwrap().iter().for_each(|(name, it)| status[name] = it.clone());
        seen.status.nodes.push(serde_json::from_value(status).unwrap());
        seen.health.insert(format!("{number}"), serde_json::from_value(health.clone()).unwrap());
    }
    let text = |it: &Problem| format!("{} {} [{}]", it.kind, it.subject, it.nodes.join(","));
    seen.problems().iter().map(text).collect()
}

#[test]
fn a_replica_with_a_lower_limit_than_its_keys_need_is_reported() {
    let node = |role: &str, limit: u64| {
        let cache = json!({
            "role": role, "epoch": 1, "primary": 1, "inSync": true, "copies": 3, "lag": 0,
            "usedBytes": 0, "limitBytes": 0,
        });

        let usage = json!({"usedBytes": 400, "limitBytes": limit});
        (json!({"cache": cache}), json!({"resources": {"cache": usage, "cacheEvicts": true}}))
    };
    let too_small = |nodes: &[(Value, Value)]| {
        let mut found = problems(nodes);
        found.retain(|problem| problem.starts_with("replica_too_small"));
        found
    };

    let unequal = [node("primary", 500), node("replica", 100), node("replica", 400)];
    assert_eq!(too_small(&unequal), ["replica_too_small Node 2 [2]"]);
    assert!(too_small(&[node("primary", 100), node("replica", 100)]).is_empty());

    let mut dropped = node("replica", 0);
    dropped.0["cache"]["problems"] = json!([CacheStatus::LACKS_MEMORY]);
    assert_eq!(too_small(&[node("primary", 0), dropped]), ["replica_too_small Node 2 [2]"]);
}

#[test]
fn a_primary_that_waits_for_a_small_replica_names_the_way_out() {
    let remedy = |first_role: &str, problems: &[&str]| {
        let mut seen = Observations { now: NOW, ..Observations::default() };
        for (name, role, problems) in [("1", first_role, &[][..]), ("2", "replica", problems)] {
            let cache = json!({
                "role": role, "epoch": 1, "inSync": false, "copies": 2, "lag": 0,
                "usedBytes": 0, "limitBytes": 0, "problems": problems,
            });
            let status = json!({"name": name, "role": "voter", "serves": 0, "cache": cache});
            seen.status.nodes.push(serde_json::from_value(status).unwrap());
        }
        seen.problems().into_iter().find(|it| it.kind == "cache_unavailable").unwrap().remedy
    };

    assert!(remedy("primary", &[CacheStatus::LACKS_MEMORY]).contains("`acknowledge: primary`"));
    assert!(!remedy("primary", &[]).contains("acknowledge"));
    assert!(!remedy("replica", &[CacheStatus::LACKS_MEMORY]).contains("acknowledge"));
}

#[test]
fn crashes_are_summed_over_the_cluster() {
    let restarting = |counts: [u32; 3]| {
        let nodes = counts.map(|count| (json!({}), json!({"recentCrashes": count})));
        let mut found = problems(&nodes);
        found.retain(|problem| problem.starts_with("node_restarting"));
        found
    };

    assert_eq!(restarting([2, 0, 1]), ["node_restarting Cluster [1,3]"]);
    assert_eq!(restarting([3, 0, 1]), ["node_restarting Node 1 [1]"]);
    assert!(restarting([2, 0, 0]).is_empty());
    assert!(restarting([1, 1, 1]).is_empty());
}

#[test]
fn reports_become_problems_at_their_thresholds() {
    let usage = |used: u64, limit: u64| json!({"usedBytes": used, "limitBytes": limit});
    for (health, expected) in [
        (json!({}), None),
        (json!({"resources": {"cache": usage(89, 100)}}), None),
        (json!({"resources": {"cache": usage(90, 100)}}), Some("memory_high Node 1")),
        (json!({"resources": {"cache": usage(99, 100), "cacheEvicts": true}}), None),
        (
            json!({"resources": {"cache": usage(99, 100), "cacheEvicts": true, "cacheLoadedBytes": 150}}),
            Some("memory_high Node 1"),
        ),
        (
            json!({"resources": {"cache": usage(99, 160), "cacheEvicts": true, "cacheLoadedBytes": 150}}),
            None,
        ),
        (json!({"resources": {"cache": usage(99, 0)}}), None),
        (json!({"resources": {"process": usage(95, 100)}}), Some("memory_high Node 1")),
        (json!({"resources": {"disk": usage(95, 100)}}), Some("disk_low Node 1")),
        (json!({"resources": {"disk": usage(950 << 30, 1_000 << 30)}}), None),
        (json!({"usedInodes": 55, "totalInodes": 60}), Some("disk_low Node 1")),
        (json!({"usedInodes": 950_000, "totalInodes": 1_000_000}), None),
        (json!({"recent": {"diskWaitMs": 999}}), None),
        (json!({"recent": {"diskWaitMs": 1_000}}), Some("disk_slow Node 1")),
        (json!({"recent": {"diskWaitMs": 5_000}, "diskStall": {}}), Some("disk_stalled Node 1")),
        (json!({"hasSnapshotFailed": true}), Some("snapshot_failed Node 1")),
        (json!({"recent": {"outOfMemory": 1}}), Some("cache_full Node 1")),
        (json!({"recent": {"authUnavailable": 10, "http": [0, 100_000]}}), None),
        (json!({"recent": {"authUnavailable": 3}}), Some("auth_unavailable Node 1")),
        (json!({"recent": {"scriptBusy": 1}}), Some("script_busy Node 1")),
        (json!({"stalls": [{"cause": "cpu", "count": 1_000}]}), None),
        (json!({"hungTurns": [{"durationMs": 10_000}]}), Some("shard_stalled Node 1")),
        (json!({"recent": {"http": [2, 2]}}), None),
        (json!({"recent": {"http": [3, 6]}}), Some("http_errors Node 1")),
        (json!({"recent": {"http": [9, 50]}}), None),
        (
            json!({"recent": {"http": [10, 100], "routes": {"default/a": [10, 20]}}}),
            Some("http_errors Route a"),
        ),
        (json!({"certificates": {"a": NOW + 15 * 86_400}}), None),
        (json!({"certificates": {"a": NOW + 1}}), Some("certificate_expiring Certificate a")),
        (json!({"certificates": {"a": NOW}}), Some("certificate_invalid Certificate a")),
        (json!({"reloadErrors": ["a.yaml:1: no kind"]}), Some("reload_rejected Node 1")),
        (json!({"unchargedLimits": ["tokens"]}), Some("usage_missing Limit tokens")),
        (json!({"mismatchedLimits": {"api": ["west"]}}), Some("shared_limit_differs Limit api")),
        (json!({"jobs": {"loading": true}}), Some("starting Node 1")),
        (json!({"jobs": {"absent": {"a": "its state is kept"}}}), Some("job_absent Job a")),
        (json!({"jobs": {"failing_tasks": {"a": "503"}}}), Some("job_tasks_failing Job a")),
        (json!({"jobs": {"dropped": {"a": "no slot"}}}), Some("job_runs_dropped Job a")),
        (json!({"jobs": {"blocked": {"a": "no worker"}}}), Some("job_blocked Job a")),
    ] {
        let expected: Vec<_> = expected.iter().map(|text| format!("{text} [1]")).collect();
        assert_eq!(problems(&[(json!({}), health.clone())]), expected, "{health}");
    }
}

#[test]
fn shared_problems_are_listed_once_and_critical_ones_first() {
    let health = json!({"certificates": {"a": NOW + 1}});
    let nodes = [
        (json!({"clockOffsetMs": -900}), health.clone()),
        (json!({}), health),
        (json!({"silent": "silent for 3 s", "faults": ["outdated"]}), Value::Null),
        (json!({}), Value::Null), // an older release
    ];
    let expected = [
        "node_down Node 3 [3]",
        "certificate_expiring Certificate a [1,2]",
        "clock_skew Node 1 [1]",
    ];
    assert_eq!(problems(&nodes), expected);
}

#[test]
fn the_clock_that_differs_from_the_majority_is_named() {
    let skewed = |second: i64, third: i64| {
        let voter = |offset: i64| (json!({"role": "voter", "clockOffsetMs": offset}), json!({}));
        problems(&[(json!({"role": "leader"}), json!({})), voter(second), voter(third)])
    };

    assert_eq!(skewed(600_000, 600_020), ["clock_skew Node 1 [1]"]);
    assert_eq!(skewed(0, 600_000), ["clock_skew Node 3 [3]"]);
    assert_eq!(skewed(-9_000, 9_000), ["clock_skew Node 2 [2]", "clock_skew Node 3 [3]"]);
}

#[test]
fn the_manual_lists_each_kind() {
    let page = include_str!("../../../../docs/reference/monitoring.md");
    for kind in KINDS {
        assert!(
            page.contains(&format!("| `{}` | {} |", kind.name, kind.severity.name())),
            "{}",
            kind.name
        );
    }
}

#[test]
fn an_expired_node_certificate_is_named_instead_of_a_lost_quorum() {
    let mut seen = Observations {
        rejected_node: Some(("4".into(), "has expired")),
        ..Observations::default()
    };
    assert!(seen.problems().is_empty(), "open connections still work");
    seen.status.stale = Some("no leader is known".into());
    let [problem] = &seen.problems()[..] else { panic!("one problem") };
    assert_eq!((&*problem.kind, &*problem.subject), ("certificate_invalid", "Node 4"));
    assert!(problem.remedy.contains("cluster leave"));
}

#[test]
fn copies_in_one_zone_are_a_problem_if_a_spare_could_spread_them() {
    let with_zones = |copies: &str, spares: &str| {
        let node = |role: &str, zone: char| {
            let cache = json!({
                "role": role, "epoch": 1, "primary": 1, "inSync": true, "copies": 3, "lag": 0,
                "usedBytes": 0, "limitBytes": 0,
            });
            (json!({"zone": zone, "cache": cache}), json!({}))
        };
        let copies = copies.chars().map(|zone| node("replica", zone));
        let nodes: Vec<_> = copies.chain(spares.chars().map(|zone| node("spare", zone))).collect();
        problems(&nodes)
    };

    assert_eq!(with_zones("aba", "bc"), ["copies_in_one_zone Cache [1,3]"]);
    assert!(with_zones("abc", "abcd").is_empty());
    assert!(with_zones("aab", "ab").is_empty(), "no copy could move");
}

#[test]
fn lost_sidecars_and_expiring_credentials_are_listed() {
    let in_hours = |hours: u64| (NOW + hours * 3_600) * 1_000;
    let nodes = [
        json!({"lostInstances": {"api": 2}, "expiringTokens": {"web": NOW + 1}}),
        json!({"certifiedUntilMs": in_hours(35), "expiringTokens": {"web": NOW - 1}}),
        json!({"certifiedUntilMs": in_hours(23)}),
    ];
    let expected = [
        "sidecars_cut_off Service api []",
        "credential_expiring Token of web []",
        "credential_expiring Node 3 [3]",
    ];
    assert_eq!(problems(&nodes.map(|status| (status, json!({})))), expected);
}

#[test]
fn the_last_listed_problem_of_a_kind_counts_the_others() {
    let problems = (0..23).map(|job| kinds::JOB_SCHEDULE_HELD.problem(job.to_string(), "held"));
    let listed = limit_each_kind(problems.collect());

    assert_eq!(listed.len(), MAX_PER_KIND);
    assert_eq!(listed[18].cause, "held");
    assert_eq!(listed[19].cause, "held (at least 3 more of this kind are not listed)");
}

/// Three voters, of which those in `down` are silent.
fn voters(down: &[u64]) -> Observations {
    let mut seen = Observations::default();

    for number in 1..=3 {
        let silent = down.contains(&number).then_some("silent for 3 s");
        let status =
            json!({"name": number.to_string(), "role": "voter", "serves": 0, "silent": silent});
        seen.status.nodes.push(serde_json::from_value(status).unwrap());
    }
    seen
}

#[test]
fn a_wrong_clock_is_corrected_before_a_new_cluster_is_advised() {
    let mut seen = voters(&[2, 3]);
    seen.status.stale = Some("no leader is known".into());
    assert!(seen.problems()[0].remedy.contains("new cluster"));

    seen.handshake_faults.insert("2".into(), HandshakeFault::Dates);
    assert_eq!(seen.problems()[0].kind, "no_quorum");
    assert_eq!(seen.problems()[0].remedy, CORRECT_CLOCKS);
}

#[test]
fn a_replica_set_without_a_running_copy_is_named() {
    let spec =
        serde_json::from_value(json!({"primaries": 2, "replicas": 1, "acknowledge": "replicas"}))
            .unwrap();
    let mut map = ReplicaMap::new(1, spec, ReplicaSet::new(2, 1));
    map.sets[0].in_sync.insert(3, 1);
    map.sets.push(ReplicaSet::new(1, 1));

    let unavailable = |down: &[u64]| {
        let seen = Observations { sharded_map: Some(map.clone()), ..voters(down) };
        let problems = seen.problems().into_iter().filter(|it| it.kind == "cache_unavailable");
        problems.map(|it| it.subject).collect::<Vec<_>>()
    };

    assert_eq!(unavailable(&[2, 3]), ["Replica set 1"]);
    assert!(unavailable(&[2]).is_empty(), "node 3 can take over");
    assert!(unavailable(&[1]).is_empty(), "the second set has no slots yet");
}
