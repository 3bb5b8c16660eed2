//! Tests that CONFIG REWRITE fails on a node without a configuration file if a restart would lose a
//! setting.

use store::persistence::Durability;

use super::*;
use crate::settings::RedisServer;

/// The reply to CONFIG REWRITE after `commands`, on a node that has started with `settings`.
fn rewrite_after(settings: &Settings, commands: &str) -> String {
    let (durability, has_dynamic_key_shards) = (Durability::Everysec, true);
    let mut settings = Settings { durability, has_dynamic_key_shards, ..settings.clone() };
    settings.record_node_parameters();
    let mut client = Client::new(settings);
    client.session.authenticated = true;
    commands.split(';').for_each(|line| assert_eq!(client.run_line(line), "+OK", "{line}"));
    client.run_line("CONFIG REWRITE")
}

#[test]
fn a_changed_parameter_of_one_node_or_of_a_flag_is_an_error() {
    let mut serve = Settings::default();
    serve.sources.flags.insert("maxmemory", b"0".into());
    let redis = Settings { redis_server: Some(RedisServer::default()), ..serve.clone() };
    for change in [
        "requirepass word",
        "bind 127.0.0.2",
        "availability-zone east",
        "key-shards 2",
        "connection-shards 2",
        "maxmemory 1gb",
    ] {
        let (name, line) = (change.split(' ').next().unwrap(), format!("CONFIG SET {change}"));
        let reply = rewrite_after(&serve, &line);
        assert!(reply.starts_with("-ERR") && reply.contains(name), "{reply}");
        assert!(rewrite_after(&redis, &line).starts_with("-ERR"), "{change}");
    }
    for line in
        ["CONFIG SET protected-mode yes", "CONFIG SET appendonly yes", "ACL SETUSER default >word"]
    {
        assert!(rewrite_after(&redis, line).starts_with("-ERR"), "{line}");
    }
    for settings in [serve, redis] {
        let lines =
            "CONFIG SET timeout 5 bind 127.0.0.2;CONFIG SET bind 127.0.0.1;ACL SETUSER a on";
        assert_eq!(rewrite_after(&settings, lines), "+OK");
    }
}

#[test]
fn a_changed_access_parameter_of_the_command_line_is_named() {
    for (name, value) in [("requirepass", "new"), ("protected-mode", "yes")] {
        let command_line = std::sync::Arc::new([name.to_owned()].into());
        let server = RedisServer { command_line, ..RedisServer::default() };
        let settings = Settings { redis_server: Some(server), ..Settings::default() };
        let reply = rewrite_after(&settings, &format!("CONFIG SET {name} {value}"));
        assert!(reply.contains(&format!("cannot keep '{name}'")), "{reply}");
    }
}

#[test]
fn permissions_of_the_default_user_need_no_file() {
    let redis = Settings { redis_server: Some(RedisServer::default()), ..Settings::default() };
    assert_eq!(rewrite_after(&redis, "ACL SETUSER default -flushall"), "+OK");
}

#[test]
fn a_restart_ends_nopass_for_good_and_an_upgrade_keeps_it() {
    for is_upgrade in [false, true] {
        let mut settings = Settings { requirepass: b"word".into(), ..Settings::default() };
        settings.sources.is_upgrade = is_upgrade;
        let mut client = Client::new(settings);
        client.session.authenticated = true;
        assert_eq!(client.run_line("ACL SETUSER default nopass"), "+OK");
        let (shard, section) = (&mut client.shard, store::Section::User);
        let stored = shard.store.catalog.get(section, b"default").unwrap().to_vec();
        shard.store.catalog.set(section, b"default", &stored);
        shard.finish_loading();
        shard.follow_catalog();
        shard.store_restored_password();
        assert_eq!(shard.users.default_user().has_no_password(), is_upgrade);
        assert_eq!(shard.store.catalog.get(section, b"default") == Some(&stored[..]), is_upgrade);
    }
}

#[test]
fn a_password_is_accepted_if_the_stored_default_user_keeps_it() {
    let protected = Settings { requirepass: b"file".into(), ..Settings::default() };
    let rotation = "ACL SETUSER default resetpass >own;CONFIG SET requirepass new";
    for (settings, commands, is_kept) in [
        (&protected, "ACL SETUSER default resetpass >own", true),
        (&protected, "ACL SETUSER default nopass", false),
        (&protected, "CONFIG SET requirepass \\e", false),
        (&protected, rotation, false),
        (&Settings::default(), rotation, true),
    ] {
        assert_eq!(rewrite_after(settings, commands) == "+OK", is_kept, "{commands}");
    }
}

#[test]
fn loading_uses_the_encoding_limits_that_were_stored_higher() {
    let settings = Settings { durability: Durability::Everysec, ..Settings::default() };
    let mut old = Client::new(settings.clone());
    let change = "CONFIG SET set-max-intset-entries 5000 hash-max-listpack-entries 4";
    assert_eq!(old.run_line(change), "+OK");

    let mut stored = old.shard.settings.clone();
    stored.store_current();
    let mut restarted = Client::new(settings);
    for (name, setting) in stored.sources.stored() {
        let catalog = &mut restarted.shard.store.catalog;
        catalog.set(store::Section::Setting, name.as_bytes(), &setting.encode());
    }
    restarted.shard.raise_replay_packing();

    let expected = store::Packing { set_integers: 5_000, ..store::Packing::default() };
    assert_eq!(restarted.shard.store.replay_packing, expected);
    assert!(restarted.shard.has_settings_to_follow(), "they are still published later");
}
