//! What the access log says about the earlier rules of a request.

use crate::backend::target::Target;
use crate::observe::access_log::text;

/// The parts of a request's log line that its last rule does not know. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct EarlierRules {
    /// The elements of the `reroutes` list.
    steps: Vec<u8>,
    /// The fields of the latest authentication.
    pub(crate) auth_fields: Vec<u8>,
    /// The cause of the error that has routed the request again.
    pub(crate) cause: Option<&'static str>,
    pub(crate) attempts: u8,
    /// The endpoint of the latest attempt.
    pub(crate) endpoint: Option<Target>,
}

impl EarlierRules {
    /// Resets this state for another request, keeping its buffers.
    pub(super) fn recycled(self) -> Self {
        let Self { mut steps, mut auth_fields, .. } = self;
        steps.clear();
        auth_fields.clear();
        Self { steps, auth_fields, ..Self::default() }
    }

    /// Records a step to a named rule, or else to `path`. A query may have secrets, and is left out.
    pub(super) fn add_step(&mut self, rule: Option<&[u8]>, path: &[u8]) {
        self.steps.extend((!self.steps.is_empty()).then_some(b','));
        self.steps.extend_from_slice(if rule.is_some() { b"\"@" } else { b"\"" });
        text(&mut self.steps, rule.unwrap_or(path));
        self.steps.push(b'"');
    }

    /// Appends the `reroutes` field, if there were any.
    pub(crate) fn write_steps(&self, line: &mut Vec<u8>) {
        if !self.steps.is_empty() {
            [b",\"reroutes\":[", &self.steps[..], b"]"]
                .iter()
                .for_each(|it| line.extend_from_slice(it));
        }
    }
}
