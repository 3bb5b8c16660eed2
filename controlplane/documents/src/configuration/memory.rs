//! Refuses new documents for which the node has no memory, before they are parsed.

use base::room::{self, Need, STEP_BYTES};

use crate::resources::{DocumentSet, JOB};

// The factors cover the measured peak of reading, compiling and serving documents. The number of
// shards hardly matters.
const BYTES_PER_TEXT_BYTE: usize = 10;
const BYTES_PER_FIELD: usize = 1_280;
/// Jobs are only validated, and then stored compressed.
const BYTES_PER_JOB_FIELD: usize = 384;
/// A stored job is parsed alone, unless it has dependencies. It then takes only the copies of its text
/// in the change, the log and the response, and their keys.
const COPIES_OF_STORED_JOB: usize = 6;
const BYTES_PER_STORED_JOB: usize = 768;

/// Error for new documents that do not fit into the node's memory.
#[derive(Debug, thiserror::Error)]
#[error(
    "the node has no memory left for these documents, which need about {} MiB; {advice}, or see \
     `corelane status --budgets`",
    .bytes.div_ceil(1 << 20)
)]
pub(crate) struct NoRoom {
    bytes: usize,
    advice: &'static str,
}

impl NoRoom {
    /// The error for a change whose [rebuild](super::rebuild) of all tables needs `bytes`.
    pub(super) fn to_rebuild(bytes: usize) -> Self {
        Self { bytes, advice: "each change rebuilds all routes, so delete some keys first" }
    }

    /// The same error for a file whose unchanged documents would have to be parsed as well.
    pub(super) fn for_whole_file(self) -> Self {
        let advice = "the file must be parsed whole, since it repeats a document or cannot be split \
                      at `---`; correct that";

        Self { advice, ..self }
    }
}

/// Estimates the memory that the documents in a YAML or JSON text need.
///
/// One small Keyspace counts as nothing, since changing it is how a full node gets eviction or replicas.
pub(super) fn estimate(text: &str) -> usize {
    let documents = || text.split("\n---").map(str::trim);

    let total_bytes: usize = documents().map(estimate_document).sum();
    let keyspaces = documents().filter(|document| is_keyspace(document));
    let exempt_bytes = keyspaces.map(estimate_document).find(|bytes| *bytes < STEP_BYTES);

    total_bytes - exempt_bytes.unwrap_or(0)
}

/// Whether the YAML or JSON of a document has a `kind` with the value Keyspace.
fn is_keyspace(text: &str) -> bool {
    let mut after_kinds = text.split("kind").skip(1);

    after_kinds.any(|rest| rest.trim_start_matches(['"', '\'', ':', ' ']).starts_with("Keyspace"))
}

fn estimate_document(text: &str) -> usize {
    let fields = text.bytes().filter(|byte| *byte == b':').count();
    let field_bytes = if text.contains(JOB) { BYTES_PER_JOB_FIELD } else { BYTES_PER_FIELD };

    text.len() * BYTES_PER_TEXT_BYTE + fields * field_bytes
}

/// Estimates the memory that replacing the `current` documents by the `wanted` ones needs.
pub(super) fn estimate_change(current: &DocumentSet, wanted: &DocumentSet) -> usize {
    let others = wanted.changed_others(current).into_iter().filter_map(|key| wanted.get(key));
    let mut bytes = others.map(|document| estimate(&document.text)).sum();

    let jobs = wanted.jobs();
    jobs.compare(current.jobs(), |name, _| {
        if jobs.dependent().contains(name) {
            bytes += estimate(&jobs.text(name).unwrap_or_default());
        } else if jobs.contains(name) {
            bytes += BYTES_PER_STORED_JOB + COPIES_OF_STORED_JOB * jobs.text_bytes(name);
        }
    });
    bytes
}

/// Whether there is room to parse `text`, if the result is dropped at once.
pub(super) fn may_inspect(text: &str) -> bool {
    let bytes = estimate(text);

    bytes < STEP_BYTES || room::has(Need::Work, bytes)
}

/// Checks that there is room for an [`estimate`]. A change that adds nothing always has room.
pub(super) fn require(bytes: usize) -> Result<(), NoRoom> {
    if bytes == 0 || room::has(Need::Write, bytes) {
        Ok(())
    } else {
        Err(NoRoom { bytes, advice: "add fewer at a time" })
    }
}

#[cfg(test)]
mod tests {
    use base::room::Room;

    use super::*;
    use crate::configuration::plan::{
        Plan, PlanError, plan_apply, plan_delete, plan_documents, plan_rollback,
    };
    use crate::configuration::{Change, ConfigState};
    use crate::resources::SourceText;
    use crate::{Compiler, Sources};

    fn on_full_node<T>(work: impl FnOnce() -> T) -> T {
        let full =
            || Some(Room { free: 0, unit: 2 << 20, has_mostly_keys: true, kept_for_copies: 0 });
        room::with_source(full, work)
    }

    fn services(names: &[&str]) -> String {
        let service = |name: &&str| {
            format!(
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\n\
                 spec: {{ports: [{{port: 80}}]}}\n"
            )
        };
        names.iter().map(service).collect()
    }

    fn commit(state: &mut ConfigState, plan: Plan) {
        let change = Change {
            base: state.revision(),
            id: 0,
            at_ms: 0,
            by: String::new(),
            from: String::new(),
            what: String::new(),
            documents: plan.changes,
        };
        state.write(change).unwrap();
    }

    #[test]
    fn a_full_node_deletes_documents_but_adds_none() {
        let compiler = Compiler::default();
        let mut state = ConfigState::default();
        let files = [SourceText { name: "a.yaml".into(), text: services(&["a", "b"]) }];
        let is_refused = |plan: Result<Plan, PlanError>| matches!(plan, Err(PlanError::Conflict(reason)) if reason.contains("no memory"));

        assert!(is_refused(on_full_node(|| plan_apply(&compiler, &state, &files))));
        let apply = plan_apply(&compiler, &state, &files).unwrap();
        let key = apply.changes[0].key.clone();
        commit(&mut state, apply);

        let delete = on_full_node(|| plan_delete(&compiler, &state, &key)).unwrap();
        commit(&mut state, delete);

        assert!(is_refused(on_full_node(|| plan_rollback(&compiler, &state, 1))));
        on_full_node(|| plan_rollback(&compiler, &state, 0)).unwrap();
    }

    #[test]
    fn a_full_node_starts_and_reloads_unless_its_files_have_new_documents() {
        let file = std::env::temp_dir().join(format!("corelane-full-{}.yaml", std::process::id()));
        let sources = Sources { paths: vec![file.clone()], proxy: Vec::new() };
        let compiler = Compiler::default();
        let load = |names: &[&str]| {
            std::fs::write(&file, services(names)).unwrap();
            on_full_node(|| compiler.load(&sources, 1))
        };

        load(&["a", "b"]).unwrap();
        load(&["a", "b"]).unwrap();

        let errors = load(&["a", "b", "c"]).unwrap_err().errors;
        assert!(errors.len() == 1 && errors[0].text.contains("no memory"), "{errors:?}");

        assert!(load(&["[", "b"]).is_err());
        load(&["a", "b"]).unwrap();

        assert_eq!(load(&["b"]).unwrap().summary.documents, 1);
        std::fs::remove_file(file).unwrap();
    }

    fn apply(state: &ConfigState, text: String) -> Result<Plan, PlanError> {
        plan_apply(&Compiler::default(), state, &[SourceText { name: "a.yaml".into(), text }])
    }

    fn state_with(text: String) -> ConfigState {
        let mut state = ConfigState::default();
        let plan = apply(&state, text).unwrap();

        commit(&mut state, plan);
        state
    }

    #[test]
    fn an_apply_needs_room_only_for_the_documents_that_it_changes() {
        /// Room for one Service, but not for two.
        fn nearly_full() -> Option<Room> {
            Some(Room { free: 12_000, unit: 1, has_mostly_keys: true, kept_for_copies: 0 })
        }
        let state = state_with(services(&["a", "b"]));
        let nearly_full = |text| room::with_source(nearly_full, || apply(&state, text));

        let repeated = on_full_node(|| apply(&state, services(&["a", "b"]))).unwrap();
        assert_eq!((repeated.changes.len(), repeated.unchanged.len()), (0, 2));

        let extended = nearly_full(services(&["a", "c", "b"])).unwrap();
        assert_eq!((extended.changes.len(), extended.unchanged.len()), (1, 2));
        assert!(nearly_full(services(&["a", "c", "d"])).is_err());

        let Err(PlanError::Wrong(errors)) = nearly_full(services(&["a", "b", "C!"])) else {
            panic!("the name is invalid");
        };
        assert_eq!(errors[0].location.line, 14);

        let twice = nearly_full(services(&["a", "b", "a"])).unwrap_err();
        assert!(matches!(twice, PlanError::Conflict(reason) if reason.contains("exists twice")));
    }

    #[test]
    fn a_full_node_changes_its_keyspace() {
        let keyspace = "---\napiVersion: corelane.dev/v1\nkind: Keyspace\nmetadata: {name: default}\n\
                        spec: {maxmemory: 64mb, eviction: allkeys-lru}\n";
        let state = state_with(services(&["a"]));
        let apply_when_full = |text| on_full_node(|| apply(&state, text));

        let alone = apply_when_full(keyspace.into()).unwrap();
        assert_eq!(alone.changes.len(), 1);

        let beside_unchanged = apply_when_full(services(&["a"]) + keyspace).unwrap();
        assert_eq!(beside_unchanged.changes.len(), 1);

        assert!(apply_when_full(services(&["b"]) + keyspace).is_err());
        assert!(apply_when_full(services(&["b"]) + "# not a Keyspace\n").is_err());
    }

    #[test]
    fn a_full_node_removes_jobs_but_neither_restores_nor_rolls_back_any() {
        let job = "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {name: a}\n\
                   spec: {command: {argv: [a]}}\n";
        let compiler = Compiler::default();
        let backup = state_with(job.into());
        let restore = |state| plan_documents(&compiler, state, backup.documents());

        let mut emptied = backup.clone();
        commit(&mut emptied, on_full_node(|| plan_rollback(&compiler, &backup, 0)).unwrap());

        assert!(on_full_node(|| plan_rollback(&compiler, &emptied, 1)).is_err());
        assert!(on_full_node(|| restore(&emptied)).is_err());
        assert!(on_full_node(|| restore(&backup)).unwrap().changes.is_empty());
        assert_eq!(restore(&emptied).unwrap().changes.len(), 1);
    }

    #[test]
    fn a_reload_without_room_for_the_whole_file_names_its_error() {
        fn nearly_full() -> Option<Room> {
            Some(Room { free: 12_000, unit: 1, has_mostly_keys: true, kept_for_copies: 0 })
        }
        let file = std::env::temp_dir().join(format!("corelane-wrong-{}.yaml", std::process::id()));
        let sources = Sources { paths: vec![file.clone()], proxy: Vec::new() };
        let compiler = Compiler::default();
        let errors = |names: &[&str]| {
            std::fs::write(&file, services(names)).unwrap();
            compiler.load(&sources, 1).err().map(|rejected| rejected.errors)
        };
        assert!(errors(&["a", "b"]).is_none());

        let invalid = room::with_source(nearly_full, || errors(&["a", "b", "C!"])).unwrap();
        assert_eq!(invalid[0].location.line, 14);

        let repeated = room::with_source(nearly_full, || errors(&["a", "b", "a"])).unwrap();
        assert!(format!("{repeated:?}").contains("repeats a document"));
        std::fs::remove_file(&file).unwrap();
    }

    #[test]
    fn documents_that_have_moved_in_their_file_are_parsed_again_only_with_room() {
        let file = std::env::temp_dir().join(format!("corelane-moved-{}.yaml", std::process::id()));
        let sources = Sources { paths: vec![file.clone()], proxy: Vec::new() };
        let compiler = Compiler::default();
        let last_line = |names: &[&str]| {
            std::fs::write(&file, services(names)).unwrap();
            compiler.load(&sources, 1).unwrap().listed.last().unwrap().source.line
        };

        assert_eq!(last_line(&["a", "b", "c"]), 12);
        assert_eq!(on_full_node(|| last_line(&["b", "c"])), 12);
        assert_eq!(last_line(&["b", "c"]), 7);
        std::fs::remove_file(&file).unwrap();
    }
}
