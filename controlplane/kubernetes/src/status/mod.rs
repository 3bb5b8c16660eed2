//! The status of objects: its types, its JSON, and the task that writes it.

mod events;
mod render;
mod writer;

pub(super) use events::write_events;
pub(super) use render::StatusOwner;
pub(super) use writer::{Observed, StatusBook, write_changes};

use documents::resources::model::Id;

use super::kind::Kind;
use super::objects::{Object, Reference};

/// The `controllerName` of our GatewayClasses.
pub(super) const GATEWAY_CONTROLLER: &str = "corelane.dev/gateway";

/// The reason and message of a failed status condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    /// A reason that the Gateway API defines.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Problem {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) name: &'static str,
    pub(super) is_true: bool,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Condition {
    /// A condition that is true unless there is a problem.
    pub(super) fn new(name: &'static str, problem: Option<Problem>) -> Self {
        let is_true = problem.is_none();
        let Problem { reason, message } = problem.unwrap_or(Problem::new(name, ""));
        Self { name, is_true, reason, message }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListenerStatus {
    pub(super) name: String,
    pub(super) supported_kinds: Vec<Kind>,
    pub(super) attached_routes: u32,
    pub(super) conditions: Vec<Condition>,
}

/// A route's parent or a policy's ancestor, with the status conditions that apply to it.
pub(super) type ParentStatus = (Reference, Vec<Condition>);

/// The part of a Kubernetes object's status that this controller writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Conditions(Vec<Condition>),
    Gateway {
        conditions: Vec<Condition>,
        addresses: Vec<String>,
        listeners: Vec<ListenerStatus>,
    },
    /// Status of a route. An empty list removes our earlier entries.
    Parents(Vec<ParentStatus>),
    /// Status of a BackendTLSPolicy.
    Ancestors(Vec<ParentStatus>),
    /// The status of an Ingress. It has no conditions, so warnings become Events.
    Ingress {
        uid: String,
        addresses: Vec<String>,
        warnings: Vec<Problem>,
    },
}

/// The desired status of a Kubernetes object, computed for one `metadata.generation` of it.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) kind: Kind,
    pub(super) id: Id,
    pub(super) generation: i64,
    pub(super) status: Status,
}

impl Report {
    pub(super) fn new(object: &Object, status: Status) -> Self {
        Self { kind: object.kind, id: object.id.clone(), generation: object.generation, status }
    }

    /// A status that has only the condition `Accepted`.
    pub(super) fn accepted(object: &Object, problem: Option<Problem>) -> Self {
        Self::new(object, Status::Conditions(vec![Condition::new("Accepted", problem)]))
    }
}
