//! Tests of the password hashes, the reader of Secrets, and the rate of refetches. Tokens are tested
//! against other libraries in `tests/black_box/auth`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

/// Made by `htpasswd -nbB` and `htpasswd -nbm` for the password `secret`.
const FILE: &str = "# users\nann:$2y$05$pZK8QYNPZfABjeqmsvF6MuH97cWgkciwtS2rCYyJEUTxM6yBoaFSu\r\n\nben:$apr1$isvNIbRl$Dxq0sSlqEDCpDTQwJVFMc0:a comment\n";

fn read(entries: &[(&str, &str)]) -> Credentials {
    let entries = entries.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
    Credentials::read(&entries.collect::<BTreeMap<_, _>>())
}

#[test]
fn only_a_verified_password_is_remembered() {
    let credentials = read(&[(HTPASSWD, FILE)]);
    assert_eq!(credentials.user_errors, []);
    for name in ["ann", "ben"] {
        let user = credentials.users.get(name.as_bytes()).expect("a user");
        assert!(!user.verify(b"secreT") && !user.verify(b"") && !user.is_verified(b"secret"));
        assert!(
            user.verify(b"secret") && user.is_verified(b"secret") && !user.is_verified(b"secreT")
        );
    }
}

#[test]
fn an_htpasswd_file_is_no_api_key() {
    for name in [HTPASSWD, "auth"] {
        let credentials = read(&[(name, FILE), ("cy", " key\n")]);
        let keys: Vec<_> =
            credentials.api_keys.iter().map(|(name, key)| (name, key.to_string())).collect();
        assert_eq!(keys, [("cy", KeyDigest::of(b"key").to_string())]);
        assert!(credentials.users.get(b"ben").is_some());
    }
}

#[test]
fn unusable_lines_are_left_out() {
    let too_slow = FILE.replace("$05$", "$31$");
    let credentials = read(&[(HTPASSWD, &format!("{too_slow}ben:x\ncy:plain\nno hash"))]);
    let [first, third, fourth] = [2, 6, 7].map(EntryError::PasswordHash);
    assert_eq!(credentials.user_errors, [first, EntryError::RepeatedUser(5), third, fourth]);
    assert_eq!(credentials.users.to_file().lines().count(), 1);
}

#[test]
fn refetches_are_bounded_and_only_a_withdrawn_key_ends_an_epoch() {
    let wakes = Arc::new(AtomicU32::new(0));
    let counted = wakes.clone();
    let store = KeyStore::new(move || _ = counted.fetch_add(1, Ordering::Relaxed));
    let key = |id: u8| format!(r#"{{"kty":"OKP","crv":"Ed25519","x":"AA","kid":"{id}"}}"#);
    let set = |keys: String| KeySet::parse(format!(r#"{{"keys":[{keys}]}}"#).as_bytes()).ok();
    let epoch = store.epoch();
    store.complete_fetch(set(key(1)));
    let began = std::time::Instant::now();
    for _ in 0..100 {
        store.refetch(&store.keys().0);
        store.complete_fetch(None);
    }
    assert!(
        (2..=2 + began.elapsed().as_secs() as u32 / 5).contains(&wakes.load(Ordering::Relaxed))
    );
    store.complete_fetch(set(format!("{},{}", key(1), key(2))));
    assert_eq!(store.epoch(), epoch);
    store.complete_fetch(set(key(2)));
    assert_ne!(store.epoch(), epoch);
}
