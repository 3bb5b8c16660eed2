//! Refuses new documents for which the node has no memory, before they are parsed.

use base::room::{self, Need};

use crate::resources::JOB;

// The factors cover the measured peak of reading, compiling and serving documents. The number of
// shards hardly matters.
const BYTES_PER_TEXT_BYTE: usize = 10;
const BYTES_PER_FIELD: usize = 1_280;
/// Jobs are only validated, and then stored compressed.
const BYTES_PER_JOB_FIELD: usize = 384;

/// Error for new documents that do not fit into the node's memory.
#[derive(Debug, thiserror::Error)]
#[error(
    "the node has no memory left for these documents, which need about {} MiB; add fewer at a \
     time, or see `corelane status --budgets`",
    .0.div_ceil(1 << 20)
)]
pub(crate) struct NoRoom(usize);

/// Estimates the memory that the documents in a YAML or JSON text need.
pub(super) fn estimate(text: &str) -> usize {
    let of_document = |document: &str| {
        let fields = document.bytes().filter(|byte| *byte == b':').count();
        fields * if document.contains(JOB) { BYTES_PER_JOB_FIELD } else { BYTES_PER_FIELD }
    };

    text.len() * BYTES_PER_TEXT_BYTE + text.split("\n---").map(of_document).sum::<usize>()
}

/// Checks that there is room for an [`estimate`]. A change that adds nothing always has room.
pub(super) fn require(bytes: usize) -> Result<(), NoRoom> {
    if bytes == 0 || room::has(Need::Write, bytes) { Ok(()) } else { Err(NoRoom(bytes)) }
}

#[cfg(test)]
mod tests {
    use base::room::Room;

    use super::*;
    use crate::configuration::plan::{Plan, PlanError, plan_apply, plan_delete, plan_rollback};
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
}
