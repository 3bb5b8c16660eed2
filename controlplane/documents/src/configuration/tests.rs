//! Tests of changes, history and the stored file.

use atomic_file::stored_file::{prepare, read};

use super::*;
use crate::Compiler;
use crate::configuration::plan::{Plan, PlanError, plan_apply, plan_delete, plan_rollback};
use crate::resources::{Documents, Key, SourceText};

const SERVICE: &str =
    "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {ports: [{port: 80}]}\n";

fn route(name: &str, service: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: {name}}}\n\
         spec: {{rules: [{{backendRefs: [{{name: {service}, port: 80}}]}}]}}\n"
    )
}

fn source(text: &str) -> Vec<SourceText> {
    vec![SourceText { name: "a.yaml".into(), text: text.into() }]
}

fn write(state: &mut ConfigState, plan: Plan) -> u64 {
    let change = Change {
        base: state.revision(),
        id: 0,
        at_ms: 0,
        by: "test".into(),
        from: String::new(),
        what: "apply".into(),
        documents: plan.changes,
    };
    state.write(change).expect("nobody else writes")
}

fn apply(state: &mut ConfigState, text: &str) -> u64 {
    let plan = plan_apply(&Compiler::default(), state, &source(text)).expect("it is right");
    write(state, plan)
}

fn names(state: &ConfigState) -> Vec<String> {
    state.documents().keys().map(|key| key.to_string()).collect()
}

#[test]
fn apply_merges_documents_and_rollback_undoes_it() {
    let mut state = ConfigState::default();
    apply(&mut state, SERVICE);
    apply(&mut state, &route("shop", "web"));
    assert_eq!(names(&state), ["HTTPRoute shop", "Service web"]);
    let again = plan_apply(&Compiler::default(), &state, &source(SERVICE)).unwrap();
    assert!(again.changes.is_empty() && again.unchanged.len() == 1);
    let changed = SERVICE.replace("80", "81") + "---\n" + &route("shop", "web").replace("80", "81");
    apply(&mut state, &changed);
    let back = plan_rollback(&Compiler::default(), &state, 1).unwrap();
    assert_eq!(write(&mut state, back), 4);
    assert_eq!(names(&state), ["Service web"]);
    assert_eq!(plan_rollback(&Compiler::default(), &state, 3).unwrap().changes.len(), 2);
    let missing = plan_rollback(&Compiler::default(), &state, 9).unwrap_err();
    assert!(matches!(missing, PlanError::Missing(reason) if reason.contains("there are 0 to 4")));
}

#[test]
fn errors_point_into_the_applied_file() {
    let mut state = ConfigState::default();
    apply(&mut state, SERVICE);
    let wrong = route("shop", "web").replace("port: 80", "prot: 80");
    let Err(PlanError::Wrong(errors)) = plan_apply(&Compiler::default(), &state, &source(&wrong))
    else {
        panic!("it is wrong")
    };
    assert!(errors[0].to_string().starts_with("a.yaml:4:"), "{errors:?}");
}

#[test]
fn deleting_a_referenced_document_fails_and_names_the_referrer() {
    let mut state = ConfigState::default();
    apply(&mut state, &(SERVICE.to_owned() + "---\n" + &route("shop", "web")));
    let service = state.documents().keys().find(|key| key.kind == "Service").unwrap();
    let service = Key::clone(&service);
    let Err(PlanError::Wrong(errors)) = plan_delete(&Compiler::default(), &state, &service) else {
        panic!("it is in use")
    };
    assert!(errors[0].to_string().starts_with("HTTPRoute shop: "), "{errors:?}");
    let absent = Key { name: "x".into(), ..service };
    assert!(matches!(
        plan_delete(&Compiler::default(), &state, &absent),
        Err(PlanError::Missing(_))
    ));
}

#[test]
fn lost_updates_are_refused() {
    let mut state = ConfigState::default();
    apply(&mut state, SERVICE);
    let seen = |version: &str, port: &str| {
        SERVICE
            .replace("name: web", &format!("name: web, resourceVersion: '{version}'"))
            .replace("80", port)
    };
    apply(&mut state, &seen("1", "81"));
    let late = plan_apply(&Compiler::default(), &state, &source(&seen("1", "82"))).unwrap_err();
    assert!(matches!(late, PlanError::Conflict(reason) if reason.contains("in revision 2")));
    let stale = Change {
        base: 1,
        id: 0,
        at_ms: 0,
        by: String::new(),
        from: String::new(),
        what: String::new(),
        documents: vec![],
    };
    assert_eq!(state.write(stale), Err(Stale));
}

#[test]
fn a_masked_secret_is_rejected() {
    let text = "apiVersion: v1\nkind: Secret\nmetadata: {name: a}\nstringData: {key: '***'}\n";
    let refused =
        plan_apply(&Compiler::default(), &ConfigState::default(), &source(text)).unwrap_err();
    assert!(
        matches!(&refused, PlanError::Conflict(reason) if reason.contains("replace it with the secret"))
    );
}

#[test]
fn stored_text_is_canonical_and_omits_server_fields() {
    let text = "kind: Service\napiVersion: v1\nstatus: {a: 1}\nspec:\n  ports:\n  - port: 80\n    name: null\n\
        metadata:\n  uid: x\n  annotations: {note: \"a\\u0085\\x7f\"}\n  name: web\n";
    let read = |text: &str| Documents::default().read_to_store("a.yaml", text);
    let [document] = &read(text)[..] else { panic!("one document") };
    assert_eq!(
        &*document.text,
        r#"{"apiVersion":"v1","kind":"Service","metadata":{"annotations":{"note":"a\u0085\u007f"},"name":"web"},"spec":{"ports":[{"port":80}]}}"#
    );
    assert_eq!(read(&document.text)[0].text, document.text);
}

#[test]
fn history_is_bounded_and_the_last_one_stays() {
    let mut state = ConfigState::default();
    let large = |n: usize| SERVICE.replace("name: web", &format!("name: web, labels: {{a: b{n}}}"));
    for n in 0..150 {
        apply(&mut state, &large(n));
    }
    assert_eq!(state.history().count(), 100);
    assert!(state.documents_at(49).is_none() && state.documents_at(50).is_some());
}

#[test]
fn the_file_round_trips_and_damage_is_detected() {
    let dir = std::env::temp_dir().join(format!("corelane-file-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("configuration");
    assert!(read::<ConfigState>(&path, "configuration").unwrap().is_none());
    let mut state = ConfigState::default();
    apply(&mut state, SERVICE);
    prepare(&path, "configuration", &state).unwrap().commit().unwrap();
    assert_eq!(read(&path, "configuration").unwrap(), Some(state));
    let whole = std::fs::read(&path).unwrap();
    let damage = |harm: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = whole.clone();
        harm(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        read::<ConfigState>(&path, "configuration").unwrap_err().to_string()
    };
    for (harm, reason) in [
        (&(|bytes: &mut Vec<u8>| bytes.truncate(60)) as &dyn Fn(&mut Vec<u8>), "length"),
        (&|bytes| *bytes.last_mut().unwrap() ^= 1, "checksum"),
        (&|bytes| bytes[23] = b'2', "newer version"),
        (&|bytes| bytes.clear(), "no first line"),
        (&|bytes| bytes[0] = b'x', "not ours"),
    ] {
        let text = damage(harm);
        assert!(text.contains(reason), "{reason}: {text}");
    }
    std::fs::remove_dir_all(dir).unwrap();
}

/// The duplicate-match warning appears only when one of the two routes is applied.
#[test]
fn duplicate_matches_cause_a_warning() {
    let mut state = ConfigState::default();
    let warnings = |state: &ConfigState, text: &str| {
        let plan = plan_apply(&Compiler::default(), state, &source(text)).expect("it is right");
        (plan.warnings.iter().map(ToString::to_string).collect::<Vec<_>>(), plan)
    };
    let (messages, plan) = warnings(&state, &format!("{SERVICE}---\n{}", route("shop", "web")));
    assert_eq!(messages, [""; 0]);
    write(&mut state, plan);
    let expected = "HTTPRoute default/late gets no requests for /, since HTTPRoute default/shop has \
                    the same match and comes first";
    let (messages, plan) = warnings(&state, &route("late", "web"));
    assert_eq!(messages, [format!("a.yaml:3:18: {expected}")]);
    write(&mut state, plan);
    assert_eq!(warnings(&state, &route("shop", "web")).0, [format!("a.yaml:3:18: {expected}")]);
    assert_eq!(warnings(&state, SERVICE).0, [""; 0]);
}

#[test]
fn an_applied_secret_is_served_as_its_stored_form_would_be() {
    let text = "apiVersion: v1\nkind: Secret\nmetadata: {name: keys}\nstringData: {b: two}\ndata: {a: b25l}\n";
    let plan = plan_apply(&Compiler::default(), &ConfigState::default(), &source(text)).unwrap();
    let DocumentChange { key, text, read } = &plan.changes[0];
    let [reused, parsed] = [read, &Default::default()].map(|read| {
        let mut documents = Documents::default();
        documents.read_stored(key, text.as_ref().unwrap(), read);
        let secret = documents.model.secrets.remove(0);
        (format!("{} {:?} {:?}", secret.id, secret.location, secret.values), secret.values.len())
    });
    assert_eq!((&reused, reused.1), (&parsed, 2));
}

#[test]
fn the_largest_state_that_can_be_stored_fits_into_a_backup() {
    let smallest = "{command: {argv: [a]}}".to_owned();
    let most_escaped = format!("{{command: {{argv: ['{}']}}}}", "\"".repeat(2_000));

    for spec in [smallest, most_escaped] {
        let state_with = |prefix: &str| {
            let job = |number| {
                format!(
                    "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\n\
                     metadata: {{name: {prefix}{number}}}\nspec: {spec}\n"
                )
            };
            let mut state = ConfigState::default();
            apply(&mut state, &(0..200).map(job).collect::<String>());
            state
        };

        // The history is largest after a revision that replaces all documents.
        let mut state = state_with("a");
        let replace =
            plan::plan_documents(&Compiler::default(), &state, state_with("b").documents());
        write(&mut state, replace.unwrap());

        let encoded = serde_json::to_vec(&state).unwrap().len();
        let largest =
            encoded * (plan::MAX_BYTES + plan::MAX_JOB_BYTES) / state.documents().jobs().bytes();
        assert!(largest as u64 <= plan::MAX_BACKUP_BYTES, "{} MiB", largest >> 20);
    }
}
