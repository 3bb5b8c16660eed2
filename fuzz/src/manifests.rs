//! Fuzzes the manifest loader.

use documents::load_text;
use proxy::EndpointRegistry;
use shards::settings::{Settings, parameter};

/// Checks that any input yields either a configuration that can be served, or well-formed errors.
pub fn manifests(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    // YAML 1.2.2 section 5.4: a carriage return breaks a line, too.
    let breaks = text.bytes().filter(|byte| matches!(byte, b'\n' | b'\r')).count();
    let lines = u32::try_from(breaks).expect("short") + 1;
    match load_text("file.yaml", &text, 1) {
        Ok(loaded) => {
            let again = load_text("file.yaml", &text, 1).expect("as before");
            assert!(loaded.config.as_bytes() == again.config.as_bytes(), "the same bytes");
            let ports: Vec<_> = loaded.config.ports().map(|(_, number)| number).collect();
            let served = EndpointRegistry::new(1).activate(loaded.config, &ports);
            if let Err(error) = &served {
                panic!("what is valid is served: {error}");
            }
            let maxmemory = loaded.keyspace.maxmemory.map(|bytes| bytes.to_string());
            for (name, value) in
                [("maxmemory", maxmemory), ("maxmemory-policy", loaded.keyspace.eviction)]
            {
                let set = parameter(name).and_then(|parameter| parameter.set).expect("a setting");
                let applied =
                    value.map_or(Ok(()), |value| set(&mut Settings::default(), value.as_bytes()));
                assert_eq!(applied, Ok(()), "CONFIG SET accepts a valid Keyspace");
            }
        }
        Err(faults) => {
            assert!(!faults.is_empty(), "an error says what is wrong");
            let mut last = None;
            for error in faults {
                assert!((1..=lines).contains(&error.location.line), "a place in the file: {error}");
                assert!(!error.text.contains('\n'), "one line: {error}");
                assert!(
                    last <= Some((error.location.line, error.location.column)),
                    "in order: {error}"
                );
                last = Some((error.location.line, error.location.column));
            }
        }
    }
}
