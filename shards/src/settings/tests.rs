//! Tests of setting CONFIG parameters and reading them back.

use super::*;

#[test]
fn bytes_have_units() {
    for (text, expect) in [
        ("100", Some(100)),
        ("1k", Some(1_000)),
        ("1Kb", Some(1_024)),
        ("2MB", Some(2 << 20)),
        ("1gb", Some(1 << 30)),
        ("", None),
        ("x", None),
        ("-1", None),
        ("1tb", None),
        ("99999999999gb", None),
    ] {
        assert_eq!(base::size::parse_bytes(text), expect, "{text}");
    }
}

/// The `save` parameter must be accepted, because existing deployment scripts set it.
#[test]
fn save_points_are_parsed_and_displayed() {
    let save = parameter("save").unwrap();
    let set = |settings: &mut Settings, value: &str| {
        save.set.unwrap()(settings, value.as_bytes()).map(|()| (save.get)(settings))
    };
    let mut settings = Settings { durability: Durability::Everysec, ..Settings::default() };
    assert_eq!(set(&mut settings, " 900 1  300 10"), Ok(b"900 1 300 10".to_vec()));
    for wrong in ["900", "0 1", "900 x", "900 -1", "900 1 60"] {
        assert_eq!(set(&mut settings, wrong), Err("Invalid save parameters"), "{wrong}");
    }
    assert_eq!(set(&mut settings, ""), Ok(Vec::new()));
    settings.durability = Durability::None;
    assert!(set(&mut settings, "900 1").unwrap_err().contains("--durability"));
    assert_eq!(set(&mut settings, ""), Ok(Vec::new()));
}

#[test]
fn set_values_read_back() {
    for (name, value, displayed) in [
        ("maxmemory", "10mb", "10485760"),
        ("maxmemory-policy", "allkeys-lru", "allkeys-lru"),
        ("maxmemory-samples", "7", "7"),
        ("maxmemory-clients", "16mb", "16777216"),
        ("maxmemory-clients", "5%", "5%"),
        ("maxclients", "12", "12"),
        ("timeout", "5", "5"),
        ("tcp-keepalive", "0", "0"),
        ("proto-max-bulk-len", "2mb", "2097152"),
        ("client-query-buffer-limit", "4mb", "4194304"),
        ("repl-backlog-size", "1mb", "1048576"),
        ("rdbcompression", "no", "no"),
        ("hz", "100", "100"),
        ("requirepass", "secret", "secret"),
        (
            "client-output-buffer-limit",
            "normal 1mb 2kb 3 pubsub 0 0 0",
            "normal 1048576 2048 3 pubsub 0 0 0",
        ),
    ] {
        let mut settings = Settings::default();
        let parameter = parameter(name).unwrap();
        let set = parameter.set.unwrap();
        set(&mut settings, value.as_bytes()).unwrap();
        assert_eq!((parameter.get)(&settings), displayed.as_bytes(), "{name}");
        for bad in [&b"nonsense"[..], b"\xff\xfe"] {
            assert_eq!(set(&mut settings, bad).is_err(), name != "requirepass", "{name}");
        }
    }
}

/// Checks that the password cannot be removed from a node that was once reachable from other
/// machines, because remote clients may still be connected, or reach other ports.
#[test]
fn a_once_exposed_node_keeps_its_password() {
    let mut settings = Settings::default();
    let mut set = |name: &'static str, value: &str| {
        parameter(name).unwrap().set.unwrap()(&mut settings, value.as_bytes()).unwrap();
        settings.check(&[name]).is_ok()
    };
    assert!(set("requirepass", "") && !set("bind", "0.0.0.0"));
    assert!(set("requirepass", "secret") && set("bind", "0.0.0.0") && set("bind", "127.0.0.1"));
    assert!(!set("requirepass", "") && set("requirepass", "another"));
}
