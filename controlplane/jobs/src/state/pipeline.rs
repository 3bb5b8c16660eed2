//! The stored part of a pipeline's run: the graph with which it began, and how it has ended.
//!
//! It is a field of the first run. Earlier releases ignore the field, and follow the documents.

use std::collections::HashMap;
use std::sync::Arc;

use documents::schedule::JobName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::instant;
use super::run::{Ending, Run, RunId};

/// One run of a whole dependency graph.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PipelineRecord {
    /// `None` for a run that an earlier release has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) graph: Option<GraphRef>,
    /// Whether only clean-up steps may still start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_cancelled: bool,
    /// The steps that were deleted while they ran, and have no successor under another name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) interrupted: Vec<JobName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) end: Option<PipelineEnd>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PipelineEnd {
    pub(crate) ending: Ending,
    #[serde(with = "instant")]
    pub(crate) at: Timestamp,
    pub(crate) detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum GraphRef {
    Shape(Arc<GraphShape>),
    /// The graph of another run. Only records have this form, since a backfill would otherwise
    /// store one graph thousands of times.
    SameAs(RunId),
}

/// The steps of a graph and their dependencies, without their commands.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GraphShape {
    /// A hash of `steps`.
    pub(crate) id: u64,
    /// The first job comes first.
    pub(crate) steps: Vec<StepShape>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StepShape {
    pub(crate) job: JobName,
    pub(crate) depends_on: Vec<JobName>,
    /// The name of the trigger rule.
    pub(crate) rule: String,
    /// The job and the value of `withItemsFrom`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) items_from: Option<(JobName, String)>,
    /// A checksum of the command or request, by which a renamed step is recognised.
    pub(crate) action: u32,
}

impl GraphShape {
    pub(crate) fn new(steps: Vec<StepShape>) -> Self {
        let text = serde_json::to_vec(&steps).unwrap_or_default();
        Self { id: rapidhash::v3::rapidhash_v3(&text), steps }
    }
}

impl Run {
    /// The graph that this first run of a pipeline keeps.
    pub(crate) fn shape(&self) -> Option<&Arc<GraphShape>> {
        match self.pipeline.as_ref()?.graph.as_ref()? {
            GraphRef::Shape(shape) => Some(shape),
            GraphRef::SameAs(_) => None,
        }
    }

    /// Whether this is the first run of a pipeline that was cancelled as a whole.
    pub(crate) fn is_pipeline_cancelled(&self) -> bool {
        self.pipeline.as_ref().is_some_and(|pipeline| pipeline.is_cancelled)
    }
}

/// Replaces the graphs that a snapshot has stored already with references.
#[derive(Default)]
pub(super) struct StoredShapes(HashMap<u64, RunId>);

impl StoredShapes {
    pub(super) fn deduplicate(&mut self, id: RunId, mut run: Run) -> Run {
        let holder = run.shape().map(|shape| *self.0.entry(shape.id).or_insert(id));
        if let Some((holder, pipeline)) = holder.filter(|it| *it != id).zip(run.pipeline.as_mut()) {
            pipeline.graph = Some(GraphRef::SameAs(holder));
        }
        run
    }
}
