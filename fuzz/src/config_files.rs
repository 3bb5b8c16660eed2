//! Fuzzes the readers of the files that `corelane redis-server` takes over from Redis.

use shards::acl::file::ConfiguredUsers;
use shards::settings::Settings;
use store::config_text;
use store::rdb::aof::{CommandReader, parse_manifest};

/// Fuzz target: parses `data` as a Redis configuration file and as an ACL file, and checks that its
/// words round-trip through quoting.
pub fn redis_conf(data: &[u8]) {
    for (_, line) in config_text::lines(data) {
        let Ok(words) = config_text::words(line) else { continue };
        let quote = |word: &Vec<u8>| {
            format!("\"{}\" ", String::from_iter(word.iter().map(|byte| format!("\\x{byte:02x}"))))
        };
        let quoted = String::from_iter(words.iter().map(quote));
        assert_eq!(config_text::words(quoted.as_bytes()), Ok(words));
    }
    drop(ConfiguredUsers::parse(data, &Settings::default()));
}

/// Fuzz target: parses `data` as a Redis AOF manifest and as an append-only file, and checks that
/// no parsed command is larger than its input.
pub fn append_only(data: &[u8]) {
    assert!(parse_manifest(data).iter().flatten().all(|name| !name.contains(&b'/')));
    let (mut reader, mut start) = (CommandReader::new(data, 0), 0);
    while let Ok(Some(command)) = reader.next_command() {
        let len = reader.position() - std::mem::replace(&mut start, reader.position());
        assert!(!command.is_empty() && (command.concat().len() as u64) < len);
    }
    assert!(reader.position() <= data.len() as u64);
}
