//! Tests of the stored form of ACL users, and of the default user's password.

use proptest::prelude::*;

use super::*;

#[rustfmt::skip]
const RULES: &[&str] = &[
    "on", ">a", "nopass", "reset", "~a*", "%R~*", "%W~*", "allkeys", "resetkeys", "&c", "&*",
    "db=1,2", "resetdbs", "+@all", "-@all", "+@read", "-@slow", "+config", "-config|set", "+get",
    "-select", "+select|0", "+select", "(~b) +set)", "(%R~* %W~* ~x)", "clearselectors",
];

proptest! {
    #[test]
    #[ignore = "ci: slow"]
    fn a_user_survives_its_stored_form(rules in prop::collection::vec(prop::sample::select(RULES), 0..12)) {
        let mut user = User::new(b"u", false);
        rules.iter().for_each(|rule| _ = user.apply(rule.as_bytes(), false));
        let loaded = User::decode(b"u", &user.encode()).unwrap();
        prop_assert_eq!(loaded.describe(), user.describe());
        for (loaded, original) in loaded.selectors.iter().zip(&user.selectors) {
            prop_assert_eq!(&loaded.commands, &original.commands);
        }
    }
}

#[test]
fn a_new_requirepass_overrides_stored_passwords() {
    let with = |password: &str| Settings { requirepass: password.into(), ..Settings::default() };
    let mut stored = User::initial_default();
    stored.apply(b">own", false).unwrap();
    stored.replace_requirepass(&with("old"));
    let accepted = |settings: Settings| {
        let user = stored.clone().with_requirepass(&settings);
        ["own", "old", "new"].map(|password| user.accepts(password.as_bytes()))
    };
    assert_eq!(accepted(with("old")), [true, false, false]);
    assert_eq!(accepted(with("")), [true, false, false]);
    assert_eq!(accepted(with("new")), [false, false, true]);

    stored.apply(b"nopass", false).unwrap();
    assert!(stored.clone().with_requirepass(&with("old")).is_open());
    assert!(!stored.with_requirepass(&Settings { is_reachable: true, ..with("old") }).is_open());
}

#[test]
fn a_rotated_password_survives_a_restart() {
    let with = |password: &str| Settings { requirepass: password.into(), ..Settings::default() };
    let mut stored = User::initial_default();
    stored.apply(b">own", false).unwrap();
    stored.replace_requirepass(&with(""));
    let restart = |rotated: &str, file: &str| {
        let body = stored.with_rotated_password(&with(rotated)).unwrap().encode();
        let user = User::decode(DEFAULT_USER, &body).unwrap().with_requirepass(&with(file));
        ["own", "new", "file"].map(|password| user.accepts(password.as_bytes()))
    };
    assert_eq!(restart("new", ""), [false, true, false]);
    assert_eq!(restart("new", "file"), [false, false, true]);
    assert_eq!(restart("", ""), [true; 3]);
}

#[test]
fn rules_for_unsupported_commands_are_kept() {
    let mut user = User::new(b"u", false);
    for rule in ["+@all", "-DEBUG", "+debug|sleep", "-migrate", "+failover", "-cluster|meet"] {
        user.apply(rule.as_bytes(), false).unwrap();
    }
    for rule in ["-nonsense", "-debug|sleep", "+debug|", "+cluster|nonsense"] {
        assert!(user.apply(rule.as_bytes(), false).is_err(), "{rule}");
    }
    let loaded = User::decode(b"u", &user.encode()).unwrap();
    assert!(
        loaded.describe().ends_with(b"+@all -debug +debug|sleep -migrate +failover -cluster|meet")
    );
    assert!(loaded.selectors[0].commands.iter().all(|is_allowed| *is_allowed));
}

#[test]
fn module_categories_cover_their_commands() {
    let mut user = User::new(b"u", false);
    for rule in ["+@bloom", "+@CMS", "-@search", "+@json", "-JSON.SET", "-cms.merge"] {
        user.apply(rule.as_bytes(), false).unwrap();
    }
    let loaded = User::decode(b"u", &user.encode()).unwrap();
    assert!(loaded.describe().ends_with(b"+@bloom +@cms -@search +@json -json.set -cms.merge"));
    for (spec, is_allowed) in crate::command::COMMANDS.iter().zip(&loaded.selectors[0].commands) {
        let is_in_category = ["bf.", "cms.", "json."].iter().any(|it| spec.name.starts_with(it));
        // `json.debug` is a container; its subcommands have the category.
        let is_excluded = ["cms.merge", "json.set", "json.debug"].contains(&spec.name);
        assert_eq!(*is_allowed, is_in_category && !is_excluded, "{}", spec.name);
    }
}
